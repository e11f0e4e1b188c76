//! Tests of conditions, tolerated failures and per-item dependencies.
//!
//! - `finish(position, index, reason, output)` runs one task to its end. `position` counts the tasks of the
//!   spec from 0, without groups, and `index` is the item of an array or group. `start` and `launch` only
//!   begin it.
//! - `OK`, `BAD` and `SKIP` are the exit codes 0, 64 and 99. In a spec, `FAKE` stands for an executor.
//! - `drain(failing)` runs the ready tasks in spec order, fails those listed, and returns all that ran.
//!   `load1` means item 1 of the task `load`.
//! - `retry(from)` reruns the failed tasks, or reruns from the named task.
//! - `try_mark(task, succeeded)` sets a task's result by hand.
//! - `test_task("b", &[0])` is a task that needs one core and follows the task at position 0 of its job.
//! - `states()` has one entry per position. `Open` means that the tasks there may start.
//! - A task with an `if` waits until `resolve_conditions` evaluates it, as the leader would.

mod conditions;
mod graphs;
mod groups;
mod model;
mod revisions;

use berth_types::assignment::{FileSource, Intent, Launch};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, DecideApproval, MarkTask, RetryRun};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    AllowFailure, Count, ExecutorKind, JobSpec, Param, ParamKind, Predicate, TaskRole, TaskSpec, Trigger,
    local_name,
};
use berth_types::model::StepState::{Failed, Open, Skipped, Succeeded, Waiting};
use berth_types::model::{Step, StepState};
use berth_types::reason::EndReason;

use crate::runs::assignment::{date_in_utc, resolve};
use crate::runs::outcomes::has_task_succeeded;
use crate::runs::retention::DETAILS_RETENTION_MIN;
use crate::testing::{Cluster, parse_job, submit};

const OK: EndReason = EndReason::Succeeded;
/// A failure that not even a `wait` task retries.
const BAD: EndReason = EndReason::FailedExit(64);
const SKIP: EndReason = EndReason::FailedExit(99);

/// Tests address tasks by their position among the real tasks, which excludes the entries and exits of groups.
struct Scenario {
    cluster: Cluster,
    run: RunHandle,
    node: NodeHandle,
}

impl Scenario {
    fn new(tasks: Vec<TaskSpec>) -> Scenario {
        Scenario::on(Cluster::new(), test_job("j", tasks))
    }

    fn on(mut cluster: Cluster, spec: JobSpec) -> Scenario {
        let mut node = test_node("n");
        node.facts
            .executors
            .insert(ExecutorKind::Transfer, node.facts.executors[&ExecutorKind::Fake].clone());
        cluster.execute(Command::RegisterNode(node));
        Scenario { node: cluster.state.node_named("n").unwrap(), run: cluster.run(spec), cluster }
    }

    /// Starts a job with these YAML fields, in which `FAKE` stands for an executor.
    fn parse(fields: &str) -> Scenario {
        Scenario::on(Cluster::new(), parse_job("j", &fields.replace("FAKE", "fake: {}")))
    }

    /// Runs all tasks in order, and returns their names and indexes. Each writes two values of `k`.
    fn drain(&mut self, failing: &[&str]) -> Vec<String> {
        let mut ran = Vec::new();
        for position in 0..self.task_count() {
            for index in 0..self.step(position).size {
                let Some(attempt) = self.start(position, index) else { continue };
                let name =
                    format!("{}{index}", local_name(&self.cluster.state.task_spec(self.step(position)).name));
                let reason = if failing.contains(&name.as_str()) { BAD } else { OK };
                self.cluster.end_with_output(attempt, reason, "k=x\nk=y");
                ran.push(name);
            }
        }
        ran
    }

    fn launch(&mut self, position: u16, index: u32) -> Launch {
        let attempt = self.start(position, index).expect("the task is ready");
        let assignment = resolve(&self.cluster.state, attempt, date_in_utc).unwrap();
        let Intent::Start(launch) = assignment.intent else { panic!() };
        Launch::clone(&launch)
    }

    /// Waits until the successful tasks of finished arrays have been reduced to compact records.
    fn compact_arrays(&mut self) {
        self.cluster.sleep(DETAILS_RETENTION_MIN);
        self.cluster.advance_all();
    }

    fn start(&mut self, position: u16, index: u32) -> Option<AttemptHandle> {
        let step = self.step(position);
        if index >= step.size {
            return None;
        }

        let task = step.task(index);
        self.cluster.place(task, self.node)
    }

    #[track_caller]
    fn finish(&mut self, position: u16, index: u32, reason: EndReason, output: &str) {
        let attempt = self.start(position, index).expect("the task is ready");
        self.cluster.end_with_output(attempt, reason, output);
    }

    fn step(&self, position: u16) -> &Step {
        self.cluster.state.task_steps(self.cluster.state.run(self.run)).nth(position.into()).unwrap()
    }

    fn task_count(&self) -> u16 {
        self.cluster.state.task_steps(self.cluster.state.run(self.run)).count().try_into().unwrap()
    }

    fn states(&self) -> Vec<StepState> {
        (0..self.task_count()).map(|position| self.step(position).state).collect()
    }

    fn result(&self) -> Option<EndReason> {
        self.cluster.result_of(self.run)
    }

    fn cancel(&mut self) {
        self.cluster
            .execute(Command::CancelRun { run: self.cluster.state.run(self.run).id, skip_finally: false });
    }

    #[track_caller]
    fn retry(&mut self, from: Option<&str>) {
        assert_eq!(self.try_retry(from), Reply::Done);
    }

    fn try_retry(&mut self, from: Option<&str>) -> Reply {
        self.retry_with(from, false)
    }

    fn retry_with(&mut self, from: Option<&str>, current: bool) -> Reply {
        let run = self.cluster.state.run(self.run).id;
        let from = from.into_iter().map(str::to_owned).collect();
        self.cluster.execute(Command::RetryRun(RetryRun {
            run,
            from,
            current,
            downstream: false,
            repair: None,
        }))
    }

    fn try_mark(&mut self, task: &str, succeeded: bool) -> Reply {
        let run = self.cluster.state.run(self.run).id;
        self.cluster.execute(Command::MarkTask(MarkTask {
            run,
            task: task.into(),
            succeeded,
            note: "by hand".into(),
            outputs: Vec::new(),
        }))
    }

    /// Decides an approval, which is requested first if necessary.
    #[track_caller]
    fn decide(&mut self, task: &str, index: Option<u32>, approved: bool) {
        self.cluster.start_control_tasks();
        let run = self.cluster.state.run(self.run).id;
        let decision = DecideApproval { run, task: task.into(), index, approved, comment: String::new() };
        assert_eq!(self.cluster.execute(Command::DecideApproval(decision)), Reply::Done);
    }

    /// Registers a new version of the job, with fields as for [`Scenario::parse`].
    fn edit(&mut self, fields: &str) {
        let reply = self.cluster.execute(submit(parse_job("j", &fields.replace("FAKE", "fake: {}")), None));
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
    }
}

#[track_caller]
fn assert_rejected(reply: Reply, expected: &str) {
    assert!(matches!(&reply, Reply::Rejected(error) if error.to_string().contains(expected)), "{reply:?}");
}

fn only_if(condition: &str, mut task: TaskSpec) -> TaskSpec {
    task.flow.condition = Some(Predicate::parse(condition).unwrap());
    task
}

fn allow(allowed: &str, mut task: TaskSpec) -> TaskSpec {
    task.flow.allow_failure = AllowFailure::parse(allowed);
    task
}

fn when(trigger: Trigger, name: &str, after: &[u16]) -> TaskSpec {
    TaskSpec { trigger, ..test_task(name, after) }
}

/// Returns a member of a group that is mapped over three items.
fn member(name: &str, after: &[u16]) -> TaskSpec {
    let mut task =
        TaskSpec { count: Count::Each(["x", "y", "z"].map(str::to_owned).into()), ..test_task(name, after) };
    (task.flow.after_each, task.flow.skip_exit_codes) = (after.to_vec(), vec![99]);
    task
}

fn coin_flip() -> Scenario {
    Scenario::new(vec![
        test_task("flip", &[]),
        only_if("tasks.flip.outputs.side == 'heads'", test_task("heads", &[0])),
        only_if("tasks.flip.outputs.side == 'tails'", test_task("tails", &[0])),
        when(Trigger::NoneFailedMinOneSuccess, "join", &[1, 2]),
    ])
}

#[test]
fn branch_ignores_a_verdict_from_before_a_retry() {
    let mut run = coin_flip();
    run.finish(0, 0, OK, "side=heads");
    let outdated = run.cluster.evaluate_conditions();

    run.cancel();
    run.retry(Some("flip"));
    run.finish(0, 0, OK, "side=tails");

    run.cluster.execute(Command::ResolveConditions(outdated));
    assert_eq!(run.states(), [Succeeded, Waiting, Waiting, Waiting]);

    run.cluster.resolve_conditions();
    run.finish(2, 0, OK, "");
    assert_eq!(run.states(), [Succeeded, Skipped, Succeeded, Open]);
}

#[test]
fn evaluation_error_fails_the_task() {
    let mut run = coin_flip();
    run.finish(0, 0, OK, "");
    run.cluster.resolve_conditions();
    assert!(
        run.result()
            .unwrap()
            .text()
            .starts_with("cannot evaluate `if`: `tasks.flip.outputs.side` has no value")
    );
}

#[test]
fn condition_reads_typed_parameters_and_the_run() {
    let param = |name: &str, kind, default| Param {
        name: name.into(),
        kind,
        default: Template::parse(default).ok(),
        ..Param::default()
    };
    let params = vec![
        param("n", ParamKind::Integer, "10"),
        param("share", ParamKind::Float, "0.5"),
        param("zones", ParamKind::List, r#"["a"]"#),
        param("dry", ParamKind::Bool, "false"),
        param("day", ParamKind::Date, "${run.date}"),
    ];

    // The run is on 1 January 1970, a Thursday.
    let text = "params.n > 9 && !params.dry && params.day == '1970-01-01' && run.date == params.day \
                && params.share < 1 && 'a' in params.zones && run.weekday == 4 && run.cause == 'manual'";
    let mut run = Scenario::on(
        Cluster::new(),
        JobSpec { params, ..test_job("j", vec![only_if(text, test_task("a", &[]))]) },
    );
    run.cluster.resolve_conditions();
    assert_eq!(run.states(), [Open]);
}

#[test]
fn condition_waits_for_the_tasks_that_it_reads() {
    let last = only_if("tasks.b.failed", when(Trigger::OneSuccess, "c", &[0, 1]));
    let mut run = Scenario::new(vec![test_task("a", &[]), test_task("b", &[]), last]);
    for (position, reason, expected) in [(0, OK, Waiting), (1, BAD, Open)] {
        run.finish(position, 0, reason, "");
        run.cluster.resolve_conditions();
        assert_eq!(run.step(2).state, expected);
    }
}

#[test]
fn skipped_task_is_neither_retried_nor_failed() {
    let mut first = test_task("a", &[]);
    (first.flow.skip_exit_codes, first.retry.max_attempts) = (vec![99], 3);
    let mut run = Scenario::new(vec![first, test_task("b", &[0])]);
    run.finish(0, 0, SKIP, "");
    assert_eq!((run.states(), run.step(0).failed, run.result()), (vec![Skipped; 2], 0, Some(OK)));
}

#[test]
fn mirror_replaces_primary() {
    let handler =
        TaskSpec { role: TaskRole::OnFailure, ..when(Trigger::AllDoneMinOneFailed, "alert", &[0, 1, 2]) };
    let mut run = Scenario::new(vec![
        allow("true", test_task("primary", &[])),
        allow("true", when(Trigger::AllFailed, "mirror", &[0])),
        when(Trigger::OneSuccess, "use", &[0, 1]),
        handler,
    ]);

    // Both sources fail. That is tolerated, but `use` cannot run, so the run fails and `alert` runs.
    for (position, reason) in [(0, BAD), (1, BAD), (3, OK)] {
        run.finish(position, 0, reason, "");
    }
    assert_eq!(run.result(), Some(EndReason::UpstreamFailed));

    // In the retry the mirror works, which is enough.
    run.retry(None);
    assert_eq!(run.states(), [Open, Waiting, Waiting, Waiting]);
    for (position, reason) in [(0, BAD), (1, OK), (2, OK)] {
        run.finish(position, 0, reason, "");
    }
    assert_eq!((run.states(), run.result()), (vec![Failed, Succeeded, Succeeded, Skipped], Some(OK)));
}

#[test]
fn array_tolerates_failures_up_to_its_limit() {
    // Two of three items fail, which is 66.7%. If `b` opens, it has one task, for the successful item's
    // output.
    for (allowed, expected) in [("2", Open), ("1", Failed), ("67%", Open), ("66%", Failed)] {
        let next = TaskSpec { count: Count::LengthOf { task: 0, key: "k".into() }, ..test_task("b", &[0]) };
        let mut run = Scenario::new(vec![allow(allowed, member("a", &[])), next]);
        for (index, reason) in (0..).zip([BAD, OK, BAD]) {
            run.finish(0, index, reason, "k=v");
        }
        assert_eq!(
            (run.step(1).state, run.step(1).size),
            (expected, u32::from(expected == Open)),
            "{allowed}"
        );
    }
}

#[test]
fn cancellation_is_not_tolerated() {
    let mut run = Scenario::new(vec![allow("true", test_task("a", &[]))]);
    run.cancel();
    assert!(matches!(run.result(), Some(EndReason::Cancelled(_))));
}

#[test]
fn tolerated_failure_is_retried_once_nothing_else_has_failed() {
    let mut run = Scenario::new(vec![allow("true", test_task("a", &[])), test_task("b", &[0])]);
    run.finish(0, 0, BAD, "");
    run.finish(1, 0, BAD, "");

    // The first retry repeats only `b`, which failed the run. The second repeats `a`.
    run.retry(None);
    run.finish(1, 0, OK, "");
    run.retry(None);
    assert_eq!(run.states(), [Open, Waiting]);
}

#[test]
fn item_overtakes_others_and_only_the_failed_one_is_retried() {
    let last = only_if("tasks.a.outputs.k == task.value", member("c", &[1]));
    let mut run = Scenario::new(vec![member("a", &[]), member("b", &[0]), last]);

    // Items 1 and 2 pass through all three tasks while item 0 is still in `a`.
    let slow = run.start(0, 0).unwrap();
    for (index, value) in [(1, "k=y"), (2, "k=z")] {
        run.finish(0, index, OK, value);
        run.finish(1, index, OK, "");
        run.cluster.resolve_conditions();
        run.finish(2, index, OK, "");
    }
    assert_eq!(run.start(1, 0), None);
    run.cluster.end(slow, BAD);
    assert_eq!(run.result(), Some(BAD));

    // Item 0 now outputs a value other than its own `x`, so `c` skips it and stays at two attempts.
    run.retry(None);
    run.finish(0, 0, OK, "k=other");
    run.finish(1, 0, OK, "");
    run.cluster.resolve_conditions();
    assert_eq!((run.result(), run.step(2).attempts, run.step(2).skipped), (Some(OK), 2, 1));
}

#[test]
fn marking_an_array_as_succeeded_resumes_its_stopped_items() {
    let mut run = Scenario::new(vec![member("a", &[]), member("b", &[0])]);
    for (index, reason) in (0..).zip([SKIP, BAD, SKIP]) {
        run.finish(0, index, reason, "");
    }
    let id = run.cluster.state.run(run.run).id;
    run.cluster.execute(Command::MarkTask(MarkTask {
        run: id,
        task: "a".into(),
        succeeded: true,
        note: String::new(),
        outputs: Vec::new(),
    }));
    run.finish(1, 1, OK, "");
    assert_eq!(run.result(), Some(OK));
}

/// `opened` counts the tasks of `b` that have been given a record. One log entry creates fewer than its
/// budget of 200, and 96 KiB hold fewer than 2,000 records of 50 bytes. The step then fails as a whole.
#[test]
fn blocked_tasks_are_limited_by_the_budget_and_the_share_of_memory() {
    let mut cluster = Cluster::new();
    (cluster.state.limits.transitions, cluster.state.tables.header.state_memory) = (200, Some(96 << 10));
    let huge = |task| TaskSpec { count: Count::Fixed(1_000_000), ..task };
    let mut run = Scenario::on(cluster, test_job("j", vec![huge(member("a", &[])), huge(member("b", &[0]))]));
    assert!(run.step(1).opened < 200);
    run.cluster.advance_all();
    assert!(run.step(1).opened < 2_000 && run.step(1).failed == 1_000_000, "{:?}", run.step(1));
}

#[test]
fn retry_repeats_one_item_through_handlers_even_after_compaction() {
    let mut run = Scenario::parse(
        "tasks:
  - { name: list, FAKE }
  - name: group
    after: [list]
    for_each: ${tasks.list.outputs.k}
    tasks:
      - { name: load, FAKE }
      - { name: alert, after: [load], trigger_rule: one_failed, FAKE }
      - { name: clean, after: [load], trigger_rule: all_done, FAKE }
      - { name: log, after: [clean], FAKE }",
    );
    assert!(run.drain(&["load1"]).contains(&"alert1".to_owned()));
    run.compact_arrays();
    assert_eq!(run.step(4).done, run.step(4).size);
    run.retry(None);
    assert_eq!(run.drain(&[]), ["load1", "clean1", "log1"]);
    assert_eq!((run.result(), run.step(2).state), (Some(OK), Skipped));
    assert_eq!(run.cluster.state.outputs_of(run.step(2)).count(), 0);
}

#[test]
fn compacted_item_can_be_retried_or_marked() {
    for is_marked in [false, true] {
        let mut run = Scenario::parse(
            "tasks: [{ name: g, count: 2, tasks: [{ name: a, FAKE }, { name: b, after: [a], FAKE }] }]",
        );
        run.drain(&[]);
        run.compact_arrays();
        assert_eq!(run.cluster.state.tables().done_tasks().len(), 4);
        assert_ne!(run.try_mark("g.a[1]", true), Reply::Done);

        if is_marked {
            assert_eq!(run.try_mark("g.a[1]", false), Reply::Done);
            run.retry(None);
        } else {
            run.retry(Some("g.a[1]"));
        }
        assert_eq!(run.drain(&[]), ["a1", "b1"]);
        assert_eq!(run.result(), Some(OK));

        // Of the four compact records (two tasks for two items), those of item 0 remain.
        assert_eq!(run.cluster.state.tables().done_tasks().len(), 2);
    }
}

/// The transfer `b[1]` has succeeded, and the retry of `a[1]` repeats it. It must be told that this is a
/// rerun, so that it does not take the work for done.
#[test]
fn repeated_item_does_not_reuse_the_receipt_of_its_success() {
    let mut run = Scenario::parse(
        "tasks:
- name: g
  count: 2
  tasks:
  - { name: a, FAKE }
  - { name: b, after: [a], trigger_rule: all_done, transfer: { from: '/in/${task.index}', to: /out/ } }",
    );
    run.drain(&["a1"]);
    run.retry(None);
    run.finish(0, 1, OK, "");
    let files = run.launch(1, 1).files;
    assert!(matches!(&files[0].source, FileSource::Text(text) if text.contains(r#""rerun":1"#)), "{files:?}");
}

#[test]
fn limit_of_a_group_counts_items() {
    // One item may fail. Two failures within item 0 count once, but failures in two items exceed the limit.
    for (failing, result) in [(["a0", "b0"], OK), (["a0", "b1"], BAD)] {
        let mut run = Scenario::parse(
            "tasks:
  - { name: group, count: 3, allow_failure: 1, tasks: [{ name: a, FAKE }, { name: b, FAKE }] }
  - { name: next, after: [group], FAKE }",
        );
        assert_eq!(run.drain(&failing).contains(&"next0".to_owned()), result == OK);
        assert_eq!(run.result(), Some(result));
        run.retry(None);
        assert_eq!(run.drain(&[]), [failing[0], failing[1], "next0"]);
    }
}

#[test]
fn tolerated_task_has_failed_if_it_or_its_postconditions_have() {
    // `a-check` is the task that `postconditions` adds. Columns: the task that fails, and the branch that
    // runs.
    for (failing, next) in [("", "use0"), ("a0", "mirror0"), ("a-check0", "mirror0")] {
        let mut run = Scenario::parse(
            "tasks:
  - { name: a, allow_failure: true, postconditions: /out, FAKE }
  - { name: mirror, after: [a], trigger_rule: all_failed, FAKE }
  - { name: use, after: [a], trigger_rule: one_success, FAKE }
  - { name: plain, after: [a], FAKE }",
        );
        assert_eq!(run.drain(&[failing]), ["a0", "a-check0", next, "plain0"], "{failing}");
        if !failing.is_empty() {
            run.retry(None);
            assert_eq!(run.drain(&[])[0], failing);
        }
        assert_eq!(run.result(), Some(OK));
    }
}

#[test]
fn name_does_not_make_a_task_a_postcondition() {
    let mut run = Scenario::parse("tasks: [{ name: a, FAKE }, { name: a-check, after: [a], wait: /out }]");
    run.drain(&["a-check0"]);
    assert!(has_task_succeeded(&run.cluster.state, run.cluster.state.run(run.run), "a"));
}

#[test]
fn fan_out_keeps_its_results_unless_a_setup_task_lists_its_items() {
    let failed = |source: &str| {
        let fields = "tasks:
  - { name: up, setup: true, FAKE }
  - { name: list, after: [up], FAKE }
  - { name: work, after: [list], for_each: '${tasks.SOURCE.outputs.k}', FAKE }
finally: [{ name: down, FAKE }]";
        let mut run = Scenario::parse(&fields.replace("SOURCE", source));
        run.drain(&["work1"]);
        run
    };
    let mut run = failed("list");
    run.retry(None);
    assert_eq!(run.drain(&[]), ["up0", "work1", "down0"]);

    // Every retry repeats the setup task, whose list may then differ, so the user must rerun all of `work`.
    let mut run = failed("up");
    assert!(format!("{:?}", run.try_retry(None)).contains("add `--from work`"));
    run.retry(Some("work"));
    run.finish(0, 0, OK, "k=only");
    assert_eq!(run.drain(&[]), ["work0", "down0"]);
}

#[test]
fn handler_learns_which_tasks_failed_the_run() {
    let mut run = Scenario::parse(
        "tasks:
  - { name: a, FAKE }
  - { name: b, FAKE }
  - { name: tolerated, allow_failure: true, FAKE }
  - { name: stopped, after: [a], FAKE }
on_failure: [{ name: alert, env: { NAMES: '${run.failed_tasks}' }, FAKE }]",
    );
    (0..3).for_each(|position| run.finish(position, 0, BAD, ""));
    assert!(run.launch(4, 0).env.contains(&("NAMES".into(), "a b".into())));
}
