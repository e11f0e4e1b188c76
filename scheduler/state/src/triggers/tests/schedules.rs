//! Tests of the `Fire` command, with which the leader runs or skips the due times of a schedule.
//!
//! A job's cursor holds the last decided time and the next one. A `Fire` names the cursor that it expects, so
//! a duplicate is rejected. `rejected` lists positions within the command.
//!
//! - The clock begins at 1,000,000 ms, so the next whole minutes are 1,020,000 and 1,080,000.
//! - `fire_all` runs or skips the scheduled times that are due, as the leader does.
//! - `submit(spec, None)` applies a job. With `Some(key)`, it starts a run of the spec.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, Fire, FireDecision};
use berth_types::fixtures::{SimpleCalendar, test_job, test_task};
use berth_types::id::JobHandle;
use berth_types::job_spec::{CatchUp, JobSpec, Missed, Overlap, Pattern, Recurrence, Schedule};
use berth_types::model::{Outcome, OutcomeKind, Timer};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::due;
use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);

fn scheduled(cluster: &mut Cluster, overlap: Overlap) -> JobHandle {
    let spec = JobSpec { schedule: every(MINUTE, overlap), ..test_job("s", vec![test_task("a", &[])]) };
    let Reply::Submitted { job, run: None, .. } = cluster.execute(submit(spec, None)) else {
        panic!("no run")
    };
    cluster.fire_all();
    job
}

fn next_of(cluster: &Cluster, job: JobHandle) -> Timestamp {
    cluster.state.job(job).next_fire().unwrap()
}

/// Advances the clock to a scheduled time and builds the `Fire` command for that time.
fn fire(cluster: &mut Cluster, job: JobHandle, logical_date: Timestamp) -> Fire {
    cluster.now = cluster.now.max(logical_date);
    let cursor = cluster.state.job(job).cursor.unwrap();
    Fire {
        decisions: vec![FireDecision { logical_date, skip: None, count: 1, moved_to: None }],
        ..Fire::new(job, cursor.generation, cursor.last, Some(logical_date + MINUTE))
    }
}

#[test]
fn duplicate_fire_creates_one_run() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::AllowAll);
    let next = next_of(&cluster, job);
    assert_eq!(next, Timestamp(1_020_000), "the next whole minute");
    let fire = fire(&mut cluster, job, next);
    assert_eq!(cluster.execute(Command::Fire(vec![fire.clone()])), Reply::Fired { rejected: vec![] });
    assert_eq!(cluster.execute(Command::Fire(vec![fire])), Reply::Fired { rejected: vec![0] });
    assert_eq!(cluster.state.tables().runs().len(), 1);
    assert!(cluster.state.tables().timers().get(&(next + MINUTE, Timer::Fire(job))).is_some());
}

#[test]
fn overlapping_fire_is_skipped_and_recorded() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::Skip);
    let first = next_of(&cluster, job);
    let now = fire(&mut cluster, job, first);
    cluster.execute(Command::Fire(vec![now]));

    let again = fire(&mut cluster, job, first + MINUTE);
    cluster.execute(Command::Fire(vec![again]));
    assert_eq!(cluster.state.tables().runs().len(), 1);
    let outcome = cluster.state.tables().outcomes().get(&(job, first + MINUTE)).unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Overlap));

    // Once the first run has ended, the next fire no longer overlaps.
    let run = cluster.state.index().runs_of(job).next().unwrap();
    let node = cluster.node("n1");
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);

    let third = fire(&mut cluster, job, first + MINUTE + MINUTE);
    cluster.execute(Command::Fire(vec![third]));
    assert_eq!(cluster.state.tables().runs().len(), 2);
}

#[test]
fn leader_computes_first_scheduled_time() {
    let mut cluster = Cluster::new();
    let spec = JobSpec { schedule: every(MINUTE, Overlap::Skip), ..test_job("s", vec![test_task("a", &[])]) };
    let Reply::Submitted { job, .. } = cluster.execute(submit(spec, None)) else { panic!() };
    assert_eq!(cluster.state.job(job).next_fire(), None);
    let found = due::fires(&cluster.state, &mut SimpleCalendar, cluster.now, 10);
    assert_eq!((found.len(), found[0].decisions.len()), (1, 0));
    assert_eq!(cluster.execute(Command::Fire(found.clone())), Reply::Fired { rejected: vec![] });
    assert_eq!(next_of(&cluster, job), Timestamp(1_020_000), "the next whole minute");
    // Applying the same `Fire` again is rejected, because the schedule's cursor has advanced.
    let decided = fire(&mut cluster, job, Timestamp(1_020_000));
    cluster.execute(Command::Fire(vec![decided]));
    assert_eq!(cluster.execute(Command::Fire(found)), Reply::Fired { rejected: vec![0] });
    assert_eq!(next_of(&cluster, job), Timestamp(1_080_000));
}

#[test]
fn schedule_change_records_pending_times_as_superseded() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::Skip);
    let next = next_of(&cluster, job);
    let old = fire(&mut cluster, job, next);
    cluster.sleep(Millis::from_secs(600));
    let spec = JobSpec {
        schedule: every(Millis::from_secs(10), Overlap::Skip),
        ..test_job("s", vec![test_task("a", &[])])
    };
    cluster.execute(submit(spec, None));
    // This `Fire` command was in flight when the schedule changed.
    assert_eq!(cluster.execute(Command::Fire(vec![old.clone()])), Reply::Fired { rejected: vec![] });
    assert_eq!(cluster.execute(Command::Fire(vec![old])), Reply::Fired { rejected: vec![0] });
    cluster.fire_all();
    assert!(cluster.state.tables().runs().is_empty());
    let cursor = cluster.state.job(job).cursor.unwrap();
    assert_eq!(cursor.last, cluster.now);
    assert_eq!(cursor.next, Some(Timestamp(cluster.now.0 + 10_000)));
    assert_eq!(cluster.state.tables().timers().len(), 1);

    // The command in flight covered one time. The ten of the following 600 seconds share one outcome, at the
    // last of them.
    let dropped =
        |count| Some(Outcome { count, ..Outcome::new(OutcomeKind::Skipped(SkipReason::Superseded)) });
    let last = Timestamp(cluster.now.0 / 60_000 * 60_000);
    let outcome = |at| cluster.state.tables().outcomes().get(&(job, at)).cloned();
    assert_eq!((outcome(next), outcome(last)), (dropped(1), dropped(10)));
}

#[test]
fn time_due_just_before_schedule_change_still_runs() {
    let mut cluster = Cluster::new();

    // A different count makes a different schedule. Adding 10 keeps it from running out.
    let spec = |count: u32| {
        let schedule =
            every(MINUTE, Overlap::AllowAll).map(|every| Schedule { count: Some(10 + count), ..every });
        JobSpec { schedule, ..test_job("s", vec![test_task("a", &[])]) }
    };
    cluster.execute(submit(spec(1), None));
    for runs in 1..=2 {
        cluster.fire_all();
        cluster.sleep(MINUTE);
        cluster.execute(submit(spec(1 + runs), None));
        cluster.fire_all();
        assert_eq!(cluster.state.tables().runs().len(), runs as usize);
    }
}

#[test]
fn schedule_count_survives_unrelated_changes() {
    let mut cluster = Cluster::new();
    for max in 1..6 {
        let every = every(MINUTE, Overlap::AllowAll);
        let schedule = every.map(|every| Schedule {
            catch_up: CatchUp { max: Some(max), ..every.catch_up },
            count: Some(3),
            ..every
        });
        cluster.execute(submit(JobSpec { schedule, ..test_job("s", vec![test_task("a", &[])]) }, None));
        cluster.fire_all();
        cluster.sleep(MINUTE);
        cluster.fire_all();
    }
    assert_eq!(cluster.state.tables().runs().len(), 3);
}

#[test]
fn limits_schedule_changes_with_pending_fires() {
    let mut cluster = Cluster::new();
    let change = |cluster: &mut Cluster, seconds: u64| {
        cluster.sleep(Millis::from_secs(1));
        let schedule = every(Millis::from_secs(seconds), Overlap::Skip);
        cluster.execute(submit(JobSpec { schedule, ..test_job("s", vec![test_task("a", &[])]) }, None))
    };

    // A job retains 64 replaced schedules until the leader has dealt with them. The first submission creates
    // the job, the next 64 reach that limit, and number 66 is rejected.
    let rejected = (1..100).find(|seconds| matches!(change(&mut cluster, *seconds), Reply::Rejected(_)));
    assert_eq!(rejected, Some(66));
    cluster.fire_all();
    assert!(matches!(change(&mut cluster, 66), Reply::Submitted { .. }));
}

#[test]
fn does_not_fire_ahead_of_state_time() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::AllowAll);
    let next = next_of(&cluster, job);

    let before = cluster.now;
    let early = fire(&mut cluster, job, next);
    cluster.now = before;
    cluster.execute(Command::Fire(vec![early.clone()]));
    assert_eq!(cluster.state.tables().runs().len(), 0);
    assert_eq!(cluster.state.job(job).cursor.unwrap().next, Some(next), "it stays due");

    cluster.now = next;
    cluster.execute(Command::Fire(vec![early]));
    assert_eq!(cluster.state.tables().runs().len(), 1);
}

#[test]
fn one_time_schedule_fires_once() {
    let mut cluster = Cluster::new();
    let at = cluster.now + MINUTE;
    let schedule = Some(Schedule::new(Recurrence::new(Pattern::At(at)), Overlap::Skip));
    cluster.execute(submit(JobSpec { schedule, ..test_job("s", vec![test_task("a", &[])]) }, None));
    cluster.fire_all();

    let job = cluster.state.job_named(cluster.state.tenant_named("default").unwrap(), "s").unwrap();
    let once = Fire { next: None, ..fire(&mut cluster, job, at) };
    cluster.sleep(MINUTE);
    cluster.execute(Command::Fire(vec![once]));

    assert_eq!(cluster.state.job(job).cursor.unwrap().next, None);
    assert!(cluster.state.tables().timers().iter().all(|((_, timer), ())| !matches!(timer, Timer::Fire(_))));
}

#[test]
fn stopped_job_does_not_fire() {
    let mut cluster = Cluster::new();
    let job = scheduled(&mut cluster, Overlap::Skip);
    let next = next_of(&cluster, job);
    let stale = fire(&mut cluster, job, next);
    cluster.execute(Command::StopJob { tenant: "default".into(), job: "s".into() });
    cluster.execute(Command::Fire(vec![stale]));
    assert!(cluster.state.tables().runs().is_empty() && cluster.state.tables().timers().is_empty());
    let dropped = cluster.state.tables().outcomes().get(&(job, next)).unwrap();
    assert_eq!(dropped.kind, OutcomeKind::Skipped(SkipReason::Superseded));
}

/// Four times are due, and a budget of 5 transitions creates two runs per log entry. It takes 2 entries to
/// create the 4 runs and their 4 outcomes.
#[test]
fn fires_beyond_entry_budget_stay_due() {
    let mut cluster = Cluster::new();
    cluster.state.limits.transitions = 5;
    let catch_up = CatchUp { missed: Missed::All, ..CatchUp::default() };
    let schedule = every(MINUTE, Overlap::AllowAll).map(|every| Schedule { catch_up, ..every });
    let tasks = vec![test_task("a", &[]), test_task("b", &[])];
    cluster.execute(submit(JobSpec { schedule, ..test_job("s", tasks) }, None));
    cluster.sleep(Millis(4 * 60_000));

    let mut entries = 0;
    loop {
        let fires = due::fires(&cluster.state, &mut SimpleCalendar, cluster.now, 100);
        if fires.is_empty() {
            break;
        }
        let before = cluster.state.tables().runs().len();
        cluster.execute(Command::Fire(fires));
        let created = cluster.state.tables().runs().len() - before;
        assert!((1..=2).contains(&created), "{created} runs of two steps in one entry");
        entries += 1;
    }

    assert_eq!(
        (entries, cluster.state.tables().runs().len(), cluster.state.tables().outcomes().len()),
        (2, 4, 4)
    );
}

#[test]
fn fire_is_skipped_when_the_memory_share_is_used_up() {
    let mut cluster = Cluster::new();
    cluster.run(test_job("other", vec![test_task("a", &[])]));
    let job = scheduled(&mut cluster, Overlap::AllowAll);
    cluster.state.tables.header.state_memory = Some(cluster.state.state_memory_used());
    let logical_date = next_of(&cluster, job);
    let now = fire(&mut cluster, job, logical_date);
    cluster.execute(Command::Fire(vec![now]));

    // The only run is that of `other`.
    assert_eq!(cluster.state.tables().runs().len(), 1);
    let outcome = cluster.state.tables().outcomes().get(&(job, logical_date)).unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Full));
}
