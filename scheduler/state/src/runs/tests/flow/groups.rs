//! Tests of the entry and the result of a group, and of the limits on items.
//!
//! A group is a task with nested `tasks`, its members. They start only once the group's own dependencies and
//! condition, its entry, allow it. With `count` or `for_each`, the members run once per item.
//!
//! - `finish(position, index, reason, output)` runs one task to its end. `position` counts the tasks of the
//!   spec from 0, without groups, and `index` is the item of an array or group. `start` and `launch` only
//!   begin it.
//! - `OK`, `BAD` and `SKIP` are the exit codes 0, 64 and 99. In a spec, `FAKE` stands for an executor.
//! - `drain(failing)` runs the ready tasks in spec order, fails those listed, and returns all that ran.
//!   `load1` means item 1 of the task `load`.
//! - `retry(from)` reruns the failed tasks, or reruns from the named task.
//! - `retry_with(from, true)` retries with the job's latest version. `decide(task, index, approved)` answers
//!   an approval.
//! - `try_mark(task, succeeded)` sets a task's result by hand.

use berth_types::time::Millis;

use super::*;

#[test]
fn task_after_a_group_sees_the_result_of_all_members() {
    for (reason, ran, result) in [(OK, "publish0", OK), (BAD, "alert0", BAD)] {
        for items in ["", "count: 1,"] {
            let mut run = Scenario::parse(&format!(
                "tasks:
- {{ name: etl, {items} tasks: [{{ name: load, FAKE }},
    {{ name: alert, after: [load], trigger_rule: all_done, if: tasks.load.failed, FAKE }}] }}
- {{ name: publish, after: [etl], FAKE }}"
            ));
            run.finish(0, 0, reason.clone(), "");
            run.cluster.resolve_conditions();
            assert_eq!(run.drain(&[]), [ran], "{items}");
            assert_eq!(run.result().as_ref(), Some(&result));
        }
    }
}

#[test]
fn no_member_passes_a_closed_entry() {
    let mut run = Scenario::parse(
        "tasks:
- { name: scan, allow_failure: true, FAKE }
- { name: ok, after: [scan], approval: {} }
- name: release
  after: [ok]
  tasks:
  - { name: deploy, if: tasks.scan.succeeded, FAKE }
  - { name: inner, tasks: [{ name: announce, after: [scan], trigger_rule: all_done, FAKE }] }
  - { name: clean, after: [deploy], trigger_rule: all_done, FAKE }
- { name: fallback, after: [release], trigger_rule: one_failed, FAKE }",
    );
    assert_eq!(run.drain(&[]), ["scan0"]);

    // The rejection skips all three members whatever their own rules, and is no failure for `fallback`.
    run.decide("ok", None, false);
    run.cluster.resolve_conditions();
    assert_eq!(run.states()[2..], [Skipped; 4]);
}

#[test]
fn tolerated_group_stops_where_it_fails() {
    for items in ["", "for_each: [x],"] {
        let mut run = Scenario::parse(&format!(
            "tasks:
- {{ name: g, {items} allow_failure: true, tasks: [{{ name: verify, FAKE }}, {{ name: install, after: [verify], FAKE }}] }}
- {{ name: next, after: [g], FAKE }}
on_failure: [{{ name: alert, FAKE }}]"
        ));
        assert_eq!(run.drain(&["verify0"]), ["verify0", "next0"]);
        assert_eq!(run.result(), Some(OK));
        run.retry(None);
        assert_eq!(run.drain(&[]), ["verify0", "install0", "next0"]);
    }
}

#[test]
fn group_tolerates_neither_an_upstream_failure_nor_passing_a_rejection() {
    let mut run = Scenario::parse(
        "tasks:
- { name: up, FAKE }
- { name: g, allow_failure: true, tasks: [{ name: a, after: [up], FAKE }] }
- { name: h, allow_failure: true, tasks: [{ name: ok, approval: {} }, { name: b, FAKE }] }
- { name: after-g, after: [g], FAKE }
- { name: after-h, after: [h], FAKE }",
    );
    run.decide("h.ok", None, false);
    assert_eq!(run.drain(&["up0", "b0"]), ["up0", "b0"]);

    // These are `after-g` and `after-h`.
    assert_eq!(run.states()[4..], [Failed, Skipped]);
}

#[test]
fn no_task_after_a_group_passes_an_approval_that_was_not_given() {
    const BOTH: &str = "{ name: ok, approval: {} }, { name: lint, FAKE }";

    // Columns: the group's fields, its members, the rule of `deploy`, and the approval to reject. In the last
    // two cases, the approval is never reached or expires.
    for (fields, members, rule, rejected) in [
        ("allow_failure: true,", format!("{{ name: in, tasks: [{BOTH}] }}"), "all_success", Some("g.in.ok")),
        ("", BOTH.to_owned(), "all_failed", Some("g.ok")),
        (
            "allow_failure: true,",
            "{ name: lint, FAKE }, { name: ok, after: [lint], approval: {} }".into(),
            "all_success",
            None,
        ),
        (
            "",
            "{ name: build, FAKE }, { name: ok, timeout: 1s, approval: { on_timeout: skip } }".into(),
            "all_success",
            None,
        ),
    ] {
        for items in ["", "count: 1,"] {
            let spec = format!(
                "tasks: [{{ name: g, {fields} {items} tasks: [{members}] }}, {{ name: deploy, after: [g], trigger_rule: {rule}, FAKE }}]"
            );
            let mut run = Scenario::parse(&spec);
            run.cluster.start_control_tasks();
            rejected.into_iter().for_each(|name| run.decide(name, None, false));
            run.cluster.sleep(Millis(2_000));
            run.cluster.advance_all();

            // Only `lint` or `build` runs.
            assert_eq!(run.drain(&["lint0"]).len(), 1, "{spec}");
            assert_eq!(run.states().last(), Some(&Skipped), "{spec}");
        }
    }
}

#[test]
fn fail_fast_keeps_the_place_of_an_item_that_will_be_retried() {
    let mut run = Scenario::parse(
        "tasks: [{ name: d, count: 3, max_parallel: 1, fail_fast: true, retry: { max_attempts: 2 }, FAKE }]",
    );
    run.finish(0, 0, BAD, "");

    // Item 0 keeps the only place during its backoff. Its second failure then stops the other items.
    assert_eq!(run.cluster.state.placeable(run.step(0)), 0);
    run.cluster.sleep(Millis(600_000));
    run.cluster.advance_all();
    assert_eq!(run.drain(&["d0"]), ["d0"]);
    assert_rejected(run.try_mark("d", true), "never started");
}

#[test]
fn run_reports_the_failure_that_stopped_the_other_items() {
    let mut run = Scenario::parse(
        "tasks: [{ name: g, count: 2, max_parallel: 1, fail_fast: true, tasks: [{ name: a, FAKE }, { name: b, after: [a], FAKE }] }]",
    );
    assert_eq!(run.drain(&["b0"]), ["a0", "b0"]);
    assert_eq!(run.result(), Some(BAD));
}

#[test]
fn skipped_item_does_not_skip_the_task_after_its_group() {
    let mut run = Scenario::parse(
        "tasks: [{ name: g, count: 2, if: task.index == 1, tasks: [{ name: a, FAKE }] }, { name: z, after: [g], FAKE }]",
    );
    run.cluster.resolve_conditions();
    assert_eq!(run.drain(&[]), ["a1", "z0"]);
}

#[test]
fn member_reads_the_nearest_task_with_a_name() {
    let mut run = Scenario::parse(
        "tasks:
- { name: a, FAKE }
- { name: g, after: [a], tasks: [{ name: a, FAKE }, { name: b, after: [a], env: { K: '${tasks.a.outputs.k}' }, FAKE }] }
- { name: z, after: [g], if: tasks.g.a.outputs.k == 'inner' && tasks.g.succeeded, env: { K: '${tasks.a.outputs.k}' }, FAKE }",
    );
    run.finish(0, 0, OK, "k=outer");
    run.finish(1, 0, OK, "k=inner");
    assert!(run.launch(2, 0).env.contains(&("K".into(), "inner".into())));
    run.cluster.end(run.cluster.state.task(run.step(2).task(0)).latest, OK);
    run.cluster.resolve_conditions();
    assert!(run.launch(3, 0).env.contains(&("K".into(), "outer".into())));
}

/// Repeats [`Scenario::drain`] until no task is ready.
fn drain_eagerly(run: &mut Scenario, failing: &[&str]) -> Vec<String> {
    let rounds = std::iter::repeat_with(|| run.drain(failing)).take_while(|ran| !ran.is_empty());
    rounds.flatten().collect()
}

const ROLLING: &str = "tasks:
- { name: roll, for_each: [a, b, c], max_parallel: 1, tasks: [{ name: drain, FAKE }, { name: up, after: [drain], FAKE }] }";

#[test]
fn limit_of_a_group_counts_items_until_their_last_task_has_finished() {
    let mut run = Scenario::parse(ROLLING);
    assert_eq!(drain_eagerly(&mut run, &["drain0", "drain2"]), ["drain0", "drain1", "up1", "drain2"]);
    run.retry(None);
    assert_eq!(drain_eagerly(&mut run, &[]), ["drain0", "up0", "drain2", "up2"]);
    run.retry(Some("roll[1]"));
    assert_eq!(drain_eagerly(&mut run, &[]), ["drain1", "up1"]);
}

#[test]
fn item_is_not_retried_beyond_the_limit_of_its_group() {
    let mut run = Scenario::parse(ROLLING);
    run.finish(0, 0, BAD, "");

    // Item 1 has taken the only place.
    assert_rejected(run.try_retry(None), "could exceed its `max_parallel`");
}

#[test]
fn fail_fast_stops_the_items_that_have_not_started() {
    for work in ["FAKE", "tasks: [{ name: wave, FAKE }]"] {
        for is_marked in [false, true] {
            let mut run = Scenario::parse(&format!(
                "tasks:
- {{ name: wave, count: 4, max_parallel: 1, fail_fast: true, allow_failure: 1, {work} }}
- {{ name: done, after: [wave], FAKE }}"
            ));

            // One failure is allowed, so the second stops the remaining two items.
            assert_eq!(drain_eagerly(&mut run, &["wave0", "wave1"]), ["wave0", "wave1"], "{work}");
            assert_eq!((run.result(), run.step(0).not_run), (Some(BAD), 2));
            if is_marked {
                let task = if work == "FAKE" { "wave[1]" } else { "wave.wave[1]" };
                assert_eq!(run.try_mark(task, true), Reply::Done);
            } else {
                run.retry(None);
            }

            // A retry repeats both failed items. A mark leaves one tolerated failure, and repeats neither.
            let expected = ["wave0", "wave1", "wave2", "wave3", "done0"];
            assert_eq!(drain_eagerly(&mut run, &[]), expected[if is_marked { 2 } else { 0 }..], "{work}");
            assert_eq!(run.result(), Some(OK));
        }
    }
}

#[test]
fn fail_fast_lets_started_items_finish_even_without_budget() {
    // With a budget of 2 state transitions, the work is spread over several log entries.
    for transitions in [2, 10_000] {
        let mut run = Scenario::parse(
            "tasks: [{ name: g, count: 9, fail_fast: true, tasks: [{ name: a, FAKE }, { name: b, after: [a], FAKE }] }]",
        );
        let started = run.start(0, 1).unwrap();
        run.finish(0, 0, BAD, "");
        run.cluster.state.limits.transitions = transitions;
        run.cluster.end(started, OK);
        run.cluster.advance_all();
        assert_eq!(run.drain(&[]), ["b1"]);
        run.cluster.advance_all();
        assert_eq!(run.result(), Some(BAD));
    }
}

#[test]
fn cleanup_after_a_group_waits_until_its_members_have_stopped() {
    let mut run = Scenario::parse(
        "tasks: [{ name: g, tasks: [{ name: a, FAKE }] }]
finally: [{ name: clean, after: [g], FAKE }]",
    );
    let attempt = run.start(0, 0).unwrap();
    run.cancel();
    assert_eq!(run.states(), [Open, Waiting]);
    run.cluster.end(attempt, BAD);
    assert_eq!(run.drain(&[]), ["clean0"]);
}

#[test]
fn group_is_marked_through_its_members_and_not_rerun_for_a_new_condition() {
    let fields = "tasks: [{ name: g, if: run.day >= 1, tasks: [{ name: a, FAKE }, { name: b, FAKE }] }, { name: z, after: [g], FAKE }]";
    let mut run = Scenario::parse(fields);
    run.cluster.resolve_conditions();
    run.drain(&["b0"]);
    assert_rejected(run.try_mark("g", true), "mark those instead");
    run.edit(&fields.replace("run.day", "run.month"));
    assert_rejected(run.retry_with(None, true), "add `--from g`");
    assert_eq!(run.try_mark("g.b", true), Reply::Done);
    assert_eq!(run.drain(&[]), ["z0"]);
}

#[test]
fn task_after_a_mapped_group_is_skipped_only_if_all_items_are() {
    for (condition, expected) in [("task.index == 1", &["work1", "next0"][..]), ("task.index == 2", &[])] {
        let mut run = Scenario::parse(&format!(
            "tasks:
  - {{ name: each, count: 2, tasks: [{{ name: work, if: {condition}, FAKE }}] }}
  - {{ name: next, after: [each], FAKE }}"
        ));
        run.cluster.resolve_conditions();
        assert_eq!(run.drain(&[]), expected);
        assert_eq!(run.result(), Some(OK));
    }
}
