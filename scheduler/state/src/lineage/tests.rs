//! Tests for data lineage: links between datasets, stale time windows and repairs.
//!
//! A job builds its dataset one window (an hour or a day) at a time. A window is stale if an input has
//! changed since it was built. A repair rebuilds some windows and everything downstream, three at a time
//! here.
//!
//! - `data_job("TENANT/JOB", size, inputs)` defines a job. `"a/raw 2026-03-01T05"` selects a window, and
//!   ranges include both ends.
//! - `fill` builds windows and everything downstream through a repair, and `start` starts one manual run.
//! - `run_all` lets runs succeed until none is left, and returns their windows in order.
//! - `apply(spec, stores)` submits a job. `stores` maps its connection names to the stores behind them.

mod random;
mod tables;

use berth_types::command::{BatchAction, Command, PauseRequest, RepairRequest, RetryRun};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Input, JobSpec, Output, Overlap, Uri};
use berth_types::model::{BatchState, RunState, RunWait, TenantScope};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use berth_types::time::window::Size;

use super::graph::{Graph, Vertex};
use super::plan::RepairPlan;
use super::{is_materialized, materializations, subject, window_name};
use crate::testing::lake::{DAYS, HOURS, Lake, data_job, uri, with_data};
use crate::testing::{Fixture, every};

/// A pipeline that cleans hourly data, aggregates it daily, and feeds a report in another tenant.
fn chain() -> [JobSpec; 4] {
    [
        data_job("a/raw", HOURS, &[]),
        data_job("a/clean", HOURS, &[("a/raw", HOURS)]),
        data_job("a/daily", DAYS, &[("a/clean", HOURS)]),
        data_job("b/report", DAYS, &[("a/daily", DAYS)]),
    ]
}

/// Returns a test data lake in which one day's data is fully materialized.
fn one_day() -> Lake {
    let mut lake = Lake::with(chain());
    lake.fill("a/raw 2026-03-01");
    lake
}

const BAD_HOUR: &str = "a/raw 2026-03-01T05";
/// The bad hour and the windows that are built from it, in dependency order.
const AFFECTED: [&str; 4] = [BAD_HOUR, "a/clean 2026-03-01T05", "a/daily 2026-03-01", "b/report 2026-03-01"];

#[test]
fn repair_rebuilds_only_downstream_windows_once_in_order() {
    let mut lake = one_day();
    lake.fill("a/raw 2026-03-02T00..2026-03-02T01");

    lake.cluster.sleep(Millis::from_secs(400 * 86_400));
    lake.cluster.advance_all();
    lake.cluster.restore();
    assert!(lake.cluster.state.tables.runs().is_empty(), "the run history has expired");

    let plan = RepairPlan::new(&lake.cluster.state, &Lake::request(BAD_HOUR), lake.cluster.now).unwrap();
    assert_eq!(
        Vec::from_iter(plan.windows.keys().map(|window| window_name(&lake.cluster.state, *window))),
        AFFECTED
    );

    let id = lake.repair(Lake::request(BAD_HOUR));
    assert_eq!(lake.run_all(), AFFECTED);
    assert_eq!((lake.state_of(id), lake.stale()), (BatchState::Succeeded, Vec::new()));
    assert_eq!(lake.notifications(), ["a/raw repair_ended"; 3], "two earlier repairs materialized the data");
}

#[test]
fn daily_window_starts_after_last_hour_across_dst() {
    // Columns: a day in Berlin, all of its UTC hours but the last, the last hour, and its length in hours.
    for (day, hours, last, count) in [
        ("2026-03-29", "2026-03-28T23..2026-03-29T20", "2026-03-29T21", 23),
        ("2026-10-25", "2026-10-24T22..2026-10-25T21", "2026-10-25T22", 25),
    ] {
        let daily = with_data(data_job("a/daily", DAYS, &[("a/raw", HOURS)]), |data| {
            data.timezone = "Europe/Berlin".into()
        });
        let mut lake = Lake::with([data_job("a/raw", HOURS, &[]), daily]);
        lake.repair(Lake::request(&format!("a/raw {hours}")));
        assert_eq!(lake.run_all().len(), count - 1);
        lake.start(&format!("a/raw {last}"));
        assert_eq!(lake.run_all(), [format!("a/raw {last}"), format!("a/daily {day}")]);
        assert_eq!(lake.contents[&lake.window(&format!("a/daily {day}"))].len(), count);
    }
}

#[test]
fn rerun_marks_downstream_stale_without_rebuilding() {
    let mut lake = one_day();
    let before = lake.notifications().len();
    lake.start(BAD_HOUR);
    assert_eq!(lake.run_all(), [BAD_HOUR]);
    assert_eq!(lake.stale(), AFFECTED[1..]);
    assert_eq!(lake.notifications()[before..], ["a/clean stale", "a/daily stale", "b/report stale"]);
    let reason = lake.cluster.state.stale_reason(lake.window(AFFECTED[1]));
    assert_eq!(reason.unwrap(), "its input a/raw 2026-03-01T05 has changed");

    let run = lake.start(AFFECTED[2]);
    assert_eq!(
        lake.cluster.state.run(run).state,
        RunState::Waiting(RunWait::Inputs),
        "no run reads stale data"
    );
    lake.repair(RepairRequest { only_stale: true, ..Lake::request("a/clean ") });
    assert_eq!(lake.run_all(), AFFECTED[1..], "the waiting run is reused by the repair");
}

#[test]
fn only_an_applied_job_follows_its_inputs() {
    let [raw, clean, ..] = chain();
    let clean = with_data(clean, |data| data.rebuilds = true);
    let mut lake = Lake::with([raw]);
    let tried = lake.cluster.run(clean.clone());
    let run = lake.cluster.state.run(tried).id;
    lake.cluster.execute(Command::CancelRun { run, skip_finally: false });

    // Neither a missing nor a stale window gets a run.
    lake.start(BAD_HOUR);
    assert_eq!(lake.run_all(), [BAD_HOUR]);
    lake.start(AFFECTED[1]);
    lake.run_all();
    lake.start(BAD_HOUR);
    assert_eq!(lake.run_all(), [BAD_HOUR]);

    lake.apply(clean, &[]).unwrap();
    assert_eq!(lake.run_all(), [AFFECTED[1]]);
    lake.start("a/raw 2026-03-01T06");
    assert_eq!(lake.run_all(), ["a/raw 2026-03-01T06", "a/clean 2026-03-01T06"]);
}

#[test]
fn on_stale_rebuild_rebuilds_automatically() {
    let mut lake = one_day();
    lake.apply(with_data(chain()[1].clone(), |data| data.rebuilds = true), &[]).unwrap();
    lake.start(BAD_HOUR);
    assert_eq!(lake.run_all(), AFFECTED[..2]);
    assert_eq!(lake.stale(), AFFECTED[2..]);
}

#[test]
fn repair_leaves_out_of_scope_windows_stale_and_waits() {
    let mut lake = Lake::with(chain().into_iter().chain([data_job("a/last", DAYS, &[("b/report", DAYS)])]));
    lake.fill("a/raw 2026-03-01");
    let before = lake.notifications().len();
    let id = lake.repair(RepairRequest {
        scope: TenantScope(lake.cluster.state.tenant_named("a")),
        ..Lake::request(BAD_HOUR)
    });
    assert_eq!(lake.run_all(), AFFECTED[..3]);
    assert_eq!(
        (lake.state_of(id), &lake.notifications()[before..]),
        (BatchState::Waiting, &["b/report stale".to_owned()][..])
    );
    lake.start(AFFECTED[3]);
    assert_eq!(lake.run_all(), [AFFECTED[3], "a/last 2026-03-01"]);
    assert_eq!(lake.state_of(id), BatchState::Succeeded);
}

/// The repair has 12 windows: five raw hours, five clean hours, the day and the report. Three finish during
/// the pause, one fails, and five more do not depend on it. The failed window and the rest stay stale.
#[test]
fn repair_limits_parallelism_and_can_pause_resume_and_cancel() {
    let mut lake = one_day();
    let id = lake.repair(Lake::request("a/raw 2026-03-01T00..2026-03-01T04"));
    let control =
        |lake: &mut Lake, control| lake.cluster.execute(Command::ControlBatch { id, action: control });

    control(&mut lake, BatchAction::Pause);
    assert_eq!((lake.run_all().len(), lake.state_of(id)), (3, BatchState::Paused));

    control(&mut lake, BatchAction::Resume);
    lake.end(lake.active()[0], EndReason::FailedExit(1));
    assert_eq!((lake.run_all().len(), lake.state_of(id)), (5, BatchState::Failed));

    control(&mut lake, BatchAction::Resume);
    assert_eq!(lake.active().len(), 1);

    control(&mut lake, BatchAction::Cancel);
    assert_eq!((lake.run_all().len(), lake.state_of(id), lake.stale().len()), (0, BatchState::Cancelled, 4));
    assert!(lake.notifications().contains(&"b/report stale".to_owned()));
}

#[test]
fn downstream_retry_repairs_dependent_windows() {
    let mut lake = one_day();
    let window = lake.window(BAD_HOUR);
    let run = materializations(&lake.cluster.state, window)[0].run;
    let retry = RetryRun {
        run,
        from: vec!["t".into()],
        current: false,
        downstream: true,
        repair: Some(TenantScope(None)),
    };
    lake.cluster.execute(Command::RetryRun(retry));
    assert_eq!(lake.run_all(), AFFECTED);
    assert!(lake.stale().is_empty());
}

#[test]
fn run_is_stale_if_input_changes_while_running() {
    let mut lake = one_day();
    let reader = lake.start(AFFECTED[1]);
    let writer = lake.start(BAD_HOUR);
    lake.end(writer, EndReason::Succeeded);
    lake.end(reader, EndReason::Succeeded);
    assert_eq!(lake.stale(), AFFECTED[1..]);
}

#[test]
fn lineage_records_run_and_data_version_read() {
    let mut lake = one_day();
    let raw = lake.window(BAD_HOUR);
    let clean = lake.window(AFFECTED[1]);
    let first = materializations(&lake.cluster.state, raw)[0];

    // Rebuilding the raw hour replaces the version that the clean hour has read.
    lake.start(BAD_HOUR);
    lake.run_all();

    let state = &lake.cluster.state;
    let graph = Graph::around(state, &[Vertex::latest(state, clean)]);
    let (input, _) = graph.vertices.iter().find(|(_, depth)| **depth == -1).unwrap();
    assert!(
        input.is_replaced(state)
            && input.record(state) == Some(&first)
            && first.data_version.to_string().starts_with('v')
    );
    assert_eq!(graph.vertices.len(), 4);

    let stages = [raw.dataset, clean.dataset];
    assert_eq!(subject::of_runs(state, &stages, &(first.run..=first.run)), [*input]);
    assert_eq!(
        subject::of_uri(state, &stages, "file:///a/raw/2026/03/01/05/x.json"),
        [Vertex::latest(state, raw)]
    );
}

#[test]
fn links_by_store_address_and_requires_consent_across_tenants() {
    let producer = |readers: &[&str]| {
        let readers = readers.iter().map(|name| (*name).to_owned()).collect();
        with_data(data_job("a/raw", HOURS, &[]), |data| {
            data.outputs = vec![Output { readers, ..Output::new(uri("az://lake/raw", HOURS)) }]
        })
    };
    let consumer = |from: &str| {
        with_data(data_job("b/use", HOURS, &[]), |data| {
            data.inputs = vec![Input { from: from.into(), ..Input::new(uri("az://theirs/raw", HOURS)) }]
        })
    };

    // Columns: the tenants that the producer lets read, the tenant that the consumer reads from, the
    // consumer's store, and whether the jobs are linked. Both must name each other, and use the same store.
    for (readers, from, store, is_linked) in [
        (&["b"][..], "a", "one", true),
        (&[], "a", "one", false),
        (&["b"], "", "one", false),
        (&["b"], "a", "other", false),
    ] {
        let mut lake = Lake::with([]);
        lake.apply(consumer(from), &[("theirs", store)]).unwrap();
        lake.apply(producer(readers), &[("lake", "one")]).unwrap();
        lake.start(BAD_HOUR);
        assert_eq!(lake.run_all().len(), 1 + usize::from(is_linked), "{readers:?} {from} {store}");
    }
}

#[test]
fn rejects_second_producer_and_cycle_without_side_effects() {
    let mut lake = Lake::with(chain());
    let second = |name, shared| {
        with_data(data_job(name, HOURS, &[]), |data| {
            data.outputs = vec![Output { shared, ..Output::new(uri("/a/raw", HOURS)) }]
        })
    };
    let before = lake.cluster.state.hash();
    assert!(
        lake.apply(second("a/twin", true), &[])
            .unwrap_err()
            .contains("job `raw` already writes `/a/raw/${window:%Y/%m/%d/%H}/`")
    );
    assert!(lake.apply(data_job("a/raw", HOURS, &[("a/daily", DAYS)]), &[]).unwrap_err().contains("cycle"));
    assert_eq!(lake.cluster.state.hash(), before);
    lake.apply(second("b/claim", false), &[]).unwrap();
    lake.apply(second("a/raw", true), &[]).unwrap();
    lake.apply(second("a/twin", true), &[]).unwrap();
}

#[test]
fn accepted_windows_are_fresh_and_trigger_nothing() {
    let mut lake = Lake::with(chain());
    lake.cluster.execute(Command::Accept(Lake::windows("a/clean 2026-03-01")));
    assert!(lake.run_all().is_empty());
    lake.start(AFFECTED[2]);
    assert_eq!(lake.run_all(), AFFECTED[2..]);
}

#[test]
fn failed_rerun_leaves_window_stale() {
    let mut lake = one_day();
    let run = lake.start(AFFECTED[1]);
    lake.end(run, EndReason::FailedExit(1));
    assert_eq!(lake.stale(), AFFECTED[1..]);
}

/// The job `a/clean` is either deleted or given another output. With `is_late`, that happens after the repair
/// has started. Either way, the repair must not rebuild `a/daily` from the old output.
#[test]
fn does_not_rebuild_from_deleted_or_moved_output() {
    for (is_deleted, is_late) in [(true, false), (true, true), (false, false)] {
        let mut lake = one_day();
        let early = is_late.then(|| lake.repair(Lake::request(BAD_HOUR)));
        if is_deleted {
            lake.cluster.execute(Command::DeleteJob { tenant: "a".into(), job: "clean".into() });
        } else {
            lake.apply(with_data(chain()[1].clone(), |data| data.outputs[0].uri = uri("/new", HOURS)), &[])
                .unwrap();
        }
        let id = early.unwrap_or_else(|| lake.repair(Lake::request(BAD_HOUR)));
        assert_eq!(lake.run_all(), AFFECTED[..2 - usize::from(is_deleted)]);
        assert!(lake.stale().ends_with(&[AFFECTED[2].to_owned(), AFFECTED[3].to_owned()]));
        lake.repair(RepairRequest { only_stale: true, ..Lake::request("a/daily ") });
        assert_eq!((lake.run_all().len(), lake.state_of(id)), (2, BatchState::Succeeded));
    }
}

#[test]
fn materializes_windows_queued_during_pause() {
    let mut lake = Lake::with(chain());
    let pause = |pause| Command::PauseJob { tenant: "a".into(), job: "clean".into(), pause };
    lake.cluster.execute(pause(Some(PauseRequest { note: String::new(), until: None })));
    lake.fill("a/raw 2026-03-01T04..2026-03-01T05");
    lake.cluster.execute(pause(None));
    assert_eq!(lake.run_all(), ["a/clean 2026-03-01T04", "a/clean 2026-03-01T05"]);
}

#[test]
fn repair_skips_newer_jobs_and_uses_latest_version() {
    let mut lake = one_day();
    lake.apply(data_job("b/new", HOURS, &[("a/raw", HOURS)]), &[]).unwrap();
    lake.repair(Lake::request(BAD_HOUR));
    lake.start(AFFECTED[1]);
    lake.apply(JobSpec { priority: 1, ..chain()[1].clone() }, &[]).unwrap();
    assert_eq!(lake.run_all(), AFFECTED);
    assert_eq!(materializations(&lake.cluster.state, lake.window(AFFECTED[1]))[1].job_version, 2);
}

/// A day with a lookback of 9 would read 14,400 minutes, above the limit of 3,000. Within a tenant, the
/// producer is rejected. Another tenant's reader cannot block it, and is left unlinked.
#[test]
fn limits_edges_per_window_in_either_apply_order() {
    let location = Uri(Template::literal("t://all"));
    let wide = |name| {
        with_data(data_job(name, DAYS, &[]), |data| {
            data.inputs = vec![Input { from: "a".into(), lookback: 9, ..Input::new(location.clone()) }]
        })
    };
    let minutes = with_data(data_job("a/minutes", DAYS, &[]), |data| {
        (data.size, data.outputs[0].uri) = (Size::Minute, location.clone())
    });
    assert!(Lake::with([wide("a/wide")]).apply(minutes.clone(), &[]).unwrap_err().contains("more than 3000"));
    let lake = Lake::with([wide("b/wide"), minutes]);
    assert_eq!(
        lake.cluster.state.current_revision(lake.window("b/wide 2026-03-01").dataset).producers().count(),
        0
    );
}

#[test]
fn fine_grained_reader_does_not_flood_work_queue_or_block_repair() {
    let minutes = "${window:%Y%m%d%H%M}";
    let mut lake =
        Lake::with([data_job("a/raw", DAYS, &[]), data_job("b/fine", minutes, &[("a/raw", DAYS)])]);
    lake.cluster.execute(Command::Accept(Lake::windows("a/raw 2024-01..2026-01")));
    assert!(lake.cluster.state.tables.work_items().is_empty());
    let request = Lake::request("a/raw 2024-01..2026-01");
    let plan = |scope| {
        RepairPlan::new(&lake.cluster.state, &RepairRequest { scope, ..request.clone() }, lake.cluster.now)
    };
    assert!(
        plan(TenantScope(None)).is_err()
            && !plan(TenantScope(lake.cluster.state.tenant_named("a"))).unwrap().is_complete
    );
}

#[test]
fn setting_connection_later_links_job() {
    let location = uri("az://lake/raw", HOURS);
    let mut lake =
        Lake::with([with_data(data_job("a/raw", HOURS, &[]), |data| data.outputs[0].uri = location.clone())]);
    lake.apply(
        with_data(data_job("a/use", HOURS, &[]), |data| data.inputs = vec![Input::new(location)]),
        &[("lake", "one")],
    )
    .unwrap();
    lake.start(BAD_HOUR);
    assert_eq!(lake.run_all().len(), 2);
}

#[test]
fn removed_link_does_not_affect_later_windows() {
    let mut lake = Lake::with([data_job("a/raw", HOURS, &[]), data_job("b/use", HOURS, &[("a/raw", HOURS)])]);
    lake.fill(BAD_HOUR);
    let unlinked =
        with_data(data_job("b/use", HOURS, &[("a/raw", HOURS)]), |data| data.inputs[0].from.clear());
    lake.apply(unlinked, &[]).unwrap();
    lake.fill("b/use 2026-03-01T06");
    lake.fill("a/raw 2026-03-01T06");
    assert!(lake.stale().is_empty());
    lake.start(BAD_HOUR);
    lake.run_all();
    assert_eq!(lake.stale(), ["b/use 2026-03-01T05"]);
}

#[test]
fn auto_rebuild_ignores_no_downstream_and_notifies_on_failure() {
    let mut lake = one_day();
    lake.apply(with_data(chain()[1].clone(), |data| data.rebuilds = true), &[]).unwrap();
    let run = lake.start(BAD_HOUR);
    Fixture(&mut lake.cluster.state.tables).runs().update(run, |run| run.no_downstream = true);
    assert_eq!(lake.run_all(), AFFECTED[..2]);
    let run = lake.start(AFFECTED[1]);
    lake.end(run, EndReason::FailedExit(1));
    assert!(lake.notifications().contains(&"a/clean stale".to_owned()));
}

/// `a/year` is about as large as any dataset of `b`, but `b` has four months in total and `a` has two.
#[test]
fn evicts_windows_of_largest_tenant_first() {
    let mut lake = Lake::with(["a/year", "b/one", "b/two", "b/three"].map(|name| data_job(name, HOURS, &[])));
    // A quarter of the state memory holds about 60 full pages.
    lake.cluster.state.tables.header.state_memory = Some(1 << 20);
    for windows in
        ["a/year 2026-01..2026-02", "b/one 2026-01", "b/two 2026-01", "b/three 2026-01", "b/one 2026-03"]
    {
        lake.cluster.execute(Command::Accept(Lake::windows(windows)));
        lake.cluster.advance_all();
    }
    assert!(is_materialized(&lake.cluster.state, lake.window("a/year 2026-01-01T00")));
    assert!(!is_materialized(&lake.cluster.state, lake.window("b/one 2026-01-01T00")));
}

#[test]
fn limits_writers_per_shared_output() {
    let mut lake = Lake::with([]);
    let output = Output { shared: true, ..Output::new(uri("/a/raw", HOURS)) };
    let writer = |number| {
        with_data(data_job(&format!("a/w{number}"), HOURS, &[]), |data| data.outputs = vec![output.clone()])
    };
    (0..32).for_each(|number| lake.apply(writer(number), &[]).unwrap());
    assert!(lake.apply(writer(32), &[]).unwrap_err().contains("32 jobs already write"));
}

/// Scheduled runs of version 1 queue up, and a change of priority creates version 2. The repaired window must
/// be built only once, by version 2.
#[test]
fn repair_supersedes_queued_runs_of_old_version() {
    const HOUR: Millis = Millis::from_secs(3600);
    let schedule = every(HOUR, Overlap::BufferAll);
    let raw = JobSpec { schedule, concurrency_limit: Some(1), ..data_job("a/raw", HOURS, &[]) };
    let mut lake = Lake::with([raw.clone()]);
    for _ in 0..4 {
        lake.cluster.fire_all();
        lake.cluster.sleep(HOUR);
    }
    lake.apply(JobSpec { priority: 1, ..raw }, &[]).unwrap();
    lake.repair(Lake::request("a/raw 2026-12-01T02"));
    lake.run_all();
    let records = materializations(&lake.cluster.state, lake.window("a/raw 2026-12-01T02"));
    assert_eq!(Vec::from_iter(records.iter().map(|records| records.job_version)), [2]);
}
