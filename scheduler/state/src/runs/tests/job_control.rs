//! Tests for pausing and deleting jobs, and for manual runs.
//!
//! - `submit(spec, None)` applies a job. With `Some(key)`, it starts a run of the spec.
//! - `fire_all` runs or skips the scheduled times that are due, as the leader does.
//! - `cluster.run(spec)` runs a spec once without applying it, so its schedule stays inactive.
//! - Setting `priority: 7` is just a way to make a new version.

use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, PauseRequest, Submit};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::{JobSpec, Overlap, Param, ParamKind, Schedule};
use berth_types::model::JobSource;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);

/// A job that runs every minute, at most `count` times.
fn spec(count: Option<u32>) -> JobSpec {
    let schedule = every(MINUTE, Overlap::AllowAll).map(|schedule| Schedule { count, ..schedule });
    JobSpec { schedule, ..test_job("s", vec![test_task("a", &[])]) }
}

fn scheduled(cluster: &mut Cluster, count: Option<u32>) -> JobHandle {
    let Reply::Submitted { job, .. } = cluster.execute(submit(spec(count), None)) else { panic!() };
    cluster.fire_all();
    job
}

/// Lets `count` minutes pass, and returns the total number of runs so far.
fn minutes(cluster: &mut Cluster, count: u64) -> usize {
    for _ in 0..count {
        cluster.sleep(MINUTE);
        cluster.advance_all();
        cluster.fire_all();
    }
    cluster.state.tables().runs().len()
}

fn pause(cluster: &mut Cluster, until: Option<Timestamp>) -> Reply {
    let pause = Some(PauseRequest { note: "why".into(), until });
    cluster.execute(Command::PauseJob { tenant: "default".into(), job: "s".into(), pause })
}

fn resume(cluster: &mut Cluster) {
    cluster.execute(Command::PauseJob { tenant: "default".into(), job: "s".into(), pause: None });
    cluster.fire_all();
}

#[test]
fn paused_job_skips_fires_until_resumed() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, None);
    assert_eq!(minutes(&mut cluster, 2), 2);
    pause(&mut cluster, None);
    assert_eq!(minutes(&mut cluster, 5), 2);
    // A new version of the job stays paused.
    cluster.execute(submit(JobSpec { priority: 7, ..spec(None) }, None));
    assert_eq!(minutes(&mut cluster, 5), 2);
    assert!(cluster.state.job(job).pause.is_some());
    resume(&mut cluster);
    assert_eq!(minutes(&mut cluster, 2), 4);
}

/// Returns the command with which a directory applies a spec.
pub(crate) fn deploy(spec: JobSpec) -> Command {
    let Command::Submit(plain) = submit(spec, None) else { unreachable!() };
    let source = JobSource { repository: "jobs".into(), path: "job.yaml".into(), sets_tenant: true };
    Command::Submit(Submit { source: Some(Arc::new(source)), ..plain })
}

#[test]
fn running_a_spec_never_replaces_a_deployed_job() {
    let manual = || JobSpec { schedule: None, ..spec(None) };
    let edited = || JobSpec { priority: 7, ..manual() };

    // Columns: how the job was registered, and whether that protects it. A job that was only run is not
    // protected.
    for (register, is_deployed) in [
        (deploy(manual()), true),
        (submit(spec(None), None), true),
        (submit(manual(), None), true),
        (submit(spec(None), Some(RequestId(2))), false),
        (submit(manual(), Some(RequestId(2))), false),
    ] {
        let mut cluster = Cluster::new();
        cluster.execute(register);
        let tried = cluster.execute(submit(edited(), Some(RequestId(1))));
        assert_eq!(matches!(tried, Reply::Rejected(Rejection::InUse(_))), is_deployed, "{tried:?}");
        assert!(matches!(cluster.execute(submit(edited(), None)), Reply::Submitted { version: 2, .. }));
    }
}

#[test]
fn only_apply_begins_a_schedule() {
    let mut cluster = Cluster::new();
    let first = JobSpec { schedule: every(Millis(30_000), Overlap::AllowAll), ..spec(None) };
    let run = cluster.run(first);
    let job = cluster.state.run(run).job;
    cluster.run(spec(Some(2)));
    assert_eq!(cluster.state.job(job).version, 2);

    // There are only the two manual runs.
    assert_eq!(minutes(&mut cluster, 2), 2);

    // Resuming does not activate the schedule either.
    pause(&mut cluster, None);
    resume(&mut cluster);
    cluster.execute(Command::StopJob { tenant: "default".into(), job: "s".into() });
    resume(&mut cluster);
    assert_eq!(minutes(&mut cluster, 2), 2);
    assert!(cluster.state.has_inactive_triggers(job));

    let applied = cluster.execute(submit(spec(Some(2)), None));
    assert!(matches!(applied, Reply::Submitted { version: 2, changed: true, .. }), "{applied:?}");
    assert!(cluster.state.job(job).past_schedules.is_empty());
    assert_eq!(minutes(&mut cluster, 1), 3);

    // Running the file of an applied job leaves its schedule active.
    cluster.sleep(Millis(1));
    cluster.run(spec(Some(2)));

    // Three manual runs, and the two that the schedule's count allows.
    assert_eq!(minutes(&mut cluster, 3), 5);
}

#[test]
fn stopped_job_fires_again_only_on_request() {
    // Columns: the command after the stop, and whether it restarts the schedule. Only an explicit apply does.
    for (command, fires) in [
        (deploy(spec(None)), false),
        (deploy(JobSpec { priority: 7, ..spec(None) }), false),
        (submit(spec(None), Some(RequestId(1))), false),
        (submit(spec(None), None), true),
    ] {
        let mut cluster = Cluster::new();
        let job = scheduled(&mut cluster, None);
        cluster.execute(Command::StopJob { tenant: "default".into(), job: "s".into() });
        assert!(matches!(cluster.execute(command), Reply::Submitted { .. }));
        assert_eq!(cluster.state.job(job).enabled, fires);
        let before = minutes(&mut cluster, 0);
        let after = minutes(&mut cluster, 3);
        assert_eq!(after > before, fires);
        resume(&mut cluster);
        assert!(minutes(&mut cluster, 3) > after);
    }
}

#[test]
fn timed_pause_ends_automatically() {
    let mut cluster = Cluster::new();
    scheduled(&mut cluster, None);
    let until = cluster.now + Millis(5 * 60_000);
    pause(&mut cluster, Some(until));
    assert_eq!(minutes(&mut cluster, 10), 5);
    let past = cluster.now;
    assert!(matches!(pause(&mut cluster, Some(past)), Reply::Rejected(Rejection::Invalid(_))));
}

#[test]
fn pause_does_not_consume_schedule_count() {
    let mut cluster = Cluster::new();
    scheduled(&mut cluster, Some(3));
    assert_eq!(minutes(&mut cluster, 2), 2);
    pause(&mut cluster, None);
    assert_eq!(minutes(&mut cluster, 2), 2);
    resume(&mut cluster);
    assert_eq!(minutes(&mut cluster, 5), 3);
}

#[test]
fn deleted_job_frees_name_immediately_and_record_after_last_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let job = scheduled(&mut cluster, None);
    let run = cluster.run(spec(None));

    let delete = || Command::DeleteJob { tenant: "default".into(), job: "s".into() };
    assert!(matches!(cluster.execute(delete()), Reply::Rejected(Rejection::JobBusy { runs: 1, .. })));

    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.execute(delete()), Reply::Done);
    assert!(matches!(cluster.execute(delete()), Reply::Rejected(Rejection::UnknownJob { .. })));

    let key = Some(RequestId(99));
    let Reply::Submitted { job: new, .. } = cluster.execute(submit(spec(None), key)) else { panic!() };
    assert_ne!(new, job);
    assert!(cluster.state.tables().jobs().get(job).is_some());

    // The old record goes when its run has expired, which 100 days are enough for.
    cluster.restore();
    cluster.sleep(Millis::from_secs(100 * 86_400));
    cluster.advance_all();
    assert!(cluster.state.tables().jobs().get(job).is_none());
}

#[test]
fn manual_run_validates_params_and_sets_logical_date() {
    let mut cluster = Cluster::new();
    let day = Param { name: "day".into(), kind: ParamKind::Date, default: None, ..Param::default() };
    let spec = JobSpec { params: vec![day], ..test_job("s", vec![test_task("a", &[])]) };
    cluster.execute(submit(spec, None));
    let mut start = |params: &[(&str, &str)], key| {
        let params = params.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let tenant = "default".into();
        let job = "s".into();
        let start = Some(RequestId(key));
        let as_of = Some(Timestamp(5000));
        cluster.execute(Command::Submit(Submit { tenant, job, start, params, as_of, ..Submit::default() }))
    };

    // The parameter is missing, not a date, or misspelled. `key` is the idempotency key.
    for (params, key) in [(&[][..], 1), (&[("day", "today")], 2), (&[("dya", "2026-01-31")], 3)] {
        assert!(matches!(start(params, key), Reply::Rejected(Rejection::Invalid(_))), "{params:?}");
    }
    let Reply::Submitted { run: Some(id), .. } = start(&[("day", "2026-01-31")], 4) else { panic!() };
    let run = cluster.state.run(cluster.state.run_with_id(id).unwrap());
    assert_eq!(
        (run.logical_date, run.params.as_ref().unwrap()["day"].as_str()),
        (Timestamp(5000), "2026-01-31")
    );
}
