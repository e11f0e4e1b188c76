//! Tests of the life cycle of a remote job: when it is submitted again, and when a run warns that it was left running.

use berth_types::assignment::FileSource;
use berth_types::assignment::document::{Document, RemoteAttempt};
use berth_types::command::reply::Reply;
use berth_types::command::{AttemptUpdate, Command, DrainRequest, RetryRun};
use berth_types::encoding::level;
use berth_types::fixtures::{test_job, test_node, test_options, test_task};
use berth_types::id::RunHandle;
use berth_types::job_spec::{
    CLEANUP_TIMEOUT, Count, ExecutorKind, FailureKind, JobSpec, ProgramSpec, Remote, Retry, TaskSpec,
};
use berth_types::model::RemoteJobState::{Cancelled, Cancelling, Submitted};
use berth_types::model::{AttemptState, Progress, RemoteJobState, TaskState};
use berth_types::reason::EndReason::{
    self, DiskExceeded, FailedExit, FailedSignal, NodeLost, OomKilled, Preempted, TimedOut,
};
use berth_types::time::Millis;

use crate::runs::assignment::tests::launch_of;
use crate::runs::assignment::{date_in_utc, resolve};
use crate::testing::Cluster;

/// What follows an attempt without a user's help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// An attempt that has the same key, and may submit the job.
    LooksUp,
    Reattaches,
    /// An attempt that has the same key, and takes a job that has stopped for cancelled.
    FollowsCancellation,
    SubmitsAgain,
    Fails,
    FailsAndWarns,
}

struct Scenario {
    cluster: Cluster,
    run: RunHandle,
    /// Whether a drain stops the next attempt before it reports its end.
    is_drained: bool,
}

impl Scenario {
    fn new(retry: Retry, count: Count) -> Scenario {
        Scenario::with_timeout(retry, count, None)
    }

    fn with_timeout(retry: Retry, count: Count, timeout: Option<Millis>) -> Scenario {
        let mut node = test_node("n1");
        let executor = node.facts.executors[&ExecutorKind::Fake].clone();
        node.facts.executors.insert(ExecutorKind::Transfer, executor);
        node.facts.run_dirs = "/srv/berth/runs".into();
        let mut cluster = Cluster::new();
        cluster.execute(Command::RegisterNode(node));

        let program =
            ProgramSpec::Remote(Remote { settings: test_options(r#"{"submit": "https://h/{key}"}"#) });
        let job = test_job("spark", vec![TaskSpec { program, retry, count, ..test_task("a", &[]) }]);
        let run = cluster.run(JobSpec { timeout, ..job });
        Scenario { cluster, run, is_drained: false }
    }

    /// Runs an attempt of the task at `index`, and returns what it was told about its job.
    fn attempt(&mut self, index: u32, reason: EndReason, job: Option<RemoteJobState>) -> RemoteAttempt {
        let cluster = &mut self.cluster;
        let task = cluster.task(self.run, 0, index);
        if let Some(TaskState::Backoff { until }) =
            cluster.state.tables().tasks().get(task).map(|task| task.state.clone())
        {
            cluster.now = cluster.now.max(until);
        }
        cluster.advance_all();

        let node = cluster.state.node_named("n1").unwrap();
        let attempt = cluster.place(task, node).unwrap();
        let launch = launch_of(resolve(&cluster.state, attempt, date_in_utc).unwrap());
        let FileSource::Text(json) = &launch.files[0].source else { panic!("{:?}", launch.files) };
        let Document::Remote(remote) = Document::from_json(json).unwrap() else { panic!("{json}") };

        if self.is_drained {
            let drain = Some(DrainRequest { stop_after: Some(Millis(0)), force: false });
            cluster.execute(Command::DrainNode { node: "n1".into(), drain });
            cluster.advance_all();
            assert_eq!(cluster.state.attempt(attempt).state, AttemptState::Stopping(Preempted));
        }

        let mut end = cluster.ended(reason, "");
        if let AttemptUpdate::Ended { progress, .. } = &mut end {
            *progress = job.map(|job| Progress { remote_job: Some(job), ..Progress::default() });
        }
        cluster.report(attempt, end);
        cluster.advance_all();
        remote.attempt
    }

    fn abandoned(&self, index: u32) -> Option<String> {
        let state = &self.cluster.state;
        state.abandoned_remote_job(state.step(self.cluster.step(self.run, 0)), index)
    }

    fn cancel(&mut self) {
        let run = self.cluster.state.run(self.run).id;
        self.cluster.execute(Command::CancelRun { run, skip_finally: false });
        self.cluster.advance_all();
    }

    fn kill(&mut self) {
        let run = self.cluster.state.run(self.run).id;
        self.cluster.execute(Command::KillRun { run });
        self.cluster.advance_all();
    }

    fn wait(&mut self, duration: Millis) {
        self.cluster.sleep(duration);
        self.cluster.advance_all();
    }

    fn retry(&mut self) {
        assert_eq!(self.retry_from(&[]), Reply::Done);
    }

    fn retry_from(&mut self, tasks: &[&str]) -> Reply {
        let run = self.cluster.state.run(self.run).id;
        let from = tasks.iter().map(|&task| task.to_owned()).collect();
        let retry = RetryRun { run, from, current: false, downstream: false, repair: None };
        self.cluster.execute(Command::RetryRun(retry))
    }
}

fn next_after(retry: Retry, reason: EndReason, job: Option<RemoteJobState>) -> Next {
    let mut scenario = Scenario::new(retry, Count::Single);
    let first = scenario.attempt(0, reason, job);
    if scenario.cluster.result_of(scenario.run).is_some() {
        return if scenario.abandoned(0).is_some() { Next::FailsAndWarns } else { Next::Fails };
    }

    assert_eq!(scenario.abandoned(0), None, "a task that will be retried has not abandoned its job");
    let second = scenario.attempt(0, EndReason::Succeeded, Some(Submitted));
    assert_eq!(scenario.abandoned(0), None);
    assert_eq!(second.inherited, second.key == first.key);
    match (second.inherited, second.submitted) {
        (true, true) => Next::Reattaches,
        (true, false) if second.cancelling => Next::FollowsCancellation,
        (true, false) => Next::LooksUp,
        (false, false) => Next::SubmitsAgain,
        (false, true) => panic!("a new job counts as submitted"),
    }
}

fn own_policy() -> Retry {
    Retry { max_attempts: 3, initial: Millis(1), ..Retry::default() }
}

#[test]
fn only_retry_submits_a_job_again_after_a_failure_or_a_timeout() {
    // How the attempt ends, what it has reported, and what follows without and with `retry`.
    for (reason, job, by_default, with_retry) in [
        (FailedExit(1), Some(Submitted), Next::Fails, Next::SubmitsAgain),
        (TimedOut, Some(Cancelled), Next::Fails, Next::SubmitsAgain),
        (DiskExceeded, Some(Cancelled), Next::Fails, Next::SubmitsAgain),
        (TimedOut, Some(Submitted), Next::FailsAndWarns, Next::Reattaches),
        (TimedOut, Some(Cancelling), Next::FailsAndWarns, Next::FollowsCancellation),
        (Preempted, Some(Cancelling), Next::FollowsCancellation, Next::FollowsCancellation),
        (TimedOut, None, Next::FailsAndWarns, Next::LooksUp),
        (FailedExit(77), Some(Submitted), Next::FailsAndWarns, Next::Reattaches),
        (FailedExit(77), None, Next::Fails, Next::LooksUp),
        (FailedExit(73), Some(Submitted), Next::Fails, Next::Fails),
        (FailedExit(69), Some(Submitted), Next::Reattaches, Next::Reattaches),
        (FailedSignal(9), Some(Submitted), Next::Reattaches, Next::Reattaches),
        (FailedSignal(9), None, Next::LooksUp, Next::LooksUp),
        (OomKilled, Some(Submitted), Next::Reattaches, Next::Reattaches),
        (NodeLost, None, Next::Reattaches, Next::Reattaches),
        (Preempted, Some(Submitted), Next::Reattaches, Next::Reattaches),
        (Preempted, Some(Cancelled), Next::SubmitsAgain, Next::SubmitsAgain),
        (FailedExit(75), Some(Cancelled), Next::SubmitsAgain, Next::SubmitsAgain),
    ] {
        assert_eq!(next_after(Remote::default_retry(), reason.clone(), job), by_default, "{reason}, {job:?}");
        assert_eq!(next_after(own_policy(), reason.clone(), job), with_retry, "{reason}, {job:?}");
    }
}

#[test]
fn forgotten_job_is_submitted_again_only_on_request() {
    let retry = Retry { on: vec![FailureKind::Exit(73)], ..own_policy() };
    assert_eq!(next_after(retry, FailedExit(73), Some(Submitted)), Next::SubmitsAgain);

    let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
    let first = scenario.attempt(0, FailedExit(73), Some(Submitted));
    scenario.retry();
    let second = scenario.attempt(0, EndReason::Succeeded, Some(Submitted));
    assert!(second.key != first.key && !second.submitted, "{second:?}");
}

#[test]
fn cancelling_during_a_backoff_cancels_the_open_jobs() {
    let mut scenario = Scenario::new(Remote::default_retry(), Count::Fixed(3));
    scenario.attempt(0, EndReason::Succeeded, Some(Submitted));
    let left = scenario.attempt(1, FailedSignal(9), Some(Submitted));
    // An attempt that cannot reach the service learns nothing about the job.
    scenario.attempt(1, FailedExit(69), None);

    let state = &scenario.cluster.state;
    let tenant = state.job(state.run(scenario.run).job).tenant;
    assert_eq!(Vec::from_iter(state.remote_jobs_of(tenant)), [left.key.as_str()]);

    scenario.cancel();
    scenario.cluster.restore();
    let node = scenario.cluster.state.node_named("n1").unwrap();
    assert_eq!(scenario.cluster.place(scenario.cluster.task(scenario.run, 0, 2), node), None);

    // The attempt that cancels the job is repeated if its node is lost.
    for (reason, job) in [(NodeLost, None), (FailedExit(75), Some(Cancelled))] {
        assert_eq!(scenario.cluster.result_of(scenario.run), None);
        let attempt = scenario.attempt(1, reason, job);
        assert!(attempt.cancels && attempt.key == left.key, "{attempt:?}");
    }
    assert!(matches!(scenario.cluster.result_of(scenario.run), Some(EndReason::Cancelled(_))));
    assert_eq!([0, 1, 2].map(|index| scenario.abandoned(index)), [None, None, None]);

    assert_eq!(scenario.retry_from(&["a"]), Reply::Done);
    assert!(!scenario.attempt(0, EndReason::Succeeded, Some(Submitted)).cancels);
}

#[test]
fn timeout_of_the_run_cancels_the_open_job() {
    let retry = Retry { initial: Millis::from_secs(3_600), max: Millis::from_secs(3_600), ..own_policy() };
    let mut scenario = Scenario::with_timeout(retry, Count::Single, Some(Millis::from_secs(60)));
    scenario.attempt(0, FailedSignal(9), Some(Submitted));
    scenario.wait(Millis::from_secs(60));

    assert!(scenario.attempt(0, FailedExit(75), Some(Cancelled)).cancels);
    assert_eq!(scenario.cluster.result_of(scenario.run), Some(TimedOut));
    assert_eq!(scenario.abandoned(0), None);
}

#[test]
fn run_ends_and_names_the_job_if_it_cannot_be_cancelled() {
    let endings: [fn(&mut Scenario); 3] = [
        Scenario::kill,
        |scenario| scenario.wait(CLEANUP_TIMEOUT),
        |scenario| drop(scenario.attempt(0, FailedExit(69), None)),
    ];
    for end in endings {
        let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
        let first = scenario.attempt(0, FailedSignal(9), Some(Submitted));
        scenario.cancel();
        end(&mut scenario);
        assert!(matches!(scenario.cluster.result_of(scenario.run), Some(EndReason::Cancelled(_))));
        assert_eq!(scenario.abandoned(0), Some(first.key));
    }
}

#[test]
fn retrying_the_run_reattaches_to_a_job_that_was_left_running() {
    let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
    let first = scenario.attempt(0, FailedSignal(9), Some(Submitted));
    scenario.kill();
    assert_eq!(scenario.abandoned(0), Some(first.key.clone()));

    scenario.retry();
    let second = scenario.attempt(0, EndReason::Succeeded, Some(Submitted));
    assert!(second.key == first.key && second.submitted, "{second:?}");
    assert_eq!(scenario.abandoned(0), None);
}

#[test]
fn drain_does_not_turn_a_timeout_into_a_new_submission() {
    let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
    scenario.is_drained = true;
    scenario.attempt(0, TimedOut, Some(Cancelled));
    assert!(scenario.cluster.result_of(scenario.run).is_some(), "the task was requeued");
}

#[test]
fn job_that_replaces_a_cancelled_one_is_not_taken_for_cancelled() {
    let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
    scenario.attempt(0, Preempted, Some(Cancelling));
    scenario.attempt(0, FailedSignal(9), Some(Submitted));
    let third = scenario.attempt(0, EndReason::Succeeded, Some(Submitted));
    assert!(third.submitted && !third.cancelling, "{third:?}");
}

#[test]
fn task_is_not_started_over_until_its_job_has_ended() {
    let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
    let first = scenario.attempt(0, TimedOut, Some(Submitted));
    let Reply::Rejected(rejection) = scenario.retry_from(&["a"]) else { panic!() };
    assert!(rejection.to_string().contains(&first.key), "{rejection}");

    scenario.retry();
    assert_eq!(scenario.attempt(0, FailedExit(1), Some(Submitted)).key, first.key);
    assert_eq!(scenario.retry_from(&["a"]), Reply::Done);
    assert_ne!(scenario.attempt(0, EndReason::Succeeded, Some(Submitted)).key, first.key);
}

#[test]
fn rerunning_a_task_before_finalize_keeps_naming_the_job_that_it_left_running() {
    let mut scenario = Scenario::new(Remote::default_retry(), Count::Single);
    scenario.cluster.state.tables.header.feature_level = level::BASE;
    let first = scenario.attempt(0, FailedSignal(9), Some(Submitted));
    scenario.cancel();

    assert_eq!(scenario.retry_from(&["a"]), Reply::Done);
    assert_ne!(scenario.attempt(0, EndReason::Succeeded, Some(Submitted)).key, first.key);

    let state = &scenario.cluster.state;
    let step = state.step(scenario.cluster.step(scenario.run, 0));
    assert_eq!(state.replaced_remote_jobs(step, 1), [first.key]);
}
