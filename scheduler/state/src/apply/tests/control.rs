//! Paused and deleted jobs, and runs that somebody asks for.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, PauseRequest, Submit};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::{JobSpec, Overlap, Param, ParamKind, Schedule};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);

fn spec(count: Option<u32>) -> JobSpec {
    let schedule = every(MINUTE, Overlap::AllowAll).map(|schedule| Schedule { count, ..schedule });
    JobSpec { schedule, ..a_job("s", vec![a_task("a", &[])]) }
}

fn scheduled(cluster: &mut Cluster, count: Option<u32>) -> JobHandle {
    let Reply::Submitted { job, .. } = cluster.ask(submit(spec(count), None)) else { panic!() };
    cluster.fire_all();
    job
}

fn minutes(cluster: &mut Cluster, count: u64) -> usize {
    for _ in 0..count {
        cluster.pass(MINUTE);
        cluster.advance_all();
        cluster.fire_all();
    }
    cluster.state.tables().runs.len()
}

fn pause(cluster: &mut Cluster, until: Option<Timestamp>) -> Reply {
    let pause = Some(PauseRequest { note: "why".into(), until });
    cluster.ask(Command::PauseJob { tenant: "default".into(), job: "s".into(), pause })
}

fn resume(cluster: &mut Cluster) {
    cluster.ask(Command::PauseJob { tenant: "default".into(), job: "s".into(), pause: None });
    cluster.fire_all();
}

#[test]
fn a_paused_job_fires_nothing_and_goes_on_from_the_end_of_the_pause() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, None);
    assert_eq!(minutes(&mut cluster, 2), 2);
    pause(&mut cluster, None);
    assert_eq!(minutes(&mut cluster, 5), 2);
    // A new version of the job stays paused.
    cluster.ask(submit(JobSpec { priority: 7, ..spec(None) }, None));
    assert_eq!(minutes(&mut cluster, 5), 2);
    assert!(cluster.state.job(job).pause.is_some());
    resume(&mut cluster);
    assert_eq!(minutes(&mut cluster, 2), 4);
}

#[test]
fn a_pause_with_an_end_is_over_by_itself() {
    let mut cluster = Cluster::new();
    scheduled(&mut cluster, None);
    let until = cluster.now + Millis(5 * 60_000);
    pause(&mut cluster, Some(until));
    assert_eq!(minutes(&mut cluster, 10), 5);
    let past = cluster.now;
    assert!(matches!(pause(&mut cluster, Some(past)), Reply::Refused(Refusal::Invalid(_))));
}

#[test]
fn a_pause_uses_up_no_instant_of_a_schedule_with_a_count() {
    let mut cluster = Cluster::new();
    scheduled(&mut cluster, Some(3));
    assert_eq!(minutes(&mut cluster, 2), 2);
    pause(&mut cluster, None);
    assert_eq!(minutes(&mut cluster, 2), 2);
    resume(&mut cluster);
    assert_eq!(minutes(&mut cluster, 5), 3);
}

#[test]
fn a_deleted_job_leaves_its_name_at_once_and_its_record_with_its_last_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let job = scheduled(&mut cluster, None);
    let run = cluster.run(spec(None));
    let delete = || Command::DeleteJob { tenant: "default".into(), job: "s".into() };
    assert!(matches!(cluster.ask(delete()), Reply::Refused(Refusal::JobBusy { runs: 1, .. })));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.ask(delete()), Reply::Done);
    assert!(matches!(cluster.ask(delete()), Reply::Refused(Refusal::UnknownJob { .. })));
    let key = Some(RequestId(99));
    let Reply::Submitted { job: new, .. } = cluster.ask(submit(spec(None), key)) else { panic!() };
    assert_ne!(new, job);
    assert!(cluster.state.tables().jobs.get(job).is_some());
    cluster.restore();
    cluster.pass(Millis::from_secs(100 * 86_400));
    cluster.advance_all();
    assert!(cluster.state.tables().jobs.get(job).is_none());
}

#[test]
fn a_run_is_given_values_for_the_parameters_of_its_job_and_an_instant() {
    let mut cluster = Cluster::new();
    let day = Param { name: "day".into(), kind: ParamKind::Date, default: None, description: String::new() };
    let spec = JobSpec { params: vec![day], ..a_job("s", vec![a_task("a", &[])]) };
    cluster.ask(submit(spec, None));
    let mut start = |params: &[(&str, &str)], key| {
        let params = params.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let (tenant, job, start) = ("default".into(), "s".into(), Some(RequestId(key)));
        let as_of = Some(Timestamp(5000));
        cluster.ask(Command::Submit(Submit { tenant, job, start, params, as_of, ..Submit::default() }))
    };
    for (params, key) in [(&[][..], 1), (&[("day", "today")], 2), (&[("dya", "2026-01-31")], 3)] {
        assert!(matches!(start(params, key), Reply::Refused(Refusal::Invalid(_))), "{params:?}");
    }
    let Reply::Submitted { run: Some(id), .. } = start(&[("day", "2026-01-31")], 4) else { panic!() };
    let run = cluster.state.run(cluster.state.run_with_id(id).unwrap());
    assert_eq!((run.nominal, run.params.as_ref().unwrap()["day"].as_str()), (Timestamp(5000), "2026-01-31"));
}
