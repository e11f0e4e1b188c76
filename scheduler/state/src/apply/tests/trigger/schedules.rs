use berth_types::command::reply::Reply;
use berth_types::command::{Command, Fire, FireDecision};
use berth_types::fixtures::{PlainCalendar, a_job, a_task};
use berth_types::id::JobHandle;
use berth_types::job_spec::{JobSpec, Overlap, Pattern, Schedule, When};
use berth_types::model::{Outcome, OutcomeKind, Timer};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);

fn scheduled(cluster: &mut Cluster, overlap: Overlap) -> JobHandle {
    let spec = JobSpec { schedule: every(MINUTE, overlap), ..a_job("s", vec![a_task("a", &[])]) };
    let Reply::Submitted { job, run: None, .. } = cluster.ask(submit(spec, None)) else { panic!("no run") };
    cluster.fire_all();
    job
}

fn next_of(cluster: &Cluster, job: JobHandle) -> Timestamp {
    cluster.state.job(job).next_fire().unwrap()
}

/// Makes the fire for an instant that is due.
fn fire(cluster: &mut Cluster, job: JobHandle, nominal: Timestamp) -> Fire {
    cluster.now = cluster.now.max(nominal);
    let cursor = cluster.state.job(job).cursor.unwrap();
    Fire {
        job,
        generation: cursor.generation,
        expected: cursor.last,
        decisions: vec![FireDecision { nominal, skip: None, count: 1 }],
        next: Some(nominal + MINUTE),
    }
}

#[test]
fn an_instant_is_fired_once_however_often_it_is_proposed() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::AllowAll);
    let next = next_of(&cluster, job);
    assert_eq!(next, Timestamp(1_020_000), "the next whole minute");
    let fire = fire(&mut cluster, job, next);
    assert_eq!(cluster.ask(Command::Fire(vec![fire.clone()])), Reply::Fired { refused: vec![] });
    assert_eq!(cluster.ask(Command::Fire(vec![fire])), Reply::Fired { refused: vec![0] });
    assert_eq!(cluster.state.tables().runs.len(), 1);
    assert!(cluster.state.tables().timers.get(&(next + MINUTE, Timer::Fire(job))).is_some());
}

#[test]
fn a_fire_while_the_run_before_is_active_is_skipped_and_recorded() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::Skip);
    let first = next_of(&cluster, job);
    let now = fire(&mut cluster, job, first);
    cluster.ask(Command::Fire(vec![now]));
    let again = fire(&mut cluster, job, first + MINUTE);
    cluster.ask(Command::Fire(vec![again]));
    assert_eq!(cluster.state.tables().runs.len(), 1);
    let outcome = cluster.state.tables().outcomes.get(&(job, first + MINUTE)).unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Overlap));
    let run = cluster.state.index().runs_of(job).next().unwrap();
    let node = cluster.node("n1");
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    let third = fire(&mut cluster, job, first + MINUTE + MINUTE);
    cluster.ask(Command::Fire(vec![third]));
    assert_eq!(cluster.state.tables().runs.len(), 2);
}

#[test]
fn a_schedule_has_no_next_instant_until_the_leader_has_found_it() {
    let mut cluster = Cluster::new();
    let spec = JobSpec { schedule: every(MINUTE, Overlap::Skip), ..a_job("s", vec![a_task("a", &[])]) };
    let Reply::Submitted { job, .. } = cluster.ask(submit(spec, None)) else { panic!() };
    assert_eq!(cluster.state.job(job).next_fire(), None);
    let found = crate::due::fires(&cluster.state, &mut PlainCalendar, cluster.now, 10);
    assert_eq!((found.len(), found[0].decisions.len()), (1, 0));
    assert_eq!(cluster.ask(Command::Fire(found.clone())), Reply::Fired { refused: vec![] });
    assert_eq!(next_of(&cluster, job), Timestamp(1_020_000), "the next whole minute");
    // The same fire once more, but late: the schedule has gone on.
    let decided = fire(&mut cluster, job, Timestamp(1_020_000));
    cluster.ask(Command::Fire(vec![decided]));
    assert_eq!(cluster.ask(Command::Fire(found)), Reply::Fired { refused: vec![0] });
    assert_eq!(next_of(&cluster, job), Timestamp(1_080_000));
}

#[test]
fn a_changed_schedule_fires_nothing_of_the_past_and_every_instant_left_has_an_outcome() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::Skip);
    let next = next_of(&cluster, job);
    let old = fire(&mut cluster, job, next);
    cluster.pass(Millis::from_secs(600));
    let spec = JobSpec {
        schedule: every(Millis::from_secs(10), Overlap::Skip),
        ..a_job("s", vec![a_task("a", &[])])
    };
    cluster.ask(submit(spec, None));
    // This fire was under way when the schedule was changed.
    assert_eq!(cluster.ask(Command::Fire(vec![old.clone()])), Reply::Fired { refused: vec![] });
    assert_eq!(cluster.ask(Command::Fire(vec![old])), Reply::Fired { refused: vec![0] });
    cluster.fire_all();
    assert!(cluster.state.tables().runs.is_empty());
    let cursor = cluster.state.job(job).cursor.unwrap();
    assert_eq!(cursor.last, cluster.now);
    assert_eq!(cursor.next, Some(Timestamp(cluster.now.0 + 10_000)));
    assert_eq!(cluster.state.tables().timers.len(), 1);
    let dropped =
        |count| Some(Outcome { count, ..Outcome::new(OutcomeKind::Skipped(SkipReason::Superseded)) });
    let last = Timestamp(cluster.now.0 / 60_000 * 60_000);
    let outcome = |at| cluster.state.tables().outcomes.get(&(job, at)).copied();
    assert_eq!((outcome(next), outcome(last)), (dropped(1), dropped(10)));
}

#[test]
fn an_instant_that_passed_just_before_a_change_of_the_schedule_still_runs() {
    let mut cluster = Cluster::new();
    let spec = |max_parallel| {
        let schedule = every(MINUTE, Overlap::AllowAll).map(|every| Schedule { max_parallel, ..every });
        JobSpec { schedule, ..a_job("s", vec![a_task("a", &[])]) }
    };
    cluster.ask(submit(spec(1), None));
    for runs in 1..=2 {
        cluster.fire_all();
        cluster.pass(MINUTE);
        cluster.ask(submit(spec(1 + runs), None));
        cluster.fire_all();
        assert_eq!(cluster.state.tables().runs.len(), runs as usize);
    }
}

#[test]
fn the_count_of_a_schedule_goes_on_when_something_else_of_it_changes() {
    let mut cluster = Cluster::new();
    for max_parallel in 1..6 {
        let every = every(MINUTE, Overlap::AllowAll);
        let schedule = every.map(|every| Schedule { max_parallel, count: Some(3), ..every });
        cluster.ask(submit(JobSpec { schedule, ..a_job("s", vec![a_task("a", &[])]) }, None));
        cluster.fire_all();
        cluster.pass(MINUTE);
        cluster.fire_all();
    }
    assert_eq!(cluster.state.tables().runs.len(), 3);
}

#[test]
fn a_schedule_that_changes_while_nobody_decides_is_refused_at_some_point() {
    let mut cluster = Cluster::new();
    let change = |cluster: &mut Cluster, seconds: u64| {
        cluster.pass(Millis::from_secs(1));
        let schedule = every(Millis::from_secs(seconds), Overlap::Skip);
        cluster.ask(submit(JobSpec { schedule, ..a_job("s", vec![a_task("a", &[])]) }, None))
    };
    let refused = (1..100).find(|seconds| matches!(change(&mut cluster, *seconds), Reply::Refused(_)));
    assert_eq!(refused, Some(66));
    cluster.fire_all();
    assert!(matches!(change(&mut cluster, 66), Reply::Submitted { .. }));
}

#[test]
fn what_is_not_due_by_the_time_of_the_state_is_not_fired_yet() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::AllowAll);
    let next = next_of(&cluster, job);
    let before = cluster.now;
    let early = fire(&mut cluster, job, next);
    cluster.now = before;
    cluster.ask(Command::Fire(vec![early.clone()]));
    assert_eq!(cluster.state.tables().runs.len(), 0);
    assert_eq!(cluster.state.job(job).cursor.unwrap().next, Some(next), "it stays due");
    cluster.now = next;
    cluster.ask(Command::Fire(vec![early]));
    assert_eq!(cluster.state.tables().runs.len(), 1);
}

#[test]
fn a_single_instant_fires_once_and_nothing_follows() {
    let mut cluster = Cluster::new();
    let at = cluster.now + MINUTE;
    let schedule = Some(Schedule::new(When::new(Pattern::At(at)), Overlap::Skip));
    cluster.ask(submit(JobSpec { schedule, ..a_job("s", vec![a_task("a", &[])]) }, None));
    cluster.fire_all();
    let job = cluster.state.job_named(cluster.state.tenant_named("default").unwrap(), "s").unwrap();
    let once = Fire { next: None, ..fire(&mut cluster, job, at) };
    cluster.pass(MINUTE);
    cluster.ask(Command::Fire(vec![once]));
    assert_eq!(cluster.state.job(job).cursor.unwrap().next, None);
    assert!(cluster.state.tables().timers.iter().all(|((_, timer), ())| !matches!(timer, Timer::Fire(_))));
}

#[test]
fn a_stopped_job_does_not_fire() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::Skip);
    let next = next_of(&cluster, job);
    let stale = fire(&mut cluster, job, next);
    cluster.ask(Command::StopJob { tenant: "default".into(), job: "s".into() });
    cluster.ask(Command::Fire(vec![stale]));
    assert!(cluster.state.tables().runs.is_empty() && cluster.state.tables().timers.is_empty());
    let dropped = cluster.state.tables().outcomes.get(&(job, next)).unwrap();
    assert_eq!(dropped.kind, OutcomeKind::Skipped(SkipReason::Superseded));
}

#[test]
fn fires_that_do_not_fit_into_one_entry_stay_due_and_none_is_decided_twice() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.transitions = 5;
    let schedule = every(MINUTE, Overlap::AllowAll);
    let tasks = vec![a_task("a", &[]), a_task("b", &[])];
    cluster.ask(submit(JobSpec { schedule, ..a_job("s", tasks) }, None));
    cluster.pass(Millis(4 * 60_000));
    let mut entries = 0;
    loop {
        let fires = crate::due::fires(&cluster.state, &mut PlainCalendar, cluster.now, 100);
        if fires.is_empty() {
            break;
        }
        let before = cluster.state.tables().runs.len();
        cluster.ask(Command::Fire(fires));
        let made = cluster.state.tables().runs.len() - before;
        assert!((1..=2).contains(&made), "{made} runs of two steps in one entry");
        entries += 1;
    }
    assert_eq!(
        (entries, cluster.state.tables().runs.len(), cluster.state.tables().outcomes.len()),
        (2, 4, 4)
    );
}

#[test]
fn a_fire_makes_no_run_when_the_cluster_is_full_and_says_so() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.active_runs = 1;
    cluster.run(a_job("other", vec![a_task("a", &[])]));
    let job = scheduled(&mut cluster, Overlap::AllowAll);
    let nominal = next_of(&cluster, job);
    let now = fire(&mut cluster, job, nominal);
    cluster.ask(Command::Fire(vec![now]));
    assert_eq!(cluster.state.tables().runs.len(), 1);
    let outcome = cluster.state.tables().outcomes.get(&(job, nominal)).unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Full));
}
