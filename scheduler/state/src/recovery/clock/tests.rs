//! A clock that is far ahead for a while, and the reset afterwards.
//!
//! Cluster time, the time in the replicated state, goes back only through `ResetClock`. A long
//! `cluster.sleep` stands for the wrong clock's jump. `fire_all` runs or skips all scheduled times that are
//! due.

use std::collections::BTreeSet;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, Envelope, Origin, TokenSpec};
use berth_types::fixtures::{SimpleCalendar, test_job, test_task};
use berth_types::id::{EntryId, JobHandle, RequestId, TokenHash};
use berth_types::job_spec::{CatchUp, JobSpec, Missed, Overlap, Retry, Schedule, TaskSpec};
use berth_types::model::{JoinTerms, Role, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::apply::apply;
use crate::due;
use crate::store::Limits;
use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);
const HOUR: Millis = Millis(3_600_000);
const YEAR: Millis = Millis(365 * 24 * 3_600_000);

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.state.limits = Limits::PRODUCTION;
    cluster.advance();
    cluster
}

/// Corrects a clock that is ahead by `lead`, and resets cluster time.
fn reset(cluster: &mut Cluster, lead: Millis) {
    cluster.execute(Command::ResetClock(cluster.now - lead));
    cluster.now = cluster.now - lead;
    assert_eq!(cluster.state.time(), cluster.now);
}

fn every_minute(cluster: &mut Cluster, change: impl FnOnce(&mut Schedule)) -> JobHandle {
    let mut schedule = every(MINUTE, Overlap::AllowAll);
    change(schedule.as_mut().unwrap());
    let spec = JobSpec { schedule, ..test_job("s", vec![test_task("a", &[])]) };
    let Reply::Submitted { job, .. } = cluster.execute(submit(spec, None)) else { panic!("not submitted") };
    cluster.fire_all();
    job
}

/// Lets some minutes pass, and returns the logical date of each run that the schedule creates meanwhile.
fn fire_for(cluster: &mut Cluster, minutes: u64) -> Vec<Timestamp> {
    let first = cluster.state.tables().header.next.run;
    for _ in 0..minutes {
        cluster.sleep(MINUTE);
        cluster.fire_all();
    }
    let runs = cluster.state.tables().runs().iter().filter(|(handle, _)| handle.0 >= first);
    runs.map(|(_, run)| run.logical_date).collect()
}

/// The 1 + 29 minutes after the reset include all times that already fired under the wrong clock. There must
/// be 30 runs in total, with 30 different dates.
#[test]
fn every_scheduled_time_fires_once_across_a_reset() {
    for missed in [Missed::Skip, Missed::Latest, Missed::All] {
        let mut cluster = cluster();
        let catch_up = CatchUp { missed, max: (missed == Missed::All).then_some(5), window: None };
        every_minute(&mut cluster, |schedule| schedule.catch_up = catch_up);

        let lead = Millis(20 * MINUTE.0);
        cluster.sleep(lead);
        let early = fire_for(&mut cluster, 3);

        reset(&mut cluster, lead);
        let resumed = fire_for(&mut cluster, 1);
        assert_eq!(resumed.len(), 1, "{missed:?}: the schedule fires again at once");

        let all = [early, resumed, fire_for(&mut cluster, 29)].concat();
        assert_eq!((all.len(), BTreeSet::from_iter(&all).len()), (30, 30), "{missed:?}: {all:?}");
    }
}

#[test]
fn time_that_fired_early_does_not_fire_again_after_its_run_is_gone() {
    let mut cluster = cluster();
    cluster.state.limits.summaries_per_job = 0;
    let job = every_minute(&mut cluster, |_| {});

    cluster.sleep(Millis(10 * MINUTE.0));
    let early = fire_for(&mut cluster, 1);

    // End the run, and let enough time pass for it to be deleted.
    let run = cluster.state.index().runs_of(job).next_back().unwrap();
    let id = cluster.state.run(run).id;
    cluster.execute(Command::CancelRun { run: id, skip_finally: false });
    cluster.sleep(YEAR);
    cluster.state.limits.time_gap = Millis(u64::MAX);
    cluster.advance_all();
    assert!(!cluster.state.has_run(id));

    reset(&mut cluster, YEAR + Millis(10 * MINUTE.0));
    assert!(!fire_for(&mut cluster, 15).contains(early.last().unwrap()));
}

#[test]
fn reset_revives_a_schedule_whose_count_was_used_up_by_skips() {
    let mut cluster = cluster();
    every_minute(&mut cluster, |schedule| {
        (schedule.count, schedule.catch_up.missed) = (Some(3), Missed::Skip)
    });
    cluster.sleep(YEAR);
    assert_eq!(fire_for(&mut cluster, 1), []);
    reset(&mut cluster, YEAR + MINUTE);
    assert_eq!(fire_for(&mut cluster, 5).len(), 3);
}

/// At the reset, one minute has passed of a 2-minute backoff and a 3-minute timeout.
#[test]
fn backoff_and_timeout_keep_their_remaining_time() {
    let mut cluster = cluster();
    let node = cluster.node("n1");
    cluster.sleep(YEAR);

    let retry = Retry { max_attempts: 2, initial: Millis(2 * MINUTE.0), ..Retry::default() };
    let spec = test_job("j", vec![TaskSpec { retry, ..test_task("a", &[]) }]);
    let run = cluster.run(JobSpec { timeout: Some(Millis(3 * MINUTE.0)), ..spec });

    let task = cluster.task(run, 0, 0);
    let attempt = cluster.place(task, node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));

    cluster.sleep(MINUTE);
    reset(&mut cluster, YEAR);
    assert_eq!(cluster.state.task(task).state, TaskState::Backoff { until: cluster.now + MINUTE });

    cluster.sleep(MINUTE);
    cluster.advance_all();
    assert_eq!(cluster.state.task(task).state, TaskState::Ready);

    cluster.sleep(MINUTE);
    cluster.advance_all();
    assert_eq!(cluster.result_of(run), Some(EndReason::TimedOut));
}

#[test]
fn entry_in_flight_does_not_undo_a_reset() {
    let mut cluster = cluster();
    cluster.sleep(YEAR);
    let in_flight = Envelope {
        feature_level: 1,
        cluster_epoch: 1,
        term: 1,
        time: cluster.state.entry_time(cluster.now + Millis(5)),
        request: None,
        actor: "leader".into(),
        origin: Origin::Leader,
        command: Command::Advance,
        from: String::new(),
        audit_event: None,
    };
    reset(&mut cluster, YEAR);
    apply(&mut cluster.state, EntryId { term: 1, index: 99 }, in_flight);
    assert_eq!(cluster.state.time(), cluster.now + Millis(5));
}

#[test]
fn skip_in_flight_during_a_reset_loses_no_scheduled_time() {
    let mut cluster = cluster();
    every_minute(&mut cluster, |schedule| schedule.catch_up.missed = Missed::Latest);
    cluster.sleep(HOUR);
    let in_flight = due::fires(&cluster.state, &mut SimpleCalendar, cluster.now, usize::MAX);
    reset(&mut cluster, HOUR);
    cluster.execute(Command::Fire(in_flight));
    assert_eq!(fire_for(&mut cluster, 3).len(), 3);
}

/// A gap of more than a day may be a wrong clock, so nothing is deleted for a week. `retained` says whether
/// the run and the cached reply to its cancellation still exist. A reply is normally kept for a day.
#[test]
fn gap_holds_retention_for_a_week() {
    for is_reset in [true, false] {
        let mut cluster = cluster();
        let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
        let id = cluster.state.run(run).id;
        cluster.apply(Some(RequestId(77)), Command::CancelRun { run: id, skip_finally: false });
        let retained = |cluster: &Cluster| {
            (
                cluster.state.run_with_id(id).is_some(),
                cluster.state.tables().requests().get(&RequestId(77)).is_some(),
            )
        };
        cluster.sleep(YEAR);
        cluster.advance_all();
        assert_eq!(retained(&cluster), (true, true));
        if is_reset {
            reset(&mut cluster, YEAR);
        }

        // Let just over a week pass, in steps that are too short to count as new gaps.
        for _ in 0..8 {
            cluster.sleep(Millis(23 * HOUR.0));
            cluster.advance();
            cluster.advance_all();
        }
        assert_eq!(retained(&cluster), (is_reset, false), "a cancelled run is retained for 30 days");
    }
}

#[test]
fn tokens_last_their_lifetime_whatever_the_clock_showed() {
    let mut cluster = cluster();
    let create = |cluster: &mut Cluster, name: &str, number| {
        let hash = TokenHash(number);
        let tenant = String::new();
        let spec = TokenSpec {
            name: name.into(),
            role: Role::Viewer,
            tenant,
            hash,
            lifetime: Some(HOUR),
            parent: None,
            user: None,
            join: JoinTerms::default(),
        };
        assert_eq!(cluster.execute(Command::CreateToken(spec)), Reply::Done);
    };

    // Whether the tokens `before` and `ahead` have expired, if the wall clock is `lead` behind cluster time.
    let expired = |cluster: &Cluster, lead| -> Vec<bool> {
        let tokens = cluster.state.tables().tokens().iter();
        tokens
            .map(|(_, token)| cluster.state.is_token_expired(token, cluster.now, cluster.now - lead))
            .collect()
    };

    create(&mut cluster, "before", 1);
    cluster.sleep(YEAR);
    create(&mut cluster, "ahead", 2);
    assert_eq!(expired(&cluster, Millis(0)), [true, false], "the gap may be real");
    assert_eq!(expired(&cluster, YEAR), [false, false], "the wall clock was corrected");

    cluster.sleep(HOUR);
    assert_eq!(expired(&cluster, YEAR), [true, true]);

    reset(&mut cluster, YEAR);
    assert_eq!(expired(&cluster, Millis(0)), [true, true]);
}
