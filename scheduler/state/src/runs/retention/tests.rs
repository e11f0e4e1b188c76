//! Tests of how long finished runs are kept.
//!
//! A run first keeps its details (steps, tasks and attempts). Compaction replaces them with a summary, which
//! is deleted later.
//!
//! - `test_task("b", &[0])` is a task that needs one core and follows the task at position 0 of its job.
//! - `cluster.task(run, position, index)` finds a task by its position in the job and its array index.
//! - `sleep` only moves the clock, and `advance_all` then handles the timers that are due.
//! - `limits.transitions` is the work budget of one log entry. A low value spreads work over several entries.

mod compact;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, RetentionUpdate};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{RequestId, RunHandle};
use berth_types::job_spec::{Count, JobSpec, Overlap, TaskSpec};
use berth_types::model::Retention;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::{DETAILS_RETENTION_MIN, SUMMARY_RETENTION};
use crate::store::REPLY_RETENTION;
use crate::testing::{Cluster, every, submit};

#[test]
fn finished_run_is_compacted_to_summary_then_deleted() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[0])]));
    let id = cluster.state.run(run).id;
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "k=v\n");
    let attempt = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(9));

    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance();
    let tables = cluster.state.tables();
    assert_eq!(
        (tables.runs().len(), tables.steps().len(), tables.tasks().len(), tables.attempts().len()),
        (0, 0, 0, 0)
    );
    assert!(tables.outputs().is_empty());
    let summary = tables.summaries().get(&id).unwrap();
    assert_eq!((summary.tasks, summary.succeeded, &summary.reason), (2, 1, &EndReason::FailedExit(9)));
    assert_eq!(cluster.execute(Command::CancelRun { run: id, skip_finally: false }), Reply::Done);

    cluster.sleep(SUMMARY_RETENTION);
    cluster.advance();
    assert!(cluster.state.tables().summaries().is_empty());
}

#[test]
fn job_retains_newest_summaries_up_to_limit() {
    let mut cluster = Cluster::new();
    let mut first = None;
    assert!(cluster.state.limits.summaries_per_job > 31 * 24, "a month of hourly runs must fit");
    let limit = 20;
    cluster.state.limits.summaries_per_job = limit;

    for _ in 0..limit + 5 {
        let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
        first.get_or_insert(cluster.state.run(run).id);
        cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
        cluster.sleep(Millis(1));
    }

    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance();
    assert_eq!(cluster.state.tables().summaries().len(), limit);
    assert!(cluster.state.tables().summaries().get(&first.unwrap()).is_none());
}

#[test]
fn cached_reply_expires_after_one_day() {
    let mut cluster = Cluster::new();
    let key = Some(RequestId(5));
    cluster.apply(key, submit(test_job("j", vec![test_task("a", &[])]), None));
    cluster.sleep(REPLY_RETENTION);
    cluster.advance();
    assert!(cluster.state.tables().requests().is_empty());
}

#[test]
fn summary_evicted_during_compaction_is_not_recreated() {
    let mut cluster = Cluster::new();

    // With this budget, deleting a run of 12 tasks takes many entries, so the two compactions overlap.
    cluster.state.limits.transitions = 2;
    cluster.state.limits.summaries_per_job = 1;
    let node = cluster.node("n1");

    let run_once = |cluster: &mut Cluster| {
        let array = TaskSpec { count: Count::Fixed(12), ..test_task("a", &[]) };
        let run = cluster.run(test_job("j", vec![array]));
        cluster.advance_all();
        for index in 0..12 {
            let attempt = cluster.place(cluster.task(run, 0, index), node).unwrap();
            cluster.end(attempt, EndReason::Succeeded);
        }
        cluster.sleep(Millis(1));
        run
    };

    let first = run_once(&mut cluster);
    let id = cluster.state.run(first).id;
    let second = run_once(&mut cluster);
    let newer = cluster.state.run(second).id;

    // Let the tasks be compacted.
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();

    // Advance one entry at a time, until the second run's summary has taken the only place.
    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance();
    assert!(cluster.state.tables().summaries().get(&id).is_some());
    while cluster.state.tables().summaries().get(&newer).is_none() {
        cluster.advance();
    }
    assert!(cluster.state.tables().summaries().get(&id).is_none(), "the newer summary evicted it");
    assert!(cluster.state.tables().runs().get(first).is_some(), "its records are still being deleted");

    // Finishing the first run's compaction must not bring its summary back.
    cluster.restore();
    cluster.advance_all();
    assert!(cluster.state.tables().runs().is_empty());
    let left: Vec<_> = cluster.state.tables().summaries().iter().map(|(id, _)| *id).collect();
    assert_eq!(left, [newer]);
}

/// An outcome records what became of one scheduled time, so each minute adds one.
#[test]
fn outcome_limit_evicts_oldest() {
    let mut cluster = Cluster::new();
    cluster.state.limits.outcomes_per_job = 2;
    let spec = JobSpec {
        schedule: every(Millis(60_000), Overlap::Skip),
        ..test_job("s", vec![test_task("a", &[])])
    };
    cluster.execute(submit(spec, None));
    for minutes in 1..6 {
        cluster.sleep(Millis(60_000));
        cluster.fire_all();
        assert_eq!(cluster.state.tables().outcomes().len(), minutes.min(2));
    }
}

/// Runs a single-task job once for each result, one second apart.
fn finish_runs(cluster: &mut Cluster, results: &[EndReason]) -> Vec<RunHandle> {
    let node = cluster.node("n1");
    let one = |reason: &EndReason| {
        let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end(attempt, reason.clone());
        cluster.sleep(Millis(1000));
        run
    };
    results.iter().map(one).collect()
}

fn with_details(cluster: &Cluster) -> Vec<RunHandle> {
    cluster.state.tables().runs().iter().map(|(run, _)| run).collect()
}

fn set_retention(cluster: &mut Cluster, change: RetentionUpdate) {
    assert_eq!(cluster.execute(Command::SetRetention(change)), Reply::Done);
}

#[test]
fn compacts_successful_runs_before_failed_ones() {
    let mut cluster = Cluster::new();
    let failed = EndReason::FailedExit(1);
    let succeeded = EndReason::Succeeded;
    let runs = finish_runs(&mut cluster, &[failed, succeeded.clone(), succeeded.clone(), succeeded]);
    let needed = cluster.state.finished_run_memory();
    // Allow enough space for two and a half runs.
    set_retention(
        &mut cluster,
        RetentionUpdate { bytes: Some(needed * 5 / 8), ..RetentionUpdate::default() },
    );
    cluster.advance_all();
    assert_eq!(with_details(&cluster), runs, "clients waiting for a run can still see its result");

    // Two of the four runs must go. The failed run stays although it is the oldest.
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();
    assert_eq!(with_details(&cluster), [runs[0], runs[3]]);
    assert_eq!(cluster.state.finished_run_memory(), needed / 2);
}

#[test]
fn retention_change_applies_to_existing_runs() {
    let mut cluster = Cluster::new();
    let failed = EndReason::FailedExit(1);
    let succeeded = EndReason::Succeeded;
    let runs = finish_runs(&mut cluster, &[failed.clone(), succeeded.clone(), failed, succeeded]);
    let hours = |hours: u64| Some(Millis::from_secs(hours * 3600));

    // A shorter retention of successes leaves only the two failed runs.
    set_retention(&mut cluster, RetentionUpdate { succeeded: hours(1), ..RetentionUpdate::default() });
    cluster.sleep(Millis::from_secs(3600));
    cluster.advance_all();
    assert_eq!(with_details(&cluster), [runs[0], runs[2]]);

    // A longer retention of failures keeps them beyond the default, and a shorter one removes them at once.
    set_retention(&mut cluster, RetentionUpdate { failed: hours(24 * 365), ..RetentionUpdate::default() });
    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    assert_eq!(with_details(&cluster), [runs[0], runs[2]]);
    set_retention(&mut cluster, RetentionUpdate { failed: hours(1), ..RetentionUpdate::default() });
    cluster.advance_all();
    assert!(with_details(&cluster).is_empty());
    assert_eq!(
        cluster.state.retention().succeeded,
        Millis::from_secs(3600),
        "unspecified settings are unchanged"
    );

    // One millisecond is below the minimum.
    let rejected = cluster.execute(Command::SetRetention(RetentionUpdate {
        failed: Some(Millis(1)),
        ..RetentionUpdate::default()
    }));
    assert!(matches!(rejected, Reply::Rejected(Rejection::Invalid(_))));
}
