//! Tests of downstream jobs.
//!
//! A downstream job lists its upstream jobs in `after`. With `SameRun`, it runs when all have succeeded for
//! the same logical date. With `Latest`, each needs a new success for any date. With `Window`, a scheduled
//! run waits for all upstream runs since its previous scheduled time.
//!
//! - `Jobs::new` creates the jobs `a` and `b`. `add(name, after, interval)` applies another, with a schedule
//!   if it has an interval in milliseconds. `hourly` and `daily` are scaled down to seconds.
//! - `run("a", 100, OK)` lets `a` succeed for the arbitrary logical date 100.
//! - `retry(run, from, downstream)` reruns the failed or named tasks, and with `true` also the dependent
//!   runs.
//! - `cluster.run(spec)` runs a spec without applying it, which leaves the job a draft.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, RetryRun, Submit};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{JobHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{JobSpec, JoinPolicy, Overlap, UpstreamJobs, UpstreamResult};
use berth_types::model::{OutcomeKind, RunState};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, parse_job, submit};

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

    fn add(&mut self, name: &str, after: Option<(&[&str], JoinPolicy)>, interval: Option<u64>) -> JobHandle {
        match self.cluster.execute(submit(spec(name, after, interval), None)) {
            Reply::Submitted { job, .. } => {
                self.cluster.fire_all();
                job
            }
            other => panic!("{other:?}"),
        }
    }

    /// Runs a job for a logical date and ends its only task.
    fn run(&mut self, job: &str, logical_date: u64, reason: EndReason) {
        self.keys += 1;
        let start = Some(RequestId(self.keys));
        let tenant = "default".into();
        let job = job.into();
        let as_of = Some(Timestamp(logical_date));
        let submit = Submit { tenant, job, start, as_of, ..Submit::default() };
        let Reply::Submitted { run: Some(id), .. } = self.cluster.execute(Command::Submit(submit)) else {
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
        let run = self.cluster.state.run(run).id;
        let current = false;
        let from = from.iter().map(|task| (*task).to_owned()).collect();
        let retry = Command::RetryRun(RetryRun { run, from, current, downstream, repair: None });
        assert_eq!(self.cluster.execute(retry), Reply::Done);
    }

    fn logical_dates_of(&self, job: JobHandle) -> Vec<u64> {
        let state = &self.cluster.state;
        state.index().runs_of(job).map(|run| state.run(run).logical_date.0).collect()
    }
}

fn spec(name: &str, after: Option<(&[&str], JoinPolicy)>, interval: Option<u64>) -> JobSpec {
    let after = after.map(|(jobs, join)| UpstreamJobs {
        jobs: jobs.iter().map(|job| (*job).into()).collect(),
        join,
        on: UpstreamResult::Succeeded,
        ..UpstreamJobs::default()
    });
    let schedule = interval.and_then(|interval| every(Millis(interval), Overlap::AllowAll));
    JobSpec { after, schedule, ..test_job(name, vec![test_task("t", &[])]) }
}

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);

#[test]
fn starts_once_per_logical_date_after_all_upstreams_succeed() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a", "b"], JoinPolicy::SameRun)), None);

    jobs.run("a", 100, OK);
    jobs.run("a", 200, OK);
    jobs.run("b", 200, BAD);
    assert!(jobs.logical_dates_of(child).is_empty());
    let outcome = jobs.cluster.state.tables().outcomes().get(&(child, Timestamp(200))).unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Upstream));

    jobs.cluster.restore();
    jobs.run("b", 100, OK);
    jobs.run("b", 200, OK);
    assert_eq!(jobs.logical_dates_of(child), [100, 200]);

    // A second success for the same logical date starts nothing, but marks the existing run as outdated.
    jobs.run("a", 100, OK);
    jobs.run("b", 100, OK);
    assert_eq!(jobs.logical_dates_of(child), [100, 200]);
    let outdated = |run| jobs.cluster.state.run(run).outdated;
    assert_eq!(jobs.cluster.state.index().runs_of(child).map(outdated).collect::<Vec<_>>(), [true, false]);
}

#[test]
fn only_an_applied_job_follows_its_upstream_jobs() {
    for after in ["[a]", "[a.t]", "{ jobs: [a], join: latest }", "{ jobs: [a], on: ended }"] {
        let mut jobs = Jobs::new();
        let draft = parse_job("c", &format!("after: {after}\ntasks: [{{ name: t, fake: {{}} }}]"));
        let tried = jobs.cluster.run(draft.clone());
        let child = jobs.cluster.state.run(tried).job;
        jobs.run("a", 100, OK);
        jobs.run("a", 200, BAD);
        assert_eq!(jobs.logical_dates_of(child).len(), 1, "{after}");

        jobs.cluster.execute(submit(draft, None));
        jobs.run("a", 300, OK);
        assert_eq!(jobs.logical_dates_of(child)[1..], [300], "{after}");
    }
}

#[test]
fn join_latest_consumes_each_success_once() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a", "b"], JoinPolicy::Latest)), None);

    // Columns: the job that succeeds, and the total runs of `c` afterwards. Two successes of `a` in a row
    // count as one.
    for (job, runs) in [("a", 0), ("a", 0), ("b", 1), ("b", 1), ("a", 2)] {
        jobs.cluster.sleep(Millis(10));
        jobs.run(job, 100, OK);
        assert_eq!(jobs.logical_dates_of(child).len(), runs, "after {job}");
    }
}

#[test]
fn join_window_waits_for_all_runs_in_interval() {
    let mut jobs = Jobs::new();
    let hourly = jobs.add("hourly", None, Some(1000));
    let daily = jobs.add("daily", Some((&["hourly"], JoinPolicy::Window)), Some(4000));

    let begun = jobs.cluster.now.0;
    for _ in 0..4 {
        jobs.cluster.sleep(Millis(1000));
        jobs.cluster.fire_all();
    }
    assert_eq!(jobs.logical_dates_of(daily), [begun + 4000]);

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
fn rejects_unsatisfiable_dependencies() {
    let mut jobs = Jobs::new();
    jobs.add("c", Some((&["a"], JoinPolicy::SameRun)), None);
    for (name, after, join, expected) in [
        ("x", "nobody", JoinPolicy::SameRun, "job `nobody` not found"),
        ("x", "x", JoinPolicy::SameRun, "itself"),
        ("a", "c", JoinPolicy::SameRun, "a after c after a"),
        ("x", "a", JoinPolicy::Window, "requires a `schedule`"),
    ] {
        let reply = jobs.cluster.execute(submit(spec(name, Some((&[after], join)), None), None));
        let Reply::Rejected(Rejection::Invalid(message)) = reply else { panic!("{reply:?}") };
        assert!(message.contains(expected), "{message}");
    }
    let delete = Command::DeleteJob { tenant: "default".into(), job: "a".into() };
    assert!(matches!(jobs.cluster.execute(delete), Reply::Rejected(Rejection::JobHasDownstream(_))));
}

#[test]
fn triggers_on_upstream_failure() {
    let mut jobs = Jobs::new();
    let after = |on| {
        Some(UpstreamJobs {
            jobs: vec!["a".into()],
            join: JoinPolicy::SameRun,
            on,
            ..UpstreamJobs::default()
        })
    };
    let mut add = |name, on| {
        let reply =
            jobs.cluster.execute(submit(JobSpec { after: after(on), ..spec(name, None, None) }, None));
        let Reply::Submitted { job, .. } = reply else { panic!("{reply:?}") };
        job
    };
    let repair = add("repair", UpstreamResult::Failed);
    let clean = add("clean", UpstreamResult::Ended);

    jobs.run("a", 100, OK);
    jobs.run("a", 200, BAD);
    assert_eq!((jobs.logical_dates_of(repair), jobs.logical_dates_of(clean)), (vec![200], vec![100, 200]));

    let run = jobs.cluster.state.index().runs_of(repair).next().unwrap();
    let failed = jobs.cluster.state.run(run).upstream.unwrap();
    assert_eq!(jobs.cluster.state.run(failed).logical_date, Timestamp(200));
}

#[test]
fn failure_handler_runs_for_each_failure_including_retries() {
    let mut jobs = Jobs::new();
    let after = Some(UpstreamJobs {
        jobs: vec!["a".into(), "b".into()],
        join: JoinPolicy::SameRun,
        on: UpstreamResult::Failed,
        ..UpstreamJobs::default()
    });
    let reply = jobs.cluster.execute(submit(JobSpec { after, ..spec("h", None, None) }, None));
    let Reply::Submitted { job: handler, .. } = reply else { panic!("{reply:?}") };

    jobs.run("a", 100, BAD);
    jobs.run("b", 100, BAD);
    assert_eq!(jobs.logical_dates_of(handler), [100, 100]);

    let first = jobs.run_of("a");
    jobs.retry(first, &[], false);
    jobs.end(first, BAD);
    assert_eq!(jobs.logical_dates_of(handler), [100, 100, 100]);
}

#[test]
fn success_is_revoked_while_run_is_retried() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a", "b"], JoinPolicy::SameRun)), None);
    jobs.run("a", 100, OK);
    let first = jobs.run_of("a");
    jobs.retry(first, &["t"], false);
    jobs.run("b", 100, OK);
    assert!(jobs.logical_dates_of(child).is_empty());
    jobs.end(first, OK);
    assert_eq!(jobs.logical_dates_of(child), [100]);
}

#[test]
fn active_downstream_run_restarts_after_upstream_retry() {
    let mut jobs = Jobs::new();
    jobs.add("c", Some((&["a"], JoinPolicy::SameRun)), None);
    jobs.run("a", 100, OK);
    let first = jobs.run_of("a");
    let run = jobs.run_of("c");
    jobs.retry(first, &["t"], true);
    jobs.end(first, OK);
    assert!(jobs.cluster.state.run(run).outdated);

    // The run began with the old input, so it starts over instead of finishing.
    jobs.end(run, OK);
    assert_eq!(jobs.cluster.result_of(run), None);
    jobs.end(run, OK);
    assert_eq!(jobs.cluster.result_of(run), Some(OK));
    assert!(!jobs.cluster.state.run(run).outdated);
}

#[test]
fn downstream_retry_reruns_dependent_runs_transitively() {
    let mut jobs = Jobs::new();
    let child = jobs.add("c", Some((&["a"], JoinPolicy::SameRun)), None);
    let grandchild = jobs.add("d", Some((&["c"], JoinPolicy::SameRun)), None);

    jobs.run("a", 100, OK);
    let run_of = |jobs: &Jobs, job| jobs.cluster.state.index().runs_of(job).next().unwrap();
    let run = run_of(&jobs, child);
    jobs.end(run, OK);
    let last = run_of(&jobs, grandchild);
    jobs.end(last, OK);

    let state = &jobs.cluster.state;
    let parent = state.job_named(state.tenant_named("default").unwrap(), "a").unwrap();
    let first = run_of(&jobs, parent);
    let id = jobs.cluster.state.run(first).id;
    let from = vec!["t".to_owned()];
    jobs.cluster.execute(Command::RetryRun(RetryRun {
        run: id,
        from,
        current: false,
        downstream: true,
        repair: None,
    }));

    for run in [first, run, last] {
        assert_eq!(jobs.cluster.result_of(run), None);
        jobs.end(run, OK);
        assert!(!jobs.cluster.state.run(run).outdated);
    }
}

#[test]
fn failure_in_one_interval_does_not_block_the_next() {
    let mut jobs = Jobs::new();
    let hourly = jobs.add("hourly", None, Some(1000));
    let daily = jobs.cluster.execute(submit(
        JobSpec {
            schedule: every(Millis(2000), Overlap::Skip),
            ..spec("daily", Some((&["hourly"], JoinPolicy::Window)), None)
        },
        None,
    ));
    let Reply::Submitted { job: daily, .. } = daily else { panic!("{daily:?}") };
    jobs.cluster.fire_all();
    for _ in 0..4 {
        jobs.cluster.sleep(Millis(1000));
        jobs.cluster.fire_all();
    }
    let parts: Vec<RunHandle> = jobs.cluster.state.index().runs_of(hourly).collect();
    for (index, part) in parts.into_iter().enumerate() {
        jobs.end(part, if index == 0 { BAD } else { OK });
    }
    let states: Vec<bool> = jobs
        .cluster
        .state
        .index()
        .runs_of(daily)
        .map(|run| jobs.cluster.state.run(run).state == RunState::Active)
        .collect();

    // Each run of `daily` needs two of the four parts. The first waits for the failed part, and the second is
    // active.
    assert_eq!(states, [false, true]);
}

#[test]
fn ignores_successes_of_former_upstream_jobs() {
    let mut jobs = Jobs::new();
    jobs.add("x", None, None);
    let child = jobs.add("c", Some((&["a", "b", "x"], JoinPolicy::Latest)), None);
    jobs.run("a", 1, OK);
    jobs.run("b", 1, OK);
    jobs.add("c", Some((&["x"], JoinPolicy::Latest)), None);
    jobs.run("x", 1, OK);
    assert_eq!(jobs.logical_dates_of(child).len(), 1);
}

#[test]
fn idle_draft_does_not_keep_its_upstream_job() {
    let after = |name: &str, upstream: &str| spec(name, Some((&[upstream], JoinPolicy::SameRun)), None);
    let delete = || Command::DeleteJob { tenant: "default".into(), job: "a".into() };
    let mut jobs = Jobs::new();
    let run = jobs.cluster.run(after("tried", "a"));
    assert!(matches!(jobs.cluster.execute(delete()), Reply::Rejected(Rejection::JobHasDownstream(_))));

    jobs.end(run, EndReason::Succeeded);
    assert_eq!(jobs.cluster.execute(delete()), Reply::Done);

    // The draft still names `a`. It cannot be applied without that job, and a new `a` cannot follow it.
    for (name, upstream, expected) in [("tried", "a", "not found"), ("a", "tried", "cycle")] {
        let reply = jobs.cluster.execute(submit(after(name, upstream), None));
        let Reply::Rejected(Rejection::Invalid(message)) = reply else { panic!("{reply:?}") };
        assert!(message.contains(expected), "{message}");
    }
}
