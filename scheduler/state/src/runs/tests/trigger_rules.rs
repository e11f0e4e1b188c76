//! Tests for trigger rules, run timeouts and manually marked tasks.
//!
//! A trigger rule decides from the results of a task's upstream tasks whether it runs. A mark sets a task's
//! result by hand.
//!
//! - `test_task("b", &[0])` is a task that needs one core and follows the task at position 0 of its job.
//! - `cluster.task(run, position, index)` finds a task by its position in the job and its array index.
//! - `end(cluster, run, position, node, reason)` runs the task at that position to its end.
//! - `states` has one entry per position. `Open` means that the task may start or is running.
//! - `is_stoppable(attempt)` is true while an attempt is live and has not been asked to stop.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, MarkTask, RetryRun};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Condition, ConditionKind, Count, ExecutorKind, FailureKind, JobSpec, ProgramSpec, Retry, TaskSpec,
    Trigger, Wait,
};
use berth_types::model::StepState;
use berth_types::model::StepState::{Failed, Open, Skipped, Succeeded, Waiting};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::testing::Cluster;

const BAD: EndReason = EndReason::FailedExit(1);
const OK: EndReason = EndReason::Succeeded;

fn when(trigger: Trigger, task: TaskSpec) -> TaskSpec {
    TaskSpec { trigger, ..task }
}

pub(super) fn states(cluster: &Cluster, run: RunHandle) -> Vec<StepState> {
    cluster.state.run(run).step_handles().map(|step| cluster.state.step(step).state).collect()
}

pub(super) fn end(cluster: &mut Cluster, run: RunHandle, position: u16, node: NodeHandle, reason: EndReason) {
    let attempt = cluster.place(cluster.task(run, position, 0), node).unwrap();
    cluster.end(attempt, reason);
}

/// A job with two handlers: `clean` runs if a task has failed, and `report` always runs last.
fn with_handlers() -> JobSpec {
    let clean = when(Trigger::AllDoneMinOneFailed, test_task("clean", &[0, 1]));
    let report = when(Trigger::AllDone, test_task("report", &[0, 1, 2]));
    test_job("j", vec![test_task("load", &[]), test_task("use", &[0]), clean, report])
}

#[test]
fn failure_handler_runs_only_after_failure() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(with_handlers());
    end(&mut cluster, run, 0, node, BAD);
    assert_eq!(states(&cluster, run), [Failed, Failed, Open, Waiting]);
    end(&mut cluster, run, 2, node, OK);
    end(&mut cluster, run, 3, node, OK);
    // The run still fails, even though the handler succeeded.
    assert_eq!(cluster.result_of(run), Some(BAD));

    let id = cluster.state.run(run).id;
    cluster.execute(Command::RetryRun(RetryRun {
        run: id,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    }));
    assert_eq!(states(&cluster, run), [Open, Waiting, Waiting, Waiting]);
    end(&mut cluster, run, 0, node, OK);
    end(&mut cluster, run, 1, node, OK);
    assert_eq!(states(&cluster, run), [Succeeded, Succeeded, Skipped, Open]);
    end(&mut cluster, run, 3, node, OK);
    assert_eq!(cluster.result_of(run), Some(OK));
}

#[test]
fn wait_timeout_skips_downstream_if_configured() {
    let wait = |skips| {
        let subject = Template::literal("/in/_SUCCESS");
        let condition = Condition { kind: ConditionKind::Exists, subject, settings: Default::default() };
        let every = Millis(1000);
        let timeout = Some(Millis(5000));
        let program = ProgramSpec::Wait(Wait {
            conditions: vec![condition],
            every,
            timeout,
            runs_anyway: false,
            skips,
        });
        TaskSpec { program, retry: Wait::default_retry(), ..test_task("ready", &[]) }
    };

    // Columns: whether a timeout skips, the exit code, and the state of both tasks. Code 80 is a timeout, and
    // 77 is denied access.
    for (skips, code, ended) in [(true, 80, Skipped), (true, 77, Failed), (false, 80, Failed)] {
        let mut cluster = Cluster::new();
        let mut node = test_node("n1");
        let executor = node.facts.executors[&ExecutorKind::Fake].clone();
        node.facts.executors.insert(ExecutorKind::Transfer, executor);
        cluster.execute(Command::RegisterNode(node));
        let node = cluster.state.node_named("n1").unwrap();
        let run = cluster.run(test_job("j", vec![wait(skips), test_task("load", &[0])]));
        end(&mut cluster, run, 0, node, EndReason::FailedExit(code));
        assert_eq!(states(&cluster, run), [ended, ended]);
        assert_eq!(cluster.result_of(run) == Some(OK), ended == Skipped);
    }
}

#[test]
fn one_success_starts_while_other_upstreams_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let first = when(Trigger::OneSuccess, test_task("first", &[0, 1]));
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[]), first]));
    end(&mut cluster, run, 1, node, OK);
    assert_eq!(states(&cluster, run), [Open, Succeeded, Open]);
    end(&mut cluster, run, 0, node, OK);
    end(&mut cluster, run, 2, node, OK);
    assert_eq!(cluster.result_of(run), Some(OK));
}

#[test]
fn run_fails_on_timeout_and_queue_timeout() {
    let limited = JobSpec {
        timeout: Some(Millis(5000)),
        queue_timeout: Some(Millis(2000)),
        ..test_job("j", vec![test_task("a", &[]), test_task("b", &[0])])
    };
    let mut cluster = Cluster::new();
    let waits = cluster.run(limited.clone());
    let node = cluster.node("n1");

    // The second run starts 1 ms before the first, which is never placed, reaches its queue timeout.
    cluster.sleep(Millis(1999));
    let runs = cluster.run(limited);
    let attempt = cluster.place(cluster.task(runs, 0, 0), node).unwrap();
    cluster.sleep(Millis(1));
    cluster.advance_all();
    assert_eq!(cluster.result_of(waits), Some(EndReason::TimedOut));

    // The second run is then 1 + 4,998 ms old, 1 ms short of its timeout.
    cluster.sleep(Millis(4998));
    cluster.advance_all();
    assert!(cluster.is_stoppable(attempt));
    cluster.sleep(Millis(1));
    cluster.advance_all();
    assert!(!cluster.is_stoppable(attempt));
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.result_of(runs), Some(EndReason::TimedOut));
}

#[test]
fn failure_handlers_run_after_run_timeout() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(JobSpec { timeout: Some(Millis(5000)), ..with_handlers() });
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();

    // The timeout fails `load` and `use`. The handler `clean` opens, and `report` waits for it.
    cluster.sleep(Millis(5000));
    cluster.advance_all();
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(states(&cluster, run), [Failed, Failed, Open, Waiting]);

    end(&mut cluster, run, 2, node, OK);
    end(&mut cluster, run, 3, node, OK);
    assert_eq!(cluster.result_of(run), Some(EndReason::TimedOut));
}

#[test]
fn retries_only_on_configured_causes() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 3, on: vec![FailureKind::Exit(75)], ..Retry::default() };
    let run = cluster.run(test_job("j", vec![TaskSpec { retry, ..test_task("a", &[]) }]));
    end(&mut cluster, run, 0, node, EndReason::FailedExit(75));
    assert_eq!(cluster.result_of(run), None);
    cluster.sleep(Millis::from_secs(60));
    cluster.advance_all();
    end(&mut cluster, run, 0, node, BAD);
    assert_eq!(cluster.result_of(run), Some(BAD));
}

#[test]
fn marking_task_succeeded_resumes_downstream() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run =
        cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[0]), test_task("c", &[1])]));
    end(&mut cluster, run, 0, node, BAD);
    let id = cluster.state.run(run).id;
    let mark = |task: &str, succeeded| {
        Command::MarkTask(MarkTask {
            run: id,
            task: task.into(),
            succeeded,
            note: "checked".into(),
            outputs: Vec::new(),
        })
    };
    assert_eq!(cluster.execute(mark("a", true)), Reply::Done);
    assert_eq!(states(&cluster, run), [Succeeded, Open, Waiting]);

    // An unfinished task cannot be marked.
    assert!(matches!(cluster.execute(mark("b", true)), Reply::Rejected(Rejection::Invalid(_))));
    end(&mut cluster, run, 1, node, OK);
    end(&mut cluster, run, 2, node, OK);
    assert_eq!(cluster.result_of(run), Some(OK));
    cluster.restore();

    // Marking a task as failed does not resume any steps. A retry reruns the task and everything downstream.
    assert_eq!(cluster.execute(mark("b", false)), Reply::Done);
    assert!(matches!(cluster.result_of(run), Some(EndReason::Failed(_))));
    cluster.execute(Command::RetryRun(RetryRun {
        run: id,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    }));
    assert_eq!(states(&cluster, run), [Succeeded, Open, Waiting]);
}

#[test]
fn marking_last_failure_succeeded_makes_run_succeed() {
    let mut cluster = Cluster::new();
    cluster.execute(Command::RegisterNode(test_node("n1")));
    let node = cluster.state.node_named("n1").unwrap();
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
    end(&mut cluster, run, 0, node, BAD);
    let id = cluster.state.run(run).id;
    let note = String::new();
    cluster.execute(Command::MarkTask(MarkTask {
        run: id,
        task: "a".into(),
        succeeded: true,
        note,
        outputs: Vec::new(),
    }));
    assert_eq!(cluster.result_of(run), Some(OK));
}

#[test]
fn run_timeout_fails_regular_steps_that_open_later() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let tasks = vec![
        test_task("a", &[]),
        when(Trigger::AllDone, test_task("clean", &[0])),
        when(Trigger::NoneFailed, test_task("more", &[1])),
    ];
    let run = cluster.run(JobSpec { timeout: Some(Millis(5000)), ..test_job("j", tasks) });
    cluster.sleep(Millis(5000));
    cluster.advance_all();
    end(&mut cluster, run, 1, node, OK);
    assert_eq!(states(&cluster, run), [Failed, Succeeded, Failed]);
    assert_eq!(cluster.result_of(run), Some(EndReason::TimedOut));
}

#[test]
fn mark_resumes_cancelled_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let id = cluster.state.run(run).id;
    let note = String::new();
    cluster.execute(Command::CancelRun { run: id, skip_finally: false });
    cluster.end(attempt, EndReason::FailedSignal(15));
    cluster.execute(Command::MarkTask(MarkTask {
        run: id,
        task: "a".into(),
        succeeded: true,
        note,
        outputs: Vec::new(),
    }));
    assert_eq!(states(&cluster, run), [Succeeded, Open]);
}

#[test]
fn rejects_placement_after_run_timeout() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let array = TaskSpec { count: Count::Fixed(3), ..test_task("a", &[]) };
    let run = cluster.run(JobSpec { timeout: Some(Millis(5000)), ..test_job("j", vec![array]) });
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.sleep(Millis(5000));

    // Once before the timeout's timer is handled, and once after.
    for _ in 0..2 {
        assert_eq!(cluster.place(cluster.task(run, 0, 1), node), None);
        cluster.advance();
    }
}
