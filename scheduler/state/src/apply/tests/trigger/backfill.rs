//! Runs for instants that have passed.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{BackfillRequest, Command};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{JobHandle, NodeHandle};
use berth_types::job_spec::{JobSpec, Overlap};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

fn job() -> JobSpec {
    a_job("s", vec![a_task("a", &[])])
}

fn backfill(cluster: &mut Cluster, instants: &[u64], max_parallel: u32) -> Reply {
    let instants = instants.iter().map(|&at| Timestamp(at)).collect();
    let (tenant, job) = ("default".into(), "s".into());
    cluster.ask(Command::Backfill(BackfillRequest { tenant, job, instants, max_parallel, alone: false }))
}

fn active(cluster: &Cluster, job: JobHandle) -> Vec<u64> {
    cluster.state.index().active_runs_of(job).map(|run| cluster.state.run(run).nominal.0).collect()
}

fn end_first(cluster: &mut Cluster, job: JobHandle, node: NodeHandle, reason: EndReason) {
    let run = cluster.state.index().active_runs_of(job).next().unwrap();
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, reason);
}

#[test]
fn a_backfill_runs_its_instants_in_order_and_a_few_at_a_time() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let Reply::Submitted { job, .. } = cluster.ask(submit(job(), None)) else { panic!() };
    let Reply::Backfilling { id } = backfill(&mut cluster, &[30, 20, 10], 2) else { panic!() };
    assert_eq!(active(&cluster, job), [30, 20]);
    end_first(&mut cluster, job, node, EndReason::Succeeded);
    assert_eq!(active(&cluster, job), [20, 10]);
    cluster.restore();
    end_first(&mut cluster, job, node, EndReason::FailedExit(1));
    end_first(&mut cluster, job, node, EndReason::Succeeded);
    let over = cluster.state.tables().backfills.get(&id).unwrap();
    assert_eq!((over.succeeded, over.failed, over.ended), (2, 1, Some(cluster.now)));
    assert!(matches!(backfill(&mut cluster, &[], 1), Reply::Refused(Refusal::Invalid(_))));
}

#[test]
fn a_backfill_that_is_cancelled_starts_nothing_more_and_its_runs_end() {
    let mut cluster = Cluster::new();
    let Reply::Submitted { job, .. } = cluster.ask(submit(job(), None)) else { panic!() };
    let Reply::Backfilling { id } = backfill(&mut cluster, &[1, 2, 3], 1) else { panic!() };
    let cancel = |id| Command::CancelBackfill { tenant: "default".into(), job: "s".into(), id };
    assert!(matches!(cluster.ask(cancel(9)), Reply::Refused(Refusal::UnknownBackfill(9))));
    assert_eq!(cluster.ask(cancel(id)), Reply::Done);
    assert_eq!(active(&cluster, job), []);
    assert!(cluster.state.tables().backfills.get(&id).unwrap().ended.is_some());
}

#[test]
fn live_runs_go_before_those_of_a_backfill() {
    let mut cluster = Cluster::new();
    cluster.ask(submit(JobSpec { priority: 100, ..job() }, None));
    backfill(&mut cluster, &[1], 1);
    let live = cluster.run(JobSpec { priority: 0, ..a_job("live", vec![a_task("a", &[])]) });
    let first = cluster.state.index().queue.iter().next().unwrap().step;
    assert_eq!(first, cluster.step(live, 0));
}

#[test]
fn a_backfill_holds_up_no_live_run_and_ends_when_the_job_is_stopped() {
    let mut cluster = Cluster::new();
    let schedule = every(Millis(1000), Overlap::Skip);
    let Reply::Submitted { job, .. } = cluster.ask(submit(JobSpec { schedule, ..job() }, None)) else {
        panic!()
    };
    cluster.fire_all();
    backfill(&mut cluster, &[1, 2, 3], 1);
    cluster.pass(Millis(1000));
    cluster.fire_all();
    assert_eq!(active(&cluster, job).len(), 2, "one of the backfill and one of the schedule");
    cluster.ask(Command::StopJob { tenant: "default".into(), job: "s".into() });
    assert_eq!(active(&cluster, job), []);
}
