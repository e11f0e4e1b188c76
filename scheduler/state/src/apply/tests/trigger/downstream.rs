//! Tests of downstream jobs.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, RetryRun, Submit};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{JobHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{After, JobSpec, Join, Overlap, Upon};
use berth_types::model::{OutcomeKind, RunState};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

struct Jobs {
    cluster: Cluster,
    node: NodeHandle,
    keys: u128,
}

impl Jobs {
    fn new() -> Jobs {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let mut jobs = Jobs { cluster, node, keys: 0 };
        jobs.add("a", None, None);
        jobs.add("b", None, None);
        jobs
    }

    fn add(&mut self, name: &str, after: Option<(&[&str], Join)>, period: Option<u64>) -> JobHandle {
        match self.cluster.ask(submit(spec(name, after, period), None)) {
            Reply::Submitted { job, .. } => {
                self.cluster.fire_all();
                job
            }
            other => panic!("{other:?}"),
        }
    }

    /// Runs a job for an instant, and ends its only task.
    fn run(&mut self, job: &str, instant: u64, reason: EndReason) {
        self.keys += 1;
        let start = Some(RequestId(self.keys));
        let (tenant, job, as_of) = ("default".into(), job.into(), Some(Timestamp(instant)));
        let submit = Submit { tenant, job, start, as_of, ..Submit::default() };
        let Reply::Submitted { run: Some(id), .. } = self.cluster.ask(Command::Submit(submit)) else {
            panic!()
        };
        self.end(self.cluster.state.run_with_id(id).unwrap(), reason);
    }

    fn end(&mut self, run: RunHandle, reason: EndReason) {
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        self.cluster.end(attempt, reason);
    }

    /// The first run of a job.
    fn run_of(&self, job: &str) -> RunHandle {
        let state = &self.cluster.state;
        let job = state.job_named(state.tenant_named("default").unwrap(), job).unwrap();
        state.index().runs_of(job).next().unwrap()
    }

    fn retry(&mut self, run: RunHandle, from: &[&str], downstream: bool) {
        let (run, current) = (self.cluster.state.run(run).id, false);
        let from = from.iter().map(|task| (*task).to_owned()).collect();
        let retry = Command::RetryRun(RetryRun { run, from, current, downstream, repair: None });
        assert_eq!(self.cluster.ask(retry), Reply::Done);
    }

    fn instants_of(&self, job: JobHandle) -> Vec<u64> {
        let state = &self.cluster.state;
        state.index().runs_of(job).map(|run| state.run(run).nominal.0).collect()
    }
}

fn spec(name: &str, after: Option<(&[&str], Join)>, period: Option<u64>) -> JobSpec {
    let after = after.map(|(jobs, join)| After {
        jobs: jobs.iter().map(|job| (*job).into()).collect(),
        join,
        on: Upon::Succeeded,
    });
    let schedule = period.and_then(|period| every(Millis(period), Overlap::AllowAll));
    JobSpec { after, schedule, ..a_job(name, vec![a_task("t", &[])]) }
}

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);

#[test]
fn a_job_starts_once_for_an_instant_for_which_all_jobs_before_it_succeeded() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a", "b"], Join::SameRun)), None);
    jobs.run("a", 100, OK);
    jobs.run("a", 200, OK);
    jobs.run("b", 200, BAD);
    assert_eq!(jobs.instants_of(child), []);
    let outcome = jobs.cluster.state.tables().outcomes.get(&(child, Timestamp(200))).unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Upstream));
    jobs.cluster.restore();
    jobs.run("b", 100, OK);
    jobs.run("b", 200, OK);
    assert_eq!(jobs.instants_of(child), [100, 200]);
    // Another success for the same instant starts nothing. The run stands on old data.
    jobs.run("a", 100, OK);
    jobs.run("b", 100, OK);
    assert_eq!(jobs.instants_of(child), [100, 200]);
    let outdated = |run| jobs.cluster.state.run(run).outdated;
    assert_eq!(jobs.cluster.state.index().runs_of(child).map(outdated).collect::<Vec<_>>(), [true, false]);
}

#[test]
fn the_latest_success_of_each_job_is_used_once() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a", "b"], Join::Latest)), None);
    for (job, runs) in [("a", 0), ("a", 0), ("b", 1), ("b", 1), ("a", 2)] {
        jobs.cluster.pass(Millis(10));
        jobs.run(job, 100, OK);
        assert_eq!(jobs.instants_of(child).len(), runs, "after {job}");
    }
}

#[test]
fn a_run_waits_for_all_runs_in_its_period() {
    let mut jobs = Jobs::new();
    let hourly = jobs.add("hourly", None, Some(1000));
    let daily = jobs.add("daily", Some((&["hourly"], Join::Window)), Some(4000));
    let begun = jobs.cluster.now.0;
    for _ in 0..4 {
        jobs.cluster.pass(Millis(1000));
        jobs.cluster.fire_all();
    }
    assert_eq!(jobs.instants_of(daily), [begun + 4000]);
    let run = jobs.cluster.state.index().runs_of(daily).next().unwrap();
    let state = |jobs: &Jobs| jobs.cluster.state.run(run).state.clone();
    let parts: Vec<RunHandle> = jobs.cluster.state.index().runs_of(hourly).collect();
    assert_eq!(parts.len(), 4);
    for part in parts {
        assert!(matches!(state(&jobs), RunState::Waiting(_)));
        jobs.end(part, OK);
    }
    assert_eq!(state(&jobs), RunState::Active);
}

#[test]
fn what_would_never_start_is_refused() {
    let mut jobs = Jobs::new();
    jobs.add("c", Some((&["a"], Join::SameRun)), None);
    for (name, after, join, why) in [
        ("x", "nobody", Join::SameRun, "no job `nobody`"),
        ("x", "x", Join::SameRun, "itself"),
        ("a", "c", Join::SameRun, "a after c after a"),
        ("x", "a", Join::Window, "needs a `schedule`"),
    ] {
        let reply = jobs.cluster.ask(submit(spec(name, Some((&[after], join)), None), None));
        let Reply::Refused(Refusal::Invalid(message)) = reply else { panic!("{reply:?}") };
        assert!(message.contains(why), "{message}");
    }
    let delete = Command::DeleteJob { tenant: "default".into(), job: "a".into() };
    assert!(matches!(jobs.cluster.ask(delete), Reply::Refused(Refusal::JobFollowed(_))));
}

#[test]
fn a_job_can_start_after_each_failure_of_another_one() {
    let mut jobs = Jobs::new();
    let after = |on| Some(After { jobs: vec!["a".into()], join: Join::SameRun, on });
    let mut add = |name, on| {
        let reply = jobs.cluster.ask(submit(JobSpec { after: after(on), ..spec(name, None, None) }, None));
        let Reply::Submitted { job, .. } = reply else { panic!("{reply:?}") };
        job
    };
    let (repair, clean) = (add("repair", Upon::Failed), add("clean", Upon::Ended));
    jobs.run("a", 100, OK);
    jobs.run("a", 200, BAD);
    assert_eq!((jobs.instants_of(repair), jobs.instants_of(clean)), (vec![200], vec![100, 200]));
    let run = jobs.cluster.state.index().runs_of(repair).next().unwrap();
    let failed = jobs.cluster.state.run(run).follows.unwrap();
    assert_eq!(jobs.cluster.state.run(failed).nominal, Timestamp(200));
}

#[test]
fn each_failure_is_handled_also_those_of_one_instant_and_of_a_retry() {
    let mut jobs = Jobs::new();
    let after = Some(After { jobs: vec!["a".into(), "b".into()], join: Join::SameRun, on: Upon::Failed });
    let reply = jobs.cluster.ask(submit(JobSpec { after, ..spec("h", None, None) }, None));
    let Reply::Submitted { job: handler, .. } = reply else { panic!("{reply:?}") };
    jobs.run("a", 100, BAD);
    jobs.run("b", 100, BAD);
    assert_eq!(jobs.instants_of(handler), [100, 100]);
    let first = jobs.run_of("a");
    jobs.retry(first, &[], false);
    jobs.end(first, BAD);
    assert_eq!(jobs.instants_of(handler), [100, 100, 100]);
}

#[test]
fn the_success_of_a_run_that_is_being_repeated_does_not_count() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a", "b"], Join::SameRun)), None);
    jobs.run("a", 100, OK);
    let first = jobs.run_of("a");
    jobs.retry(first, &["t"], false);
    jobs.run("b", 100, OK);
    assert_eq!(jobs.instants_of(child), []);
    jobs.end(first, OK);
    assert_eq!(jobs.instants_of(child), [100]);
}

#[test]
fn a_run_that_is_active_when_a_job_before_it_was_repeated_begins_again_at_its_end() {
    let mut jobs = Jobs::new();
    jobs.add("c", Some((&["a"], Join::SameRun)), None);
    jobs.run("a", 100, OK);
    let (first, run) = (jobs.run_of("a"), jobs.run_of("c"));
    jobs.retry(first, &["t"], true);
    jobs.end(first, OK);
    assert!(jobs.cluster.state.run(run).outdated);
    jobs.end(run, OK);
    assert_eq!(jobs.cluster.end_of(run), None);
    jobs.end(run, OK);
    assert_eq!(jobs.cluster.end_of(run), Some(OK));
    assert!(!jobs.cluster.state.run(run).outdated);
}

#[test]
fn a_repetition_downstream_repeats_the_runs_that_stand_on_the_old_data() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a"], Join::SameRun)), None);
    let grandchild = jobs.add("d", Some((&["c"], Join::SameRun)), None);
    jobs.run("a", 100, OK);
    let run_of = |jobs: &Jobs, job| jobs.cluster.state.index().runs_of(job).next().unwrap();
    let run = run_of(&jobs, child);
    jobs.end(run, OK);
    let last = run_of(&jobs, grandchild);
    jobs.end(last, OK);
    let state = &jobs.cluster.state;
    let parent = state.job_named(state.tenant_named("default").unwrap(), "a").unwrap();
    let first = run_of(&jobs, parent);
    let (id, from) = (jobs.cluster.state.run(first).id, vec!["t".to_owned()]);
    jobs.cluster.ask(Command::RetryRun(RetryRun {
        run: id,
        from,
        current: false,
        downstream: true,
        repair: None,
    }));
    for run in [first, run, last] {
        assert_eq!(jobs.cluster.end_of(run), None);
        jobs.end(run, OK);
        assert!(!jobs.cluster.state.run(run).outdated);
    }
}

#[test]
fn a_failed_run_in_one_period_does_not_hold_up_the_next_ones() {
    let mut jobs = Jobs::new();
    let hourly = jobs.add("hourly", None, Some(1000));
    let daily = jobs.cluster.ask(submit(
        JobSpec {
            schedule: every(Millis(2000), Overlap::Skip),
            ..spec("daily", Some((&["hourly"], Join::Window)), None)
        },
        None,
    ));
    let Reply::Submitted { job: daily, .. } = daily else { panic!("{daily:?}") };
    jobs.cluster.fire_all();
    for _ in 0..4 {
        jobs.cluster.pass(Millis(1000));
        jobs.cluster.fire_all();
    }
    let parts: Vec<RunHandle> = jobs.cluster.state.index().runs_of(hourly).collect();
    for (place, part) in parts.into_iter().enumerate() {
        jobs.end(part, if place == 0 { BAD } else { OK });
    }
    let states: Vec<bool> = jobs
        .cluster
        .state
        .index()
        .runs_of(daily)
        .map(|run| jobs.cluster.state.run(run).state == RunState::Active)
        .collect();
    assert_eq!(states, [false, true]);
}

#[test]
fn successes_of_jobs_that_are_not_followed_any_more_do_not_count() {
    let mut jobs = Jobs::new();
    jobs.add("x", None, None);
    let child = jobs.add("c", Some((&["a", "b", "x"], Join::Latest)), None);
    jobs.run("a", 1, OK);
    jobs.run("b", 1, OK);
    jobs.add("c", Some((&["x"], Join::Latest)), None);
    jobs.run("x", 1, OK);
    assert_eq!(jobs.instants_of(child).len(), 1);
}
