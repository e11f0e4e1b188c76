//! Links, stale windows and repairs.

mod random;

use berth_types::command::{Command, PauseRequest, RepairRequest, RetryRun, Steer};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Input, JobSpec, Output, Overlap, Uri};
use berth_types::model::{Reach, RepairState, RunState, RunWait};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use berth_types::time::window::Size;

use crate::lineage::{Graph, RepairPlan, Vertex, subject};
use crate::testing::every;
use crate::testing::lake::{DAYS, HOURS, Lake, changed, stage, uri};

/// Hours are cleaned, summed up for each day, and read by another tenant.
fn chain() -> [JobSpec; 4] {
    [
        stage("a/raw", HOURS, &[]),
        stage("a/clean", HOURS, &[("a/raw", HOURS)]),
        stage("a/daily", DAYS, &[("a/clean", HOURS)]),
        stage("b/report", DAYS, &[("a/daily", DAYS)]),
    ]
}

/// All of one day is made.
fn one_day() -> Lake {
    let mut lake = Lake::with(chain());
    lake.fill("a/raw 2026-03-01");
    lake
}

const BAD_HOUR: &str = "a/raw 2026-03-01T05";
const ON_BAD_HOUR: [&str; 4] =
    [BAD_HOUR, "a/clean 2026-03-01T05", "a/daily 2026-03-01", "b/report 2026-03-01"];

#[test]
fn a_repair_makes_what_stands_on_a_bad_window_in_order_each_once_and_nothing_else() {
    let mut lake = one_day();
    lake.fill("a/raw 2026-03-02T00..2026-03-02T01");
    lake.cluster.pass(Millis::from_secs(400 * 86_400));
    lake.cluster.advance_all();
    lake.cluster.restore();
    assert!(lake.cluster.state.tables.runs.is_empty(), "the history of the runs has gone");
    let plan = RepairPlan::new(&lake.cluster.state, &Lake::request(BAD_HOUR), lake.cluster.now).unwrap();
    assert_eq!(
        Vec::from_iter(plan.windows.keys().map(|window| lake.cluster.state.window_name(*window))),
        ON_BAD_HOUR
    );
    let id = lake.repair(Lake::request(BAD_HOUR));
    assert_eq!(lake.work(), ON_BAD_HOUR);
    assert_eq!((lake.state_of(id), lake.stale()), (RepairState::Succeeded, Vec::new()));
    assert_eq!(lake.told(), ["a/raw repair_ended"; 3], "two repairs have made the data");
}

#[test]
fn a_day_starts_with_its_last_hour_also_when_it_has_23_or_25() {
    for (day, hours, last, count) in [
        ("2026-03-29", "2026-03-28T23..2026-03-29T20", "2026-03-29T21", 23),
        ("2026-10-25", "2026-10-24T22..2026-10-25T21", "2026-10-25T22", 25),
    ] {
        let daily = changed(stage("a/daily", DAYS, &[("a/raw", HOURS)]), |data| {
            data.timezone = "Europe/Berlin".into()
        });
        let mut lake = Lake::with([stage("a/raw", HOURS, &[]), daily]);
        lake.repair(Lake::request(&format!("a/raw {hours}")));
        assert_eq!(lake.work().len(), count - 1);
        lake.start(&format!("a/raw {last}"));
        assert_eq!(lake.work(), [format!("a/raw {last}"), format!("a/daily {day}")]);
        assert_eq!(lake.contents[&lake.window(&format!("a/daily {day}"))].len(), count);
    }
}

#[test]
fn what_was_built_from_an_old_window_is_stale_and_nothing_more_happens() {
    let mut lake = one_day();
    let before = lake.told().len();
    lake.start(BAD_HOUR);
    assert_eq!(lake.work(), [BAD_HOUR]);
    assert_eq!(lake.stale(), ON_BAD_HOUR[1..]);
    assert_eq!(lake.told()[before..], ["a/clean stale", "a/daily stale", "b/report stale"]);
    let why = lake.cluster.state.why_stale(lake.window(ON_BAD_HOUR[1]));
    assert_eq!(why.unwrap(), "its input a/raw 2026-03-01T05 has changed");

    let run = lake.start(ON_BAD_HOUR[2]);
    assert_eq!(
        lake.cluster.state.run(run).state,
        RunState::Waiting(RunWait::Inputs),
        "no run reads stale data"
    );
    lake.repair(RepairRequest { only_stale: true, ..Lake::request("a/clean ") });
    assert_eq!(lake.work(), ON_BAD_HOUR[1..], "the run that waited counts for the repair");
}

#[test]
fn a_job_can_ask_to_be_rebuilt_by_itself() {
    let mut lake = one_day();
    lake.apply(changed(chain()[1].clone(), |data| data.rebuilds = true), &[]).unwrap();
    lake.start(BAD_HOUR);
    assert_eq!(lake.work(), ON_BAD_HOUR[..2]);
    assert_eq!(lake.stale(), ON_BAD_HOUR[2..]);
}

#[test]
fn a_repair_leaves_stale_what_it_may_not_run_and_what_stands_on_that_waits() {
    let mut lake = Lake::with(chain().into_iter().chain([stage("a/last", DAYS, &[("b/report", DAYS)])]));
    lake.fill("a/raw 2026-03-01");
    let before = lake.told().len();
    let id = lake.repair(RepairRequest {
        reach: Reach(lake.cluster.state.tenant_named("a")),
        ..Lake::request(BAD_HOUR)
    });
    assert_eq!(lake.work(), ON_BAD_HOUR[..3]);
    assert_eq!(
        (lake.state_of(id), &lake.told()[before..]),
        (RepairState::Waiting, &["b/report stale".to_owned()][..])
    );
    lake.start(ON_BAD_HOUR[3]);
    assert_eq!(lake.work(), [ON_BAD_HOUR[3], "a/last 2026-03-01"]);
    assert_eq!(lake.state_of(id), RepairState::Succeeded);
}

#[test]
fn a_repair_keeps_its_bound_and_can_be_paused_resumed_and_cancelled() {
    let mut lake = one_day();
    let id = lake.repair(Lake::request("a/raw 2026-03-01T00..2026-03-01T04"));
    let steer = |lake: &mut Lake, steer| lake.cluster.ask(Command::SteerRepair { id, steer });
    steer(&mut lake, Steer::Pause);
    assert_eq!((lake.work().len(), lake.state_of(id)), (3, RepairState::Paused));
    steer(&mut lake, Steer::Resume);
    lake.end(lake.active()[0], EndReason::FailedExit(1));
    assert_eq!((lake.work().len(), lake.state_of(id)), (5, RepairState::Failed));
    steer(&mut lake, Steer::Resume);
    assert_eq!(lake.active().len(), 1);
    steer(&mut lake, Steer::Cancel);
    assert_eq!((lake.work().len(), lake.state_of(id), lake.stale().len()), (0, RepairState::Cancelled, 4));
    assert!(lake.told().contains(&"b/report stale".to_owned()));
}

#[test]
fn a_retry_downstream_repairs_what_stands_on_its_run() {
    let mut lake = one_day();
    let window = lake.window(BAD_HOUR);
    let run = lake.cluster.state.times_made(window)[0].run;
    let retry =
        RetryRun { run, from: vec!["t".into()], current: false, downstream: true, repair: Some(Reach(None)) };
    lake.cluster.ask(Command::RetryRun(retry));
    assert_eq!(lake.work(), ON_BAD_HOUR);
    assert!(lake.stale().is_empty());
}

#[test]
fn a_run_whose_input_changes_under_it_is_stale_when_it_ends() {
    let mut lake = one_day();
    let reader = lake.start(ON_BAD_HOUR[1]);
    let writer = lake.start(BAD_HOUR);
    lake.end(writer, EndReason::Succeeded);
    lake.end(reader, EndReason::Succeeded);
    assert_eq!(lake.stale(), ON_BAD_HOUR[1..]);
}

#[test]
fn lineage_names_the_run_and_the_version_that_was_read() {
    let mut lake = one_day();
    let (raw, clean) = (lake.window(BAD_HOUR), lake.window(ON_BAD_HOUR[1]));
    let first = lake.cluster.state.times_made(raw)[0];
    lake.start(BAD_HOUR);
    lake.work();
    let state = &lake.cluster.state;
    let graph = Graph::around(state, &[Vertex::latest(state, clean)]);
    let (input, _) = graph.vertices.iter().find(|(_, depth)| **depth == -1).unwrap();
    assert!(
        input.is_replaced(state)
            && input.made(state) == Some(&first)
            && first.seal.to_string().starts_with('v')
    );
    assert_eq!(graph.vertices.len(), 4);
    let stages = [raw.stage, clean.stage];
    assert_eq!(subject::of_runs(state, &stages, &(first.run..=first.run)), [*input]);
    assert_eq!(
        subject::of_uri(state, &stages, "file:///a/raw/2026/03/01/05/x.json"),
        [Vertex::latest(state, raw)]
    );
}

#[test]
fn jobs_are_linked_by_the_address_of_the_store_and_over_tenants_only_if_both_say_so() {
    let producer = |readers: &[&str]| {
        let readers = readers.iter().map(|name| (*name).to_owned()).collect();
        changed(stage("a/raw", HOURS, &[]), |data| {
            data.outputs = vec![Output { readers, ..Output::new(uri("az://lake/raw", HOURS)) }]
        })
    };
    let consumer = |from: &str| {
        changed(stage("b/use", HOURS, &[]), |data| {
            data.inputs = vec![Input { from: from.into(), ..Input::new(uri("az://theirs/raw", HOURS)) }]
        })
    };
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
        assert_eq!(lake.work().len(), 1 + usize::from(is_linked), "{readers:?} {from} {store}");
    }
}

#[test]
fn a_second_producer_and_a_circle_are_refused_and_change_nothing() {
    let mut lake = Lake::with(chain());
    let second = |name, shared| {
        changed(stage(name, HOURS, &[]), |data| {
            data.outputs = vec![Output { shared, ..Output::new(uri("/a/raw", HOURS)) }]
        })
    };
    let before = lake.cluster.state.hash();
    assert!(
        lake.apply(second("a/twin", true), &[])
            .unwrap_err()
            .contains("job `raw` writes `/a/raw/{window:%Y/%m/%d/%H}/`")
    );
    assert!(lake.apply(stage("a/raw", HOURS, &[("a/daily", DAYS)]), &[]).unwrap_err().contains("circle"));
    assert_eq!(lake.cluster.state.hash(), before);
    lake.apply(second("b/claim", false), &[]).unwrap();
    lake.apply(second("a/raw", true), &[]).unwrap();
    lake.apply(second("a/twin", true), &[]).unwrap();
}

#[test]
fn accepted_windows_count_as_made_and_start_nothing() {
    let mut lake = Lake::with(chain());
    lake.cluster.ask(Command::Accept(Lake::windows("a/clean 2026-03-01")));
    assert!(lake.work().is_empty());
    lake.start(ON_BAD_HOUR[2]);
    assert_eq!(lake.work(), ON_BAD_HOUR[2..]);
}

#[test]
fn a_run_that_fails_on_a_window_that_was_made_leaves_it_stale() {
    let mut lake = one_day();
    let run = lake.start(ON_BAD_HOUR[1]);
    lake.end(run, EndReason::FailedExit(1));
    assert_eq!(lake.stale(), ON_BAD_HOUR[1..]);
}

#[test]
fn nothing_is_rebuilt_from_the_old_files_of_a_job_that_is_gone_or_writes_elsewhere() {
    for (is_deleted, is_late) in [(true, false), (true, true), (false, false)] {
        let mut lake = one_day();
        let early = is_late.then(|| lake.repair(Lake::request(BAD_HOUR)));
        if is_deleted {
            lake.cluster.ask(Command::DeleteJob { tenant: "a".into(), job: "clean".into() });
        } else {
            lake.apply(changed(chain()[1].clone(), |data| data.outputs[0].uri = uri("/new", HOURS)), &[])
                .unwrap();
        }
        let id = early.unwrap_or_else(|| lake.repair(Lake::request(BAD_HOUR)));
        assert_eq!(lake.work(), ON_BAD_HOUR[..2 - usize::from(is_deleted)]);
        assert!(lake.stale().ends_with(&[ON_BAD_HOUR[2].to_owned(), ON_BAD_HOUR[3].to_owned()]));
        lake.repair(RepairRequest { only_stale: true, ..Lake::request("a/daily ") });
        assert_eq!((lake.work().len(), lake.state_of(id)), (2, RepairState::Succeeded));
    }
}

#[test]
fn windows_whose_inputs_came_in_a_pause_are_made_after_it() {
    let mut lake = Lake::with(chain());
    let pause = |pause| Command::PauseJob { tenant: "a".into(), job: "clean".into(), pause };
    lake.cluster.ask(pause(Some(PauseRequest { note: String::new(), until: None })));
    lake.fill("a/raw 2026-03-01T04..2026-03-01T05");
    lake.cluster.ask(pause(None));
    assert_eq!(lake.work(), ["a/clean 2026-03-01T04", "a/clean 2026-03-01T05"]);
}

#[test]
fn a_repair_starts_no_job_that_came_after_the_data_and_runs_only_the_newest_version() {
    let mut lake = one_day();
    lake.apply(stage("b/new", HOURS, &[("a/raw", HOURS)]), &[]).unwrap();
    lake.repair(Lake::request(BAD_HOUR));
    lake.start(ON_BAD_HOUR[1]);
    lake.apply(JobSpec { priority: 1, ..chain()[1].clone() }, &[]).unwrap();
    assert_eq!(lake.work(), ON_BAD_HOUR);
    assert_eq!(lake.cluster.state.times_made(lake.window(ON_BAD_HOUR[1]))[1].job_version, 2);
}

#[test]
fn no_window_gets_too_many_edges_whichever_job_comes_first() {
    let place = Uri(Template::literal("t://all"));
    let wide = |name| {
        changed(stage(name, DAYS, &[]), |data| {
            data.inputs = vec![Input { from: "a".into(), back: 9, ..Input::new(place.clone()) }]
        })
    };
    let minutes = changed(stage("a/minutes", DAYS, &[]), |data| {
        (data.size, data.outputs[0].uri) = (Size::Minute, place.clone())
    });
    assert!(Lake::with([wide("a/wide")]).apply(minutes.clone(), &[]).unwrap_err().contains("more than 3000"));
    let lake = Lake::with([wide("b/wide"), minutes]);
    assert_eq!(
        lake.cluster.state.present_recipe(lake.window("b/wide 2026-03-01").stage).producers().count(),
        0
    );
}

#[test]
fn a_reader_with_many_windows_neither_fills_the_chores_nor_keeps_the_producer_from_a_repair() {
    let minutes = "${window:%Y%m%d%H%M}";
    let mut lake = Lake::with([stage("a/raw", DAYS, &[]), stage("b/fine", minutes, &[("a/raw", DAYS)])]);
    lake.cluster.ask(Command::Accept(Lake::windows("a/raw 2024-01..2026-01")));
    assert!(lake.cluster.state.tables.chores.is_empty());
    let request = Lake::request("a/raw 2024-01..2026-01");
    let plan = |reach| {
        RepairPlan::new(&lake.cluster.state, &RepairRequest { reach, ..request.clone() }, lake.cluster.now)
    };
    assert!(
        plan(Reach(None)).is_err() && !plan(Reach(lake.cluster.state.tenant_named("a"))).unwrap().is_whole
    );
}

#[test]
fn a_connection_that_is_set_after_its_job_links_it() {
    let place = uri("az://lake/raw", HOURS);
    let mut lake =
        Lake::with([changed(stage("a/raw", HOURS, &[]), |data| data.outputs[0].uri = place.clone())]);
    lake.apply(
        changed(stage("a/use", HOURS, &[]), |data| data.inputs = vec![Input::new(place)]),
        &[("lake", "one")],
    )
    .unwrap();
    lake.start(BAD_HOUR);
    assert_eq!(lake.work().len(), 2);
}

#[test]
fn a_link_that_was_given_up_marks_no_window_that_was_made_after_that() {
    let mut lake = Lake::with([stage("a/raw", HOURS, &[]), stage("b/use", HOURS, &[("a/raw", HOURS)])]);
    lake.fill(BAD_HOUR);
    let unlinked = changed(stage("b/use", HOURS, &[("a/raw", HOURS)]), |data| data.inputs[0].from.clear());
    lake.apply(unlinked, &[]).unwrap();
    lake.fill("b/use 2026-03-01T06");
    lake.fill("a/raw 2026-03-01T06");
    assert!(lake.stale().is_empty());
    lake.start(BAD_HOUR);
    lake.work();
    assert_eq!(lake.stale(), ["b/use 2026-03-01T05"]);
}

#[test]
fn a_job_that_rebuilds_by_itself_does_so_after_a_run_alone_and_tells_of_a_cancelled_run() {
    let mut lake = one_day();
    lake.apply(changed(chain()[1].clone(), |data| data.rebuilds = true), &[]).unwrap();
    let run = lake.start(BAD_HOUR);
    lake.cluster.state.tables.runs.update(run, |run| run.alone = true);
    assert_eq!(lake.work(), ON_BAD_HOUR[..2]);
    let run = lake.start(ON_BAD_HOUR[1]);
    lake.end(run, EndReason::FailedExit(1));
    assert!(lake.told().contains(&"a/clean stale".to_owned()));
}

#[test]
fn the_tenant_with_the_most_windows_forgets_first() {
    let mut lake = Lake::with(["a/year", "b/one", "b/two", "b/three"].map(|name| stage(name, HOURS, &[])));
    lake.cluster.state.ceilings.pages = 60;
    for windows in
        ["a/year 2026-01..2026-02", "b/one 2026-01", "b/two 2026-01", "b/three 2026-01", "b/one 2026-03"]
    {
        lake.cluster.ask(Command::Accept(Lake::windows(windows)));
        lake.cluster.advance_all();
    }
    assert!(lake.cluster.state.is_made(lake.window("a/year 2026-01-01T00")));
    assert!(!lake.cluster.state.is_made(lake.window("b/one 2026-01-01T00")));
}

#[test]
fn only_so_many_jobs_share_an_output() {
    let mut lake = Lake::with([]);
    let output = Output { shared: true, ..Output::new(uri("/a/raw", HOURS)) };
    let writer = |number| {
        changed(stage(&format!("a/w{number}"), HOURS, &[]), |data| data.outputs = vec![output.clone()])
    };
    (0..32).for_each(|number| lake.apply(writer(number), &[]).unwrap());
    assert!(lake.apply(writer(32), &[]).unwrap_err().contains("32 jobs write"));
}

#[test]
fn a_repair_replaces_runs_of_an_old_version_that_wait_for_their_turn() {
    const HOUR: Millis = Millis::from_secs(3600);
    let raw = JobSpec { schedule: every(HOUR, Overlap::BufferAll), ..stage("a/raw", HOURS, &[]) };
    let mut lake = Lake::with([raw.clone()]);
    for _ in 0..4 {
        lake.cluster.fire_all();
        lake.cluster.pass(HOUR);
    }
    lake.apply(JobSpec { priority: 1, ..raw }, &[]).unwrap();
    lake.repair(Lake::request("a/raw 2026-12-01T02"));
    lake.work();
    let made = lake.cluster.state.times_made(lake.window("a/raw 2026-12-01T02"));
    assert_eq!(Vec::from_iter(made.iter().map(|made| made.job_version)), [2]);
}
