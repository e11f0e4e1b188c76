//! Retries and marks: of gated tasks, across versions of a job, of single items, and in unfinished runs.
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

use berth_types::reason::SkipReason;

use super::*;

#[test]
fn retry_cannot_start_a_task_against_its_condition_or_without_approval() {
    let mut run = Scenario::parse(
        "params: { prod: { type: bool, default: false } }
tasks: [{ name: release, if: params.prod, tasks: [{ name: ok, approval: {} }, { name: deploy, after: [ok], FAKE }] }]",
    );
    run.cluster.resolve_conditions();
    assert_rejected(
        run.try_retry(Some("release.deploy")),
        "its group `release` did not; use `--from release`",
    );
    run.retry(Some("release"));
    run.cluster.resolve_conditions();
    assert!(run.states().iter().all(|state| *state == Skipped));
}

#[test]
fn mark_replaces_the_results_that_followed_from_the_old_one() {
    let mut run = Scenario::parse(
        "tasks: [{ name: fetch, FAKE }, { name: gate, skip_exit_codes: 99, FAKE }, { name: publish, after: [fetch, gate], FAKE }]
finally: [{ name: clean, FAKE }]",
    );
    run.finish(0, 0, BAD, "");
    run.finish(1, 0, SKIP, "");
    run.finish(3, 0, OK, "");

    // `publish` had failed because of `fetch`. Now only the skipped `gate` counts, so it is skipped.
    assert_eq!(run.try_mark("fetch", true), Reply::Done);
    assert_eq!((run.states(), run.result()), (vec![Succeeded, Skipped, Skipped, Succeeded], Some(OK)));
}

const FALLBACK: &str = "tasks:
- { name: ok, allow_failure: MAY_FAIL, approval: {} }
- { name: primary, after: [ok], allow_failure: true, FAKE }
- { name: mirror, after: [primary], trigger_rule: all_failed, FAKE }
- { name: use, after: [primary, mirror], trigger_rule: one_success, FAKE }
- { name: repair, after: [primary], trigger_rule: all_done, if: tasks.primary.failed || tasks.primary.skipped, FAKE }
- { name: tell, after: [ok], trigger_rule: all_done, if: tasks.ok.rejected, FAKE }";

#[test]
fn rejection_starts_no_fallback_and_cannot_be_tolerated_or_marked_away() {
    for may_fail in [false, true] {
        let mut run = Scenario::parse(&FALLBACK.replace("MAY_FAIL", &may_fail.to_string()));
        run.decide("ok", None, false);
        run.cluster.resolve_conditions();
        assert_eq!(run.drain(&[]), ["tell0"]);
        assert_eq!(run.step(1).skip_reason, Some(SkipReason::NotApproved));
        assert_eq!(run.result(), Some(if may_fail { OK } else { EndReason::Rejected("ann".into()) }));
        assert_rejected(run.try_mark("primary", true), "would run without approval; retry `ok`");
    }
}

#[test]
fn task_that_never_started_has_not_failed_but_still_raises_an_alert() {
    let mut run = Scenario::parse(
        "tasks:
- { name: prepare, FAKE }
- { name: primary, after: [prepare], FAKE }
- { name: mirror, after: [primary], trigger_rule: all_failed, FAKE }
- { name: repair, after: [primary], trigger_rule: all_done, if: tasks.primary.failed, FAKE }
- { name: alert, after: [primary], trigger_rule: one_failed, FAKE }",
    );
    run.finish(0, 0, BAD, "");
    run.cluster.resolve_conditions();
    assert_eq!(run.drain(&[]), ["alert0"]);
}

#[test]
fn rejection_in_a_child_run_is_final_in_its_parent() {
    let mut cluster = Cluster::new();
    cluster.execute(submit(parse_job("child", "tasks: [{ name: ok, approval: {} }]"), None));
    let tasks = "tasks:
- { name: call, job: { name: child }, retry: { max_attempts: 3 } }
- { name: fallback, after: [call], trigger_rule: all_failed, fake: {} }";
    let mut run = Scenario::on(cluster, parse_job("j", tasks));
    run.cluster.start_control_tasks();

    // Point the scenario at the child, the cluster's second run, to reject its approval.
    let parent = std::mem::replace(&mut run.run, RunHandle(1));
    run.decide("ok", None, false);
    run.cluster.advance_all();
    run.run = parent;
    assert_eq!(
        (run.states(), run.result()),
        (vec![Failed, Skipped], Some(EndReason::Rejected("ann".into())))
    );
}

#[test]
fn result_does_not_depend_on_whether_a_skip_or_a_failure_comes_first() {
    for order in [[(0, SKIP), (1, BAD)], [(1, BAD), (0, SKIP)]] {
        let mut run = Scenario::parse(
            "tasks: [{ name: opt, skip_exit_codes: 99, FAKE }, { name: test, FAKE }, { name: extra, after: [opt, test], FAKE },
  { name: publish, after: [extra], trigger_rule: none_failed, FAKE }]",
        );
        order.into_iter().for_each(|(position, reason)| run.finish(position, 0, reason, ""));
        assert_eq!(run.states(), [Skipped, Failed, Failed, Failed]);
    }
}

const BILLING: &str = "params: { rate: { default: old }, mode: { default: old } }
tasks:
- { name: price, for_each: [de, fr, xx], env: { R: '${params.rate}' }, timeout: 1h, FAKE }
- { name: bill, after: [price], for_each: [de, fr, xx], env: { M: '${params.mode}' }, FAKE }";

#[test]
fn retry_keeps_no_result_of_a_task_that_has_changed() {
    let stale = Some(
        "task `price` is different in version 2, so its results cannot be reused; to rerun it, add `--from price`",
    );

    // Columns: text of the spec, its replacement, and the expected rejection. Only `price` has results to
    // keep. They depend on its items, environment and parameters, but not on its limits or on `bill`.
    for (from, to, error) in [
        ("[de, fr, xx]", "[at, de, fr]", stale),
        ("R:", "S:", stale),
        ("rate: { default: old }", "rate: { default: new }", stale),
        ("timeout: 1h", "timeout: 2h, resources: { memory: 1Gi }", None),
        ("M:", "N:", None),
        ("mode: { default: old }", "mode: { default: new }", None),
    ] {
        let mut run = Scenario::parse(BILLING);
        run.drain(&["bill0", "bill1", "bill2"]);
        run.edit(&BILLING.replace(from, to));
        if let Some(error) = error {
            assert_rejected(run.retry_with(None, true), error);
        }
        assert_eq!(run.retry_with(error.and(Some("price")), true), Reply::Done, "{to}");

        // The three items of `bill` run again, and those of `price` too if it has changed.
        assert_eq!(run.drain(&[]).len(), if error.is_some() { 6 } else { 3 }, "{to}");
    }
}

#[test]
fn retry_of_an_old_version_waits_for_the_semaphores_of_the_latest() {
    for latest in
        ["semaphores: [prod]\ntasks: [{ name: a, FAKE }]", "tasks: [{ name: a, semaphores: [prod], FAKE }]"]
    {
        let mut run = Scenario::parse("tasks: [{ name: a, FAKE }]");
        run.finish(0, 0, BAD, "");

        run.cluster.set_semaphore("prod", 1);
        run.edit(latest);
        let holder =
            run.cluster.run(parse_job("other", "semaphores: [prod]\ntasks: [{ name: a, fake: {} }]"));

        run.retry(None);
        assert_eq!(run.start(0, 0), None, "{latest}");

        let attempt = run.cluster.place(run.cluster.task(holder, 0, 0), run.node).unwrap();
        run.cluster.end(attempt, OK);
        run.cluster.advance_all();
        assert_eq!(run.drain(&[]), ["a0"]);
    }
}

#[test]
fn failed_branch_is_retried_or_marked_while_another_waits_for_approval() {
    for is_marked in [false, true] {
        let mut run = Scenario::parse(
            "tasks: [{ name: ok, approval: {} }, { name: load, FAKE }, { name: index, after: [load], FAKE },
  { name: ship, after: [ok, index], FAKE }]
finally: [{ name: clean, FAKE }]",
        );
        run.cluster.start_control_tasks();
        assert_rejected(run.try_retry(None), "has not finished");
        run.finish(1, 0, BAD, "");
        assert_rejected(run.try_retry(Some("ok")), "task `ok` has not finished");
        assert_eq!(if is_marked { run.try_mark("load", true) } else { run.try_retry(None) }, Reply::Done);

        // A mark does not run `load` again.
        assert_eq!(run.drain(&[]), ["load0", "index0"][usize::from(is_marked)..]);
        run.decide("ok", None, true);
        assert_eq!(run.drain(&[]), ["ship0", "clean0"]);
        assert_eq!(run.result(), Some(OK));
    }
}

const CHECKS: &str = "tasks:
- { name: each, for_each: [a, b, c], tasks: [{ name: check, FAKE }, { name: ship, after: [check], FAKE }] }
- { name: report, after: [each], FAKE }";

#[test]
fn retry_and_mark_address_single_items() {
    let mut run = Scenario::parse(CHECKS);
    assert_eq!(run.drain(&["check1", "check2"]), ["check0", "check1", "check2", "ship0"]);

    assert_rejected(run.try_mark("each.check[3]", true), "has no task `each.check[3]`");
    assert_eq!(run.try_mark("each.check[1]", true), Reply::Done);
    assert_eq!(run.drain(&[]), ["ship1"]);

    run.retry(Some("each.check[0]"));
    assert_eq!(run.drain(&[]), ["check0", "ship0"]);
    assert_ne!(run.result(), Some(OK));

    run.retry(Some("each.check[2]"));
    assert_eq!(run.drain(&[]), ["check2", "ship2", "report0"]);
    assert_eq!(run.result(), Some(OK));
}

#[test]
fn failed_item_is_retried_while_the_others_are_running() {
    let mut run = Scenario::parse(CHECKS);
    let running = run.start(0, 0).unwrap();
    run.finish(0, 1, BAD, "");
    assert_rejected(run.try_retry(Some("each.check[0]")), "task `each.check[0]` has not finished");
    run.retry(None);
    assert_eq!(run.drain(&[]), ["check1", "check2", "ship1", "ship2"]);
    run.cluster.end(running, OK);
    assert_eq!(run.drain(&[]), ["ship0", "report0"]);
    assert_eq!(run.result(), Some(OK));
}

#[test]
fn items_can_be_addressed_after_a_retry_was_cancelled_before_it_started() {
    let mut run = Scenario::parse(&format!("concurrency: 1\n{CHECKS}"));
    run.drain(&["check1"]);

    // A second run takes the job's only place, so the retry has to queue.
    let other = run.cluster.run(run.cluster.state.spec_of(run.cluster.state.run(run.run).job));
    run.retry(None);
    run.cancel();
    run.cluster.execute(Command::CancelRun { run: run.cluster.state.run(other).id, skip_finally: false });
    assert_eq!(run.try_mark("each.check[1]", true), Reply::Done);
    run.cluster.advance_all();
    assert_eq!(run.drain(&[]), ["ship1", "report0"]);
}

#[test]
fn repeated_setup_does_not_wait_for_a_task_that_it_holds() {
    let mut run = Scenario::parse(
        "tasks: [{ name: fetch, FAKE }, { name: prepare, after: [fetch], FAKE },
  { name: up, after: [prepare], trigger_rule: all_done, setup: true, FAKE }, { name: work, after: [up, prepare], FAKE }]",
    );
    assert_eq!(run.drain(&["fetch0"]), ["fetch0", "up0"]);
    assert_eq!(run.try_mark("fetch", true), Reply::Done);

    // `prepare` waits for the repeated setup task, although it comes first in the spec. That takes a second
    // pass.
    assert_eq!([run.drain(&[]), run.drain(&[])].concat(), ["up0", "prepare0", "work0"]);
}

#[test]
fn each_retry_of_a_conditional_array_keeps_its_successes() {
    let mut run = Scenario::parse(
        "tasks: [{ name: x, FAKE }, { name: load, after: [x], if: tasks.x.succeeded, count: 3, FAKE }]",
    );
    run.drain(&[]);
    run.cluster.resolve_conditions();
    run.drain(&["load1"]);
    for _ in 0..2 {
        run.retry(None);
        assert_eq!(run.drain(&["load1"]), ["load1"]);
    }
}

#[test]
fn failure_of_a_task_with_postconditions_starts_its_fallback() {
    let mut run = Scenario::parse(
        "tasks: [{ name: primary, postconditions: /out, FAKE }, { name: mirror, after: [primary], trigger_rule: all_failed, FAKE }]",
    );
    assert_eq!(run.drain(&["primary0"]), ["primary0", "mirror0"]);
}

#[test]
fn marks_cannot_release_an_item_that_was_never_approved() {
    let mut run = Scenario::parse(
        "tasks: [{ name: each, count: 2, tasks: [{ name: build, FAKE }, { name: ok, after: [build], approval: {} },
  { name: deploy, after: [ok], FAKE }, { name: announce, after: [deploy], FAKE }] }]",
    );

    // Item 0 is approved and fails in `deploy`. Item 1 fails in `build`, before its approval.
    run.finish(0, 0, OK, "");
    run.finish(0, 1, BAD, "");
    run.decide("each.ok", Some(0), true);
    run.finish(2, 0, BAD, "");
    for task in ["each.deploy", "each.deploy[1]"] {
        assert_rejected(run.try_mark(task, true), "without approval");
    }
    assert_eq!(run.try_mark("each.deploy[0]", true), Reply::Done);
    assert_eq!(run.drain(&[]), ["announce0"]);
}

#[test]
fn mark_in_an_unfinished_run_starts_a_task_that_needs_only_one_success() {
    let mut run = Scenario::parse(
        "tasks: [{ name: a, FAKE }, { name: ok, approval: {} }, { name: c, after: [a, ok], trigger_rule: one_success, FAKE }]",
    );
    run.finish(0, 0, BAD, "");
    assert_eq!(run.try_mark("a", true), Reply::Done);
    assert_eq!(run.drain(&[]), ["c0"]);
}

#[test]
fn mark_of_an_item_is_kept_until_the_item_runs_again() {
    let marked = |run: &Scenario| Vec::from_iter(run.step(0).item_marks().iter().map(|item| item.index));
    let mut run = Scenario::parse("tasks: [{ name: a, count: 4, FAKE }]");
    run.drain(&["a1", "a2"]);
    for (item, succeeded) in
        [("a[0]", false), ("a[1]", true), ("a[2]", true), ("a[2]", false), ("a[2]", true)]
    {
        assert_eq!(run.try_mark(item, succeeded), Reply::Done);
    }
    assert_eq!(marked(&run), [0, 1, 2]);
    assert_eq!(run.step(0).item_marks()[0].mark.note, "by hand");

    for (from, remaining) in [(None, &[1, 2][..]), (Some("a[1]"), &[2]), (Some("a"), &[])] {
        run.retry(from);
        run.drain(&[]);
        assert_eq!(marked(&run), remaining);
    }
}
