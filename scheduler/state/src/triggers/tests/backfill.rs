//! Tests for backfills.
//!
//! A backfill is a batch that runs a job for a list of past logical dates, in the given order. The dates here
//! are arbitrary small timestamps.
//!
//! - `backfill(cluster, dates, max_parallel)` starts one, and `active` lists the dates of the unfinished
//!   runs.
//! - `end_first` ends the unfinished run that was created first.
//! - `cluster.restore()` reloads the state as from a snapshot, which must not change its behavior.
//! - `fire_all` runs or skips the scheduled times that are due, as the leader does.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{BackfillRequest, BatchAction, Command};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{JobHandle, NodeHandle};
use berth_types::job_spec::{JobSpec, Overlap};
use berth_types::model::{BatchState, DateState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::recovery::tests::original::OriginalCluster;
use crate::testing::{Cluster, every, submit};

fn job() -> JobSpec {
    test_job("s", vec![test_task("a", &[])])
}

fn backfill(cluster: &mut Cluster, logical_dates: &[u64], max_parallel: u32) -> Reply {
    let logical_dates = logical_dates.iter().map(|&at| Timestamp(at)).collect();
    let tenant = "default".into();
    let job = "s".into();
    cluster.execute(Command::Backfill(BackfillRequest {
        tenant,
        job,
        logical_dates,
        max_parallel,
        no_downstream: false,
        rerun: false,
        params: [].into(),
    }))
}

fn active(cluster: &Cluster, job: JobHandle) -> Vec<u64> {
    cluster.state.index().active_runs_of(job).map(|run| cluster.state.run(run).logical_date.0).collect()
}

fn end_first(cluster: &mut Cluster, job: JobHandle, node: NodeHandle, reason: EndReason) {
    let run = cluster.state.index().active_runs_of(job).next().unwrap();
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, reason);
}

#[test]
fn backfill_runs_in_order_with_bounded_parallelism() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let Reply::Submitted { job, .. } = cluster.execute(submit(job(), None)) else { panic!() };

    let Reply::BatchStarted { id } = backfill(&mut cluster, &[30, 20, 10], 2) else { panic!() };
    assert_eq!(active(&cluster, job), [30, 20]);

    end_first(&mut cluster, job, node, EndReason::Succeeded);
    assert_eq!(active(&cluster, job), [20, 10]);

    cluster.restore();
    end_first(&mut cluster, job, node, EndReason::FailedExit(1));
    end_first(&mut cluster, job, node, EndReason::Succeeded);
    let finished = cluster.state.tables().batches().get(&id).unwrap();
    let counts =
        [DateState::Succeeded, DateState::Failed].map(|state| finished.backfill().unwrap().count(state));
    assert_eq!((counts, finished.state, finished.ended), ([2, 1], BatchState::Failed, Some(cluster.now)));

    assert_eq!(cluster.execute(Command::ControlBatch { id, action: BatchAction::Resume }), Reply::Done);
    assert_eq!(active(&cluster, job), [20], "only the failed date runs again");
    end_first(&mut cluster, job, node, EndReason::Succeeded);
    assert_eq!(cluster.state.tables().batches().get(&id).unwrap().state, BatchState::Succeeded);

    assert!(matches!(backfill(&mut cluster, &[], 1), Reply::Rejected(Rejection::Invalid(_))));
}

/// Each resumption starts a new round of runs for the failed dates. A run that is recovered from a round that
/// the backup lacks must not keep the date from running again.
#[test]
fn backfill_resumes_after_a_restore_that_lost_a_round() {
    let mut original = OriginalCluster::new();
    let Reply::Submitted { job, .. } = original.cluster.execute(submit(job(), None)) else { panic!() };
    let Reply::BatchStarted { id } = backfill(&mut original.cluster, &[10], 1) else { panic!() };
    let resume = || Command::ControlBatch { id, action: BatchAction::Resume };
    end_first(&mut original.cluster, job, NodeHandle(0), EndReason::FailedExit(1));

    // After the backup, the only task of the second round fails on node 0.
    original.save();
    original.cluster.execute(resume());
    let run = original.cluster.active()[0];
    original.finish(run, (0, 0), 0, EndReason::FailedExit(1));

    // Nodes 0 and 1 report their attempts to the restored cluster.
    let mut restored = original.restore(&[0, 1]).resumed();
    assert!(restored.state.has_run(original.cluster.state.run(run).id));
    assert!(active(&restored, job).is_empty());
    assert_eq!(restored.execute(resume()), Reply::Done);
    assert_eq!(active(&restored, job), [10]);
}

#[test]
fn cancelled_backfill_stops_starting_runs() {
    let mut cluster = Cluster::new();
    let Reply::Submitted { job, .. } = cluster.execute(submit(job(), None)) else { panic!() };
    let Reply::BatchStarted { id } = backfill(&mut cluster, &[1, 2, 3], 1) else { panic!() };
    let cancel = |id| Command::ControlBatch { id, action: BatchAction::Cancel };
    assert!(matches!(cluster.execute(cancel(9)), Reply::Rejected(Rejection::UnknownBatch(9))));
    assert_eq!(cluster.execute(cancel(id)), Reply::Done);
    assert!(active(&cluster, job).is_empty());
    assert!(cluster.state.tables().batches().get(&id).unwrap().ended.is_some());
}

#[test]
fn regular_runs_are_queued_ahead_of_backfill() {
    let mut cluster = Cluster::new();
    cluster.execute(submit(JobSpec { priority: 100, ..job() }, None));
    backfill(&mut cluster, &[1], 1);
    let live = cluster.run(JobSpec { priority: 0, ..test_job("live", vec![test_task("a", &[])]) });
    let first = cluster.state.index().queue().iter().next().unwrap().step;
    assert_eq!(first, cluster.step(live, 0));
}

#[test]
fn backfill_does_not_block_schedule_and_ends_on_job_stop() {
    let mut cluster = Cluster::new();
    let schedule = every(Millis(1000), Overlap::Skip);
    let Reply::Submitted { job, .. } = cluster.execute(submit(JobSpec { schedule, ..job() }, None)) else {
        panic!()
    };
    cluster.fire_all();
    backfill(&mut cluster, &[1, 2, 3], 1);
    cluster.sleep(Millis(1000));
    cluster.fire_all();
    assert_eq!(active(&cluster, job).len(), 2, "one backfill run and one scheduled run");
    cluster.execute(Command::StopJob { tenant: "default".into(), job: "s".into() });
    assert!(active(&cluster, job).is_empty());
}
