//! Tests of postconditions and `wait` tasks. The task `a` has position 0, and its check has position 1.

use berth_types::assignment::document::Document;
use berth_types::command::{AttemptUpdate, DrainRequest};
use berth_types::reason::FailureSource;
use berth_types::time::Millis;

use super::*;
use crate::lineage::is_materialized;

/// The exit code of a wait whose time is up.
const UNMET: EndReason = EndReason::FailedExit(80);

/// Runs the tasks of `a` on the node `n`, and returns a second node.
fn finish_before_check(fields: &str) -> (Scenario, NodeHandle) {
    let mut run = Scenario::parse(&format!("tasks: [{{ name: a, {fields}, FAKE }}]"));
    let mut other = test_node("other");
    other.facts.executors = run.cluster.state.node(run.node).facts.executors.clone();
    run.cluster.execute(Command::RegisterNode(other));

    for index in 0..run.step(0).size {
        run.finish(0, index, OK, "");
    }
    let other = run.cluster.state.node_named("other").unwrap();
    (run, other)
}

#[test]
fn window_is_materialized_only_if_the_postconditions_of_its_writer_hold() {
    let output = "outputs: '/x/${window:%Y-%m-%d}/'";
    for fields in [
        format!("{output}, allow_failure: true, postconditions: /x/done"),
        format!("{output}, postconditions: {{ for: /x/done, on_timeout: skip }}"),
    ] {
        for (check, expected) in [(OK, true), (UNMET, false)] {
            let mut cluster = Cluster::new();
            cluster.now = berth_types::fixtures::timestamp("2026-12");
            let mut run = Scenario::on(
                cluster,
                parse_job("j", &format!("tasks: [{{ name: a, {fields}, fake: {{}} }}]")),
            );
            run.finish(0, 0, OK, "");
            run.finish(1, 0, check, "");
            assert_eq!(run.result(), Some(OK));

            let window = run.cluster.state.run(run.run).target.as_ref().unwrap().window;
            assert_eq!(is_materialized(&run.cluster.state, window), expected, "{fields}");
        }
    }
}

#[test]
fn check_of_the_host_runs_on_the_node_of_a_single_task() {
    for (fields, is_pinned) in [
        ("postconditions: /data/a", true),
        ("postconditions: ['https://lake.example.com/a', { absent: /data/lock }]", true),
        ("postconditions: { command: 'test -s /data/a' }", true),
        ("postconditions: 'https://lake.example.com/a'", false),
        ("postconditions: /data/a, count: 2", false),
    ] {
        let (run, other) = finish_before_check(fields);
        let state = &run.cluster.state;
        let affinities = state.affinities(run.step(1));
        let is_accessible =
            |node| affinities.iter().all(|tie| tie.is_accessible_from(node, state.node(node)));
        assert_eq!((is_accessible(run.node), is_accessible(other)), (true, !is_pinned), "{fields}");
    }
}

#[test]
fn drain_waits_for_the_check_on_its_node() {
    let (mut run, other) = finish_before_check("postconditions: /data/a");
    let drain = Some(DrainRequest { stop_after: None, force: false });
    run.cluster.execute(Command::DrainNode { node: "n".into(), drain });
    assert!(!run.cluster.state.is_drained(run.node));

    assert_eq!(run.cluster.place(run.step(1).task(0), other), None);
    run.finish(1, 0, OK, "");
    assert!(run.cluster.state.is_drained(run.node));
}

#[test]
fn check_fails_if_its_node_is_removed() {
    let (mut run, other) = finish_before_check("postconditions: /data/a");
    let epoch = run.cluster.state.node(run.node).epoch;
    run.cluster.execute(Command::MarkNodeLost { node: run.node, epoch });
    assert_eq!(run.cluster.execute(Command::RemoveNode { node: "n".into(), dead: false }), Reply::Done);

    run.node = other;
    run.start(1, 0).unwrap();
    assert!(run.result().unwrap().text().contains("`--from a`"), "{:?}", run.result());

    run.retry(Some("a"));
    assert_eq!(run.drain(&[]), ["a0", "a-check0"]);
    assert_eq!(run.result(), Some(OK));
}

#[test]
fn check_of_a_failed_task_does_not_wait_for_its_node() {
    for allow_failure in [false, true] {
        let fields = format!("allow_failure: {allow_failure}, postconditions: /data/a");
        let mut run = Scenario::parse(&format!("tasks: [{{ name: a, {fields}, FAKE }}]"));
        let attempt = run.start(0, 0).unwrap();
        run.cluster.execute(Command::CordonNode { node: "n".into() });
        run.cluster.end(attempt, BAD);
        if !allow_failure {
            assert_eq!(run.try_mark("a", true), Reply::Done);
        }
        assert_eq!((run.step(1).state, run.step(1).checked_node), (Open, None));
    }
}

#[test]
fn unmet_postcondition_has_its_own_reason_and_is_not_retried() {
    let (mut run, _) = finish_before_check("postconditions: /data/a, retry: { max_attempts: 2 }");
    run.finish(1, 0, UNMET, "");
    assert_eq!(run.result(), Some(EndReason::PostconditionFailed));
}

/// Lets a minute pass, and runs an attempt of the wait at position 0. Returns the minutes that it had left.
fn poll(run: &mut Scenario, index: u32, reason: EndReason) -> u64 {
    const MINUTE: Millis = Millis::from_secs(60);
    run.cluster.sleep(MINUTE);
    run.cluster.advance_all();

    let launch = run.launch(0, index);
    let attempt = run.cluster.state.latest_attempt(run.step(0), index).unwrap();
    run.cluster.end(attempt, reason);

    let FileSource::Text(json) = &launch.files[0].source else { panic!("{:?}", launch.files) };
    let Ok(Document::Wait(wait)) = Document::from_json(json) else { panic!("{json}") };
    (wait.attempt.deadline_ms.unwrap() - run.cluster.now.0) / MINUTE.0
}

#[test]
fn only_a_manual_retry_renews_the_timeout_of_a_wait() {
    let still_waiting = || EndReason::FailedExit(75);
    let mut run = Scenario::parse("tasks: [{ name: w, count: 2, wait: { for: /in, timeout: 1h } }]");
    assert_eq!(poll(&mut run, 0, still_waiting()), 60);
    assert_eq!(poll(&mut run, 1, EndReason::Preempted), 60);
    assert_eq!(poll(&mut run, 0, UNMET), 58);

    // Retrying one index of a run in progress leaves the other's deadline.
    run.retry(None);
    assert_eq!(poll(&mut run, 0, still_waiting()), 60);
    assert_eq!(poll(&mut run, 1, still_waiting()), 57);

    // Both tasks are between two attempts when the run is cancelled.
    run.cancel();
    run.cluster.sleep(Millis(1));
    run.retry(None);
    assert_eq!(poll(&mut run, 0, still_waiting()), 60);
    assert_eq!(poll(&mut run, 0, still_waiting()), 59);
}

#[test]
fn agent_that_restarts_does_not_renew_the_timeout_of_a_wait() {
    let mut run = Scenario::parse("tasks: [{ name: w, wait: { for: /in, timeout: 1h } }]");
    assert_eq!(poll(&mut run, 0, EndReason::Preempted), 60);

    let attempt = run.start(0, 0).unwrap();
    let mut update = run.cluster.ended(EndReason::StartFailed("the agent restarted".into()), "");
    if let AttemptUpdate::Ended { failure_source, .. } = &mut update {
        *failure_source = FailureSource::Restart;
    }
    run.cluster.report(attempt, update);
    assert_eq!(poll(&mut run, 0, UNMET), 59);

    run.retry(None);
    assert_eq!(poll(&mut run, 0, UNMET), 60);
}
