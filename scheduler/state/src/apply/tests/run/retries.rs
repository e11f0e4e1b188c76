use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, DrainRequest, RetryRun};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{AttemptHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, JobSpec, Retry, TaskSpec};
use berth_types::model::{Keep, StepState, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::assignment;
use crate::testing::{Cluster, submit};

impl Cluster {
    fn retry(&mut self, run: RunHandle, from: &[&str]) -> Reply {
        let from = from.iter().map(|name| (*name).to_owned()).collect();
        self.ask(Command::RetryRun(RetryRun {
            run: self.state.run(run).id,
            from,
            current: false,
            downstream: false,
            repair: None,
        }))
    }

    /// Places a task and ends its attempt. Returns the attempt.
    fn do_task(
        &mut self,
        (run, place, index): (RunHandle, u16, u32),
        node: NodeHandle,
        reason: EndReason,
    ) -> AttemptHandle {
        let attempt = self.place(self.task(run, place, index), node).unwrap();
        self.end_with_output(attempt, reason, "part=one\npart=two\n");
        attempt
    }

    fn launch(&self, attempt: AttemptHandle) -> berth_types::assignment::Launch {
        match assignment::resolve(&self.state, attempt, assignment::day_in_utc).unwrap().intent {
            berth_types::assignment::Intent::Start(launch) => *launch,
            berth_types::assignment::Intent::Stop { .. } => panic!("it starts"),
        }
    }

    fn step_states(&self, run: RunHandle) -> Vec<StepState> {
        self.state.run(run).step_handles().map(|step| self.state.step(step).state).collect()
    }
}

const FAILED: EndReason = EndReason::FailedExit(1);
const DONE: EndReason = EndReason::Succeeded;

fn a_chain() -> JobSpec {
    a_job("chain", vec![a_task("a", &[]), a_task("b", &[0]), a_task("c", &[1])])
}

/// A task that uses the directory of its run.
fn with_files(task: TaskSpec) -> TaskSpec {
    TaskSpec { env: vec![("DIR".into(), Template::parse("${run.dir}").unwrap())], ..task }
}

#[test]
fn a_retry_repeats_what_failed_and_keeps_what_succeeded_with_its_outputs() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_chain());
    cluster.do_task((run, 0, 0), node, DONE);
    let first = cluster.do_task((run, 1, 0), node, FAILED);
    assert_eq!(cluster.end_of(run), Some(FAILED));
    cluster.pass(Millis(5000));

    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    assert_eq!(cluster.step_states(run), [StepState::Succeeded, StepState::Open, StepState::Waiting]);
    let second = cluster.do_task((run, 1, 0), node, DONE);
    assert_eq!(cluster.state.attempt(second).number, 2);
    assert_eq!(cluster.state.attempt(second).previous.get(), Some(first));
    cluster.do_task((run, 2, 0), node, DONE);
    assert_eq!(cluster.end_of(run), Some(DONE));
    assert!(cluster.state.tables().outputs.get(&cluster.task(run, 0, 0)).is_some());
    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance_all();
    assert!(cluster.state.tables().runs.is_empty());
}

#[test]
fn a_repeated_task_has_all_its_tries_again() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, initial: Millis(500), ..Retry::default() };
    let run = cluster.run(a_job("r", vec![TaskSpec { retry, ..a_task("a", &[]) }]));
    for number in [1, 2, 3, 4] {
        let attempt = cluster.do_task((run, 0, 0), node, FAILED);
        assert_eq!(cluster.state.attempt(attempt).number, number);
        match number {
            2 => assert_eq!(cluster.retry(run, &[]), Reply::Done),
            4 => assert_eq!(cluster.end_of(run), Some(FAILED)),
            _ => assert_eq!(
                cluster.state.task(cluster.task(run, 0, 0)).state,
                TaskState::Backoff { until: cluster.now + Millis(500) }
            ),
        }
        cluster.pass(Millis(500));
        cluster.advance();
    }
}

#[test]
fn a_cancelled_run_goes_on_with_the_tasks_that_never_ran() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let array = TaskSpec { count: Count::Fixed(3), ..a_task("a", &[]) };
    let run = cluster.run(a_job("c", vec![array, a_task("b", &[0])]));
    cluster.do_task((run, 0, 0), node, DONE);
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));

    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    assert_eq!(cluster.place(cluster.task(run, 0, 0), node), None, "it has succeeded");
    cluster.do_task((run, 0, 1), node, DONE);
    cluster.do_task((run, 0, 2), node, DONE);
    cluster.do_task((run, 1, 0), node, DONE);
    assert_eq!(cluster.end_of(run), Some(DONE));
}

#[test]
fn from_a_task_on_all_is_repeated_and_the_old_outputs_are_gone() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let each = TaskSpec { count: Count::LengthOf { task: 0, key: "part".into() }, ..a_task("each", &[0]) };
    let run = cluster.run(a_job("w", vec![a_task("split", &[]), each, a_task("other", &[])]));
    for (place, index) in [(0, 0), (1, 0), (1, 1), (2, 0)] {
        cluster.do_task((run, place, index), node, DONE);
    }
    assert_eq!(cluster.end_of(run), Some(DONE));
    assert!(matches!(cluster.retry(run, &[]), Reply::Refused(Refusal::NothingFailed(_))));
    let before = cluster.state.run(run).output_bytes;

    assert_eq!(cluster.retry(run, &["split"]), Reply::Done);
    assert_eq!(cluster.step_states(run), [StepState::Open, StepState::Waiting, StepState::Succeeded]);
    assert_eq!(cluster.state.tables().outputs.len(), 1);
    assert_eq!(cluster.state.run(run).output_bytes, before / 4);
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(cluster.state.attempt(attempt).number, 2);
    cluster.end_with_output(attempt, DONE, "part=1\npart=2\npart=3\n");
    assert_eq!(cluster.state.step(cluster.step(run, 1)).size, 3, "the array has the size of the new list");
    let numbers = [0, 1, 2].map(|index| {
        let attempt = cluster.do_task((run, 1, index), node, DONE);
        cluster.state.attempt(attempt).number
    });
    assert_eq!(numbers, [2, 2, 1]);
    assert_eq!(cluster.end_of(run), Some(DONE));
    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance_all();
    let tables = cluster.state.tables();
    assert_eq!((tables.tasks.len(), tables.attempts.len(), tables.outputs.len()), (0, 0, 0));
}

#[test]
fn a_large_array_is_repeated_in_several_entries_and_does_not_end_in_between() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let array = TaskSpec { count: Count::Fixed(40), ..a_task("a", &[]) };
    let run = cluster.run(a_job("big", vec![array, a_task("b", &[0])]));
    for index in 0..40 {
        cluster.do_task((run, 0, index), node, if index % 2 == 0 { FAILED } else { DONE });
    }
    cluster.state.ceilings.transitions = 4;
    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    // What is ready already fails again, before the timer has come to the others.
    let next = |cluster: &Cluster| cluster.state.index().ready_tasks.iter().next();
    while let Some(task) = next(&cluster) {
        let attempt = cluster.place(task, node).unwrap();
        cluster.end(attempt, FAILED);
    }
    assert_eq!(cluster.end_of(run), None);
    let again = cluster.state.step(cluster.step(run, 0)).failed;
    assert!(again > 0);
    cluster.advance_all();
    let ready: Vec<_> = cluster.state.index().ready_tasks.iter().collect();
    assert_eq!(ready.len(), 20 - again as usize);
    for task in ready {
        let attempt = cluster.place(task, node).unwrap();
        cluster.end(attempt, DONE);
    }
    assert_eq!(cluster.end_of(run), Some(FAILED));
}

#[test]
fn a_run_that_is_cancelled_while_its_tasks_are_made_ready_ends() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("big", vec![TaskSpec { count: Count::Fixed(9), ..a_task("a", &[]) }]));
    for index in 0..9 {
        cluster.do_task((run, 0, index), node, FAILED);
    }
    cluster.state.ceilings.transitions = 3;
    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    assert!(cluster.state.step(cluster.step(run, 0)).to_retry() > 0);
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    cluster.advance_all();
    assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn a_run_that_is_not_over_or_forgotten_is_not_retried_and_a_repeated_request_retries_once() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_chain());
    let id = cluster.state.run(run).id;
    assert_eq!(cluster.retry(run, &[]), Reply::Refused(Refusal::RunNotOver(id)));
    cluster.do_task((run, 0, 0), node, FAILED);
    assert!(matches!(cluster.retry(run, &["x"]), Reply::Refused(Refusal::Invalid(_))));
    let retry = Command::RetryRun(RetryRun {
        run: id,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    });
    for _ in 0..2 {
        assert_eq!(cluster.apply(Some(RequestId(9)), retry.clone()).reply, Reply::Done);
    }
    cluster.do_task((run, 0, 0), node, FAILED);
    assert_eq!(cluster.apply(Some(RequestId(9)), retry.clone()).reply, Reply::Done);
    assert_eq!(cluster.end_of(run), Some(FAILED), "the same request begins nothing again");
    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance_all();
    assert_eq!(cluster.ask(retry), Reply::Refused(Refusal::DetailsGone(id)));
}

#[test]
fn a_retry_goes_on_with_the_newest_spec_only_if_its_tasks_are_the_same() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_chain());
    cluster.do_task((run, 0, 0), node, DONE);
    cluster.do_task((run, 1, 0), node, FAILED);
    let retry = Command::RetryRun(RetryRun {
        run: cluster.state.run(run).id,
        from: vec![],
        current: true,
        downstream: false,
        repair: None,
    });
    let mut spec = a_chain();
    spec.tasks[2].after = vec![0];
    cluster.ask(submit(spec, None));
    let Reply::Refused(refusal) = cluster.ask(retry.clone()) else { panic!("it has other dependencies") };
    assert!(refusal.to_string().contains("version 2"), "{refusal}");
    assert!(refusal.to_string().contains("task `c` comes after other tasks"), "{refusal}");

    let mut spec = a_chain();
    spec.tasks[1].resources = [("cpu".to_owned(), 2000)].into();
    spec.tasks[1].count = Count::Fixed(2);
    cluster.ask(submit(spec, None));
    assert_eq!(cluster.ask(retry), Reply::Done);
    assert_eq!(cluster.state.run(run).version, 3);
    assert_eq!(cluster.step_states(run), [StepState::Succeeded, StepState::Open, StepState::Waiting]);
    assert_eq!(cluster.state.step(cluster.step(run, 1)).size, 2);
    let attempt = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    let class = cluster.state.class(cluster.state.attempt(attempt).class);
    assert!(class.resources.iter().any(|(_, amount)| amount == 2000));
}

#[test]
fn a_run_whose_files_are_gone_begins_with_the_tasks_that_made_them_in_a_new_directory() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let spec =
        a_job("f", vec![a_task("a", &[]), with_files(a_task("b", &[0])), with_files(a_task("c", &[1]))]);
    let run = cluster.run(spec);
    cluster.do_task((run, 0, 0), node, DONE);
    cluster.do_task((run, 1, 0), node, DONE);
    cluster.do_task((run, 2, 0), node, FAILED);
    cluster.ask(Command::DrainNode { node: "n1".into(), drain: Some(DrainRequest { stop_after: None }) });
    assert_eq!(cluster.ask(Command::RemoveNode { node: "n1".into(), dead: false }), Reply::Done);
    let mut other = a_node("n2");
    other.journal = berth_types::id::JournalId(2);
    let Reply::Registered { node, .. } = cluster.ask(Command::RegisterNode(other)) else { panic!("n2") };

    let Reply::Refused(refusal) = cluster.retry(run, &[]) else { panic!("the files are gone") };
    let id = cluster.state.run(run).id;
    assert!(refusal.to_string().contains(&format!("berth run retry {id} --from b`")), "{refusal}");
    assert_eq!(cluster.retry(run, &["b"]), Reply::Done);
    let attempt = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    let launch = cluster.launch(attempt);
    assert!(!launch.needs_run_dir);
    assert!(launch.run_dir.unwrap().ends_with(&format!("{id}.1")));
    cluster.end(attempt, DONE);
    cluster.do_task((run, 2, 0), node, FAILED);

    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    let attempt = cluster.place(cluster.task(run, 2, 0), node).unwrap();
    let launch = cluster.launch(attempt);
    assert!(launch.needs_run_dir, "`b` has left files there");
    assert!(launch.run_dir.unwrap().ends_with(&format!("{id}.1")));
}
