//! Tests of datasets without time windows, of unchanged versions, and of variables in URIs.

use std::collections::BTreeMap;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, Submit};
use berth_types::id::{RequestId, RunHandle};
use berth_types::job_spec::JobSpec;
use berth_types::model::{BatchState, RunState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use proptest::prelude::*;

use crate::lineage::is_fresh;
use crate::testing::lake::{DAYS, Lake, data_job};
use crate::testing::{parse_job, submit};

const OK: EndReason = EndReason::Succeeded;

/// Returns a job of the tenant `a` that replaces `table://NAME`.
fn table(name: &str, inputs: &[&str], more: &str) -> JobSpec {
    let inputs = if inputs.is_empty() { String::new() } else { format!("inputs: {inputs:?}") };
    let fields = format!(
        "tenant: a\nnotify: team\n{inputs}\noutputs: 'table://{name}'\n{more}\ntasks: [{{ name: t, fake: {{}} }}]"
    );
    parse_job(name, &fields)
}

fn start(lake: &mut Lake, job: &str) -> RunHandle {
    let start = Some(RequestId(lake.cluster.index.into()));
    let reply = lake.cluster.execute(Command::Submit(Submit {
        tenant: "a".into(),
        job: job.into(),
        start,
        ..Submit::default()
    }));
    let Reply::Submitted { run: Some(id), .. } = reply else { panic!("{reply:?}") };
    lake.cluster.state.run_with_id(id).unwrap()
}

/// Runs the remaining tasks of a run, each of which reports `version`.
fn finish(lake: &mut Lake, run: RunHandle, reason: &EndReason, version: &str) {
    let cluster = &mut lake.cluster;
    while cluster.state.run(run).state == RunState::Active {
        let position =
            (0..).find(|position| cluster.state.step(cluster.step(run, *position)).ready() > 0).unwrap();
        let attempt =
            cluster.place(cluster.task(run, position, 0), cluster.state.node_named("n").unwrap()).unwrap();
        cluster.end_with_output(attempt, reason.clone(), &format!("version={version}"));
    }
    cluster.sleep(Millis(10));
    cluster.advance_all();
}

fn replace(lake: &mut Lake, job: &str, version: &str) {
    let run = start(lake, job);
    finish(lake, run, &OK, version);
}

fn name_of(lake: &Lake, run: RunHandle) -> String {
    lake.cluster.state.job(lake.cluster.state.run(run).job).name.clone()
}

/// Finishes all runs with the same version, and returns the names of their jobs.
fn settle(lake: &mut Lake, version: &str) -> Vec<String> {
    let mut built = Vec::new();
    while let Some(&run) = lake.active().first() {
        built.push(name_of(lake, run));
        finish(lake, run, &OK, version);
    }
    built
}

fn chain() -> Lake {
    let mut lake =
        Lake::with([table("x", &[], ""), table("y", &["table://x"], ""), table("z", &["table://y"], "")]);
    replace(&mut lake, "x", "a version of more than sixteen bytes: 1");
    assert_eq!(settle(&mut lake, "1"), ["y", "z"]);
    lake
}

#[test]
fn only_a_new_version_rebuilds_the_readers() {
    let mut lake = chain();
    for _ in 0..20 {
        replace(&mut lake, "x", "a version of more than sixteen bytes: 1");
        assert_eq!(settle(&mut lake, "1"), [""; 0]);
    }

    replace(&mut lake, "x", "a version of more than sixteen bytes: 2");
    assert_eq!(lake.stale(), ["a/y", "a/z"]);
    assert_eq!(settle(&mut lake, "1"), ["y"], "`y` has not changed");
    assert_eq!(lake.stale(), [""; 0]);

    for expected in [["y", "z"], ["y", "z"]] {
        replace(&mut lake, "x", "");
        assert_eq!(settle(&mut lake, ""), expected, "without a version, each run counts as a change");
    }
}

#[test]
fn a_repair_ends_where_a_version_is_unchanged() {
    for (version, expected) in
        [("a version of more than sixteen bytes: 1", vec!["x"]), ("2", vec!["x", "y", "z"])]
    {
        let mut lake = chain();
        let repair = lake.repair(Lake::request("a/x "));
        assert_eq!(settle(&mut lake, version), expected);
        assert_eq!((lake.state_of(repair), lake.stale()), (BatchState::Succeeded, Vec::new()));
        assert_eq!(lake.cluster.state.is_spared(repair, lake.window("a/z ")), expected.len() == 1);
    }
}

#[test]
fn a_repair_rebuilds_a_job_that_was_edited_whatever_its_inputs_version() {
    let mut lake = chain();
    lake.cluster.execute(submit(table("y", &["table://x"], "timeout: 1h"), None));
    lake.repair(Lake::request("a/x "));
    assert_eq!(settle(&mut lake, "a version of more than sixteen bytes: 1")[..2], ["x", "y"]);
}

#[test]
fn a_reader_that_overlaps_a_rewrite_runs_again_whatever_the_version() {
    let mut lake = chain();
    let reader = start(&mut lake, "y");
    replace(&mut lake, "x", "a version of more than sixteen bytes: 1");
    finish(&mut lake, reader, &OK, "1");
    assert_eq!(settle(&mut lake, "1"), ["y"]);
}

#[test]
fn a_reader_of_what_a_failed_run_has_left_runs_again_whatever_the_version() {
    let mut lake = chain();
    let reader = start(&mut lake, "y");
    let failed = start(&mut lake, "x");
    finish(&mut lake, failed, &EndReason::FailedExit(1), "");
    finish(&mut lake, reader, &OK, "1");

    lake.repair(Lake::request("a/x "));
    assert_eq!(settle(&mut lake, "a version of more than sixteen bytes: 1")[..2], ["x", "y"]);
}

#[test]
fn one_task_has_no_version_for_the_output_of_another() {
    let tasks =
        "tasks: [{ name: a, fake: {}, outputs: 'table://a' }, { name: b, fake: {}, outputs: 'table://b' }]";
    let mut lake =
        Lake::with([parse_job("x", &format!("tenant: a\n{tasks}")), table("y", &["table://b"], "")]);
    for (of_b, rebuilds) in [("", 1), ("", 1), ("version=2", 1), ("version=2", 0)] {
        let run = start(&mut lake, "x");
        for (position, output) in [(0, "version=1"), (1, of_b)] {
            let node = lake.cluster.state.node_named("n").unwrap();
            let attempt = lake.cluster.place(lake.cluster.task(run, position, 0), node).unwrap();
            lake.cluster.end_with_output(attempt, OK, output);
        }
        assert_eq!(settle(&mut lake, "").len(), rebuilds, "{of_b}");
    }
}

#[test]
fn a_scheduled_table_that_is_behind_blocks_and_notifies_nobody() {
    let daily = "schedule: { cron: '0 2 * * *' }";
    let mut lake = Lake::with([
        table("x", &[], ""),
        table("y", &["table://x"], daily),
        table("z", &["table://y"], daily),
    ]);
    for job in ["x", "y", "z"] {
        replace(&mut lake, job, "1");
    }

    replace(&mut lake, "x", "2");
    assert_eq!((lake.stale(), lake.notifications()), (vec!["a/y".to_owned()], Vec::new()));
    let run = start(&mut lake, "z");
    assert_eq!(settle(&mut lake, "1"), ["z"], "{:?}", lake.cluster.state.run(run));

    let failed = start(&mut lake, "x");
    finish(&mut lake, failed, &EndReason::FailedExit(1), "");
    assert_eq!(lake.stale(), ["a/x", "a/y", "a/z"], "damaged data is not merely behind");
}

#[test]
fn a_table_follows_all_windows_of_its_input() {
    let days = format!("/a/raw/{DAYS}/");
    let mut lake = Lake::with([data_job("a/raw", DAYS, &[]), table("x", &[&days], "window: none")]);
    for (window, version, expected) in [("02", "1", 1), ("01", "1", 1), ("01", "1", 0), ("01", "2", 1)] {
        let run = lake.start(&format!("a/raw 2026-03-{window}"));
        finish(&mut lake, run, &OK, version);
        assert_eq!(settle(&mut lake, "").len(), expected, "{window} {version}");
    }

    let table = lake.window("a/x ");
    let read = &lake.cluster.state.current_revision(table.dataset).reads[0];
    assert_eq!(Vec::from_iter(lake.cluster.state.uris_read(table, read)), ["/a/raw/"]);
}

#[test]
fn past_windows_follow_a_table_only_in_a_repair() {
    let fields = format!(
        "tenant: a\ninputs: 'table://x'\noutputs: '/out/{DAYS}/'\ntasks: [{{ name: t, fake: {{}} }}]"
    );
    let mut lake = Lake::with([table("x", &[], ""), parse_job("daily", &fields)]);
    let waiting = lake.start("a/daily 2026-03-01");
    assert_eq!(lake.active(), []);
    replace(&mut lake, "x", "1");
    assert_eq!(lake.active(), [waiting]);
    settle(&mut lake, "");

    replace(&mut lake, "x", "2");
    lake.start("a/daily 2026-03-02");
    replace(&mut lake, "x", "2");
    assert_eq!((settle(&mut lake, ""), lake.stale()), (vec!["daily".to_owned()], Vec::new()));

    lake.repair(Lake::request("a/x all"));
    assert_eq!(lake.stale(), ["a/x", "a/daily 2026-03-02"]);
    assert_eq!(settle(&mut lake, "3"), ["x", "daily"]);
}

#[test]
fn a_variable_decides_what_a_job_reads() {
    let mut lake = Lake::with([
        table("x", &[], ""),
        table("other", &[], ""),
        table("y", &["table://${vars.source}"], ""),
    ]);
    for (source, producer) in [("x", "a/x "), ("other", "a/other ")] {
        let set = Command::SetVariable {
            tenant: "a".into(),
            name: "source".into(),
            value: source.into(),
            shared: false,
        };
        assert_eq!(lake.cluster.execute(set), Reply::Done);

        let producers =
            Vec::from_iter(lake.cluster.state.current_revision(lake.window("a/y ").dataset).producers());
        assert_eq!(producers, [lake.window(producer).dataset]);
    }

    for value in ["x\n/etc".to_owned(), "x".repeat(600)] {
        let set = Command::SetVariable { tenant: "a".into(), name: "source".into(), value, shared: false };
        let Reply::Rejected(rejection) = lake.cluster.execute(set) else { panic!("the value was accepted") };
        assert!(rejection.to_string().contains("single line of at most 512 bytes"), "{rejection}");
    }
}

#[test]
fn a_table_that_moves_is_stale_and_its_old_version_does_not_count() {
    let moving = |name: &str, inputs: &[&str]| {
        parse_job(
            name,
            &format!(
                "tenant: a\n{}\noutputs: 'table://${{vars.schema}}/{name}'\ntasks: [{{ name: t, fake: {{}} }}]",
                inputs
                    .iter()
                    .map(|input| format!("inputs: 'table://${{vars.schema}}/{input}'"))
                    .next()
                    .unwrap_or_default()
            ),
        )
    };
    let mut lake = Lake::with([moving("x", &[]), moving("y", &["x"])]);
    for schema in ["one", "two"] {
        let set = Command::SetVariable {
            tenant: "a".into(),
            name: "schema".into(),
            value: schema.into(),
            shared: false,
        };
        assert_eq!(lake.cluster.execute(set), Reply::Done);
        lake.cluster.advance_all();
        assert!(!["a/x ", "a/y "].iter().any(|name| is_fresh(&lake.cluster.state, lake.window(name))));
        assert_eq!(settle(&mut lake, "same"), [""; 0], "the input does not exist yet");

        replace(&mut lake, "x", "same");
        assert_eq!(settle(&mut lake, "same"), ["y"]);
        assert!(["a/x ", "a/y "].iter().all(|name| is_fresh(&lake.cluster.state, lake.window(name))));
    }
}

#[test]
fn a_run_with_parameters_changes_a_table() {
    let x = table("x", &[], "schedule: { every: 1d }\nparams: { full: { default: 'no' } }");
    let mut lake = Lake::with([x, table("y", &["table://x"], "")]);
    replace(&mut lake, "x", "1");
    assert_eq!(settle(&mut lake, "1"), ["y"]);

    let start = Some(RequestId(lake.cluster.index.into()));
    let params = [("full".to_owned(), "yes".to_owned())].into();
    lake.cluster.execute(Command::Submit(Submit {
        tenant: "a".into(),
        job: "x".into(),
        start,
        params,
        ..Submit::default()
    }));
    assert_eq!(settle(&mut lake, "2"), ["x", "y"]);
}

/// The inputs of each table of a diamond.
const DIAMOND: [(&str, &[&str]); 5] =
    [("p", &[]), ("q", &[]), ("r", &["p"]), ("s", &["p", "q"]), ("t", &["r", "s"])];

/// Computes a table's content from its inputs. It loses information, so that versions often stay the same.
fn derive(name: &str, contents: &BTreeMap<String, u8>) -> u8 {
    let (_, inputs) = DIAMOND.iter().find(|(own, _)| *own == name).unwrap();
    inputs.iter().map(|input| contents[*input]).sum::<u8>() / 2
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 8))]

    /// However runs overlap, fail and are repaired, each table ends up with what its inputs give.
    #[test]
    fn tables_converge_on_their_sources(actions in prop::collection::vec((0u8..8, 0usize..5, 0u8..4), 1..40)) {
        let mut lake = Lake::with(DIAMOND.map(|(name, inputs)| {
            let uris = Vec::from_iter(inputs.iter().map(|input| format!("table://{input}")));
            table(name, &Vec::from_iter(uris.iter().map(String::as_str)), "")
        }));
        let mut contents = BTreeMap::new();
        let mut read: BTreeMap<RunHandle, u8> = BTreeMap::new();

        // The last actions replace both sources, and let everything finish.
        let last = [(0, 0, 0), (0, 1, 0)].into_iter().chain(std::iter::repeat_n((4, 0, 3), 200));
        for (action, pick, value) in actions.into_iter().chain(last) {
            let active = lake.active();
            match action {
                0 | 1 => _ = start(&mut lake, DIAMOND[pick].0),
                2 => _ = lake.cluster.execute(Command::Repair(Lake::request(&format!("a/{} ", DIAMOND[pick].0)))),
                _ if active.is_empty() => continue,
                _ => {
                    let run = active[pick % active.len()];
                    let name = name_of(&lake, run);
                    let is_source = name == "p" || name == "q";
                    let content = if is_source { value } else { read[&run] };
                    if action == 3 && is_source {
                        // What a failed run leaves behind must reach no fresh table.
                        contents.insert(name, 100);
                        finish(&mut lake, run, &EndReason::FailedExit(1), "");
                    } else {
                        contents.insert(name, content);
                        finish(&mut lake, run, &OK, &content.to_string());
                    }
                }
            }
            for run in lake.active() {
                read.entry(run).or_insert_with(|| derive(&name_of(&lake, run), &contents));
            }
        }

        prop_assert_eq!(lake.stale(), Vec::<String>::new());
        for (name, _) in &DIAMOND[2..] {
            prop_assert_eq!(contents[*name], derive(name, &contents), "{}", name);
        }
    }
}
