//! Cascades through the lineage graph.
//!
//! `data_job("TENANT/JOB", DAYS, inputs)` produces one window of data per day. Rebuilding a window makes the
//! windows that were built from it stale.
//!
//! `Metered` applies commands with a budget of 128 state transitions per log entry, and defers the remaining
//! work (the cascade). `start(job, seconds)` starts a run for that logical date, and `finish` ends its first
//! task.
//!
//! `settle()` completes the cascade, and returns the number of entries that it took.

use berth_types::command::RepairRequest;
use berth_types::fixtures::timestamp;
use berth_types::model::BatchState;

use super::*;
use crate::testing::lake::{DAYS, Lake, data_job, with_data};

/// Returns a cluster with a daily job `a/raw`.
fn lake() -> (Metered, JobHandle) {
    let mut cluster = Lake::with([]).cluster;
    cluster.state.limits.transitions = TRANSITIONS;
    let mut metered =
        Metered { node: cluster.state.node_named("n").unwrap(), cluster, accesses_max: ACCESSES_MAX };
    let raw = metered.register(data_job("a/raw", DAYS, &[]));
    (metered, raw)
}

/// Marks windows as fresh without running their job.
fn accept(metered: &mut Metered, selection: &str) {
    metered.prepare(Command::Accept(Lake::windows(selection)));
}

/// A run builds the window that ends at its logical date, so this one is dated March 2.
fn rebuild_first_of_march(metered: &mut Metered, job: JobHandle) {
    let run = metered.start(job, timestamp("2026-03-02").0 / 1000);
    metered.finish(run, &EndReason::Succeeded);
}

/// Registers a daily job that reads another, and marks its window for the first of March as fresh.
fn add_reader(metered: &mut Metered, name: &str, input: &str) -> JobHandle {
    let job = metered.register(data_job(name, DAYS, &[(input, DAYS)]));
    accept(metered, &format!("{name} 2026-03-01"));
    job
}

#[test]
fn staleness_spreads_through_a_long_chain_of_datasets() {
    on_small_stack(|| {
        let (mut metered, raw) = lake();
        accept(&mut metered, "a/raw 2026-03-01");
        let mut input = "a/raw".to_owned();
        for at in 0..300 {
            let name = format!("a/j{at}");
            add_reader(&mut metered, &name, &input);
            input = name;
        }
        rebuild_first_of_march(&mut metered, raw);
        assert!(metered.settle() > 1);
        assert_eq!(metered.cluster.state.tables.stale().len(), 300);
    });
}

#[test]
fn many_readers_are_marked_and_unlinked_in_later_entries() {
    let (mut metered, raw) = lake();
    accept(&mut metered, "a/raw 2026-03-01");
    let readers: Vec<JobHandle> =
        (0..400).map(|at| add_reader(&mut metered, &format!("b/j{at}"), "a/raw")).collect();
    rebuild_first_of_march(&mut metered, raw);
    assert!(metered.settle() > 1);
    assert_eq!(metered.cluster.state.tables.stale().len(), 400);

    metered.execute(Command::DeleteJob { tenant: "a".into(), job: "raw".into() });
    metered.settle();
    let state = &metered.cluster.state;
    let producers = |job| state.current_revision(state.dataset_of(job).unwrap()).producers().count();
    assert_eq!(readers.into_iter().map(producers).sum::<usize>(), 0);
}

/// `a/report` rebuilds automatically, and reads `a/raw` both directly and through three jobs of `b`. It must
/// not start while that longer path still looks fresh, so all four windows stay stale.
#[test]
fn staleness_crosses_tenants_before_any_rebuild_starts() {
    let (mut metered, raw) = lake();
    accept(&mut metered, "a/raw 2026-03-01");
    for (name, input) in [("b/first", "a/raw"), ("b/second", "b/first"), ("b/third", "b/second")] {
        add_reader(&mut metered, name, input);
    }
    let report = data_job("a/report", DAYS, &[("a/raw", DAYS), ("b/third", DAYS)]);
    metered.register(with_data(report, |data| data.rebuilds = true));
    accept(&mut metered, "a/report 2026-03-01");
    rebuild_first_of_march(&mut metered, raw);
    metered.settle();
    assert_eq!((metered.active_runs(), metered.cluster.state.tables.stale().len()), (0, 4));
}

#[test]
fn job_with_a_large_repair_is_edited_in_a_bounded_entry() {
    let (mut metered, _) = lake();
    let request = RepairRequest { max_parallel: 50, ..Lake::request("a/raw 2018-01..2026-01") };
    let (Reply::BatchStarted { id }, _) = metered.prepare(Command::Repair(request)) else { panic!() };
    metered.settle();
    metered.execute(submit(with_data(data_job("a/raw", DAYS, &[]), |data| data.rebuilds = true), None));
    assert!(metered.cluster.state.tables.work_items().len() <= TRANSITIONS + 4);
    metered.settle();
    assert_eq!(metered.cluster.state.tables.batches().get(&id).unwrap().state, BatchState::Running);

    metered.prepare(Command::ControlBatch { id, action: BatchAction::Cancel });
    metered.settle();
    assert_eq!(metered.active_runs(), 0);
}

/// Linking 200 readers to the new job exceeds the limit of 100. If another tenant's readers counted, that
/// tenant could keep `a` from submitting its job.
#[test]
fn only_a_tenants_own_readers_can_make_a_change_too_expensive() {
    for (tenant, is_accepted) in [("a", false), ("b", true)] {
        let (mut metered, _) = lake();
        for at in 0..200 {
            metered.register(data_job(&format!("{tenant}/j{at}"), DAYS, &[("a/new", DAYS)]));
        }
        metered.cluster.state.limits.link_transitions = 100;
        let reply = metered.cluster.execute(submit(data_job("a/new", DAYS, &[]), None));
        assert_eq!(matches!(reply, Reply::Submitted { .. }), is_accepted, "{reply:?}");
        metered.settle();
        assert_eq!(metered.cluster.state.index.read_by().len(), if is_accepted { 200 } else { 0 });
    }
}
