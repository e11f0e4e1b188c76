mod compact;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, KeepChange};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{RequestId, RunHandle};
use berth_types::job_spec::{Count, JobSpec, Overlap, TaskSpec};
use berth_types::model::Keep;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::apply::retention::{REQUEST_KEPT, SUMMARY_KEPT};
use crate::state::DETAILS_KEPT_ALWAYS;
use crate::testing::{Cluster, every, submit};

#[test]
fn an_ended_run_becomes_a_summary_and_then_nothing() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[0])]));
    let id = cluster.state.run(run).id;
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "k=v\n");
    let attempt = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(9));

    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance();
    let tables = cluster.state.tables();
    assert_eq!(
        (tables.runs.len(), tables.steps.len(), tables.tasks.len(), tables.attempts.len()),
        (0, 0, 0, 0)
    );
    assert!(tables.outputs.is_empty());
    let summary = tables.summaries.get(&id).unwrap();
    assert_eq!((summary.tasks, summary.succeeded, &summary.reason), (2, 1, &EndReason::FailedExit(9)));
    assert_eq!(cluster.ask(Command::CancelRun { run: id }), Reply::Done);

    cluster.pass(SUMMARY_KEPT);
    cluster.advance();
    assert!(cluster.state.tables().summaries.is_empty());
}

#[test]
fn records_of_active_runs_are_bounded_and_those_of_other_runs_hold_up_nobody() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.records = 8;
    let node = cluster.node("n1");
    let submit_one = |cluster: &mut Cluster| {
        let spec =
            a_job("j", vec![a_task("a", &[]), a_task("b", &[0]), a_task("c", &[0]), a_task("d", &[0])]);
        cluster.apply(Some(RequestId(1)), submit(spec, Some(RequestId(cluster.now.0.into())))).reply
    };
    let run = cluster
        .run(a_job("j", vec![a_task("a", &[]), a_task("b", &[0]), a_task("c", &[0]), a_task("d", &[0])]));
    for step in 0..2 {
        let attempt = cluster.place(cluster.task(run, step, 0), node).unwrap();
        cluster.end(attempt, EndReason::Succeeded);
    }
    assert_eq!(cluster.state.records_at_work(), 8);
    assert!(matches!(submit_one(&mut cluster), Reply::Refused(Refusal::Full { limit: 8, .. })));
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    assert_eq!(cluster.state.records_at_work(), 0);
    assert!(matches!(submit_one(&mut cluster), Reply::Submitted { .. }));
}

#[test]
fn a_job_keeps_so_many_summaries_and_the_newest_of_them() {
    let mut cluster = Cluster::new();
    let mut first = None;
    let most = cluster.state.ceilings.summaries_of_job;
    for _ in 0..most + 5 {
        let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
        first.get_or_insert(cluster.state.run(run).id);
        cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
        cluster.pass(Millis(1));
    }
    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance();
    assert_eq!(cluster.state.tables().summaries.len(), most);
    assert!(cluster.state.tables().summaries.get(&first.unwrap()).is_none());
}

#[test]
fn the_answer_to_a_request_is_forgotten_after_a_day() {
    let mut cluster = Cluster::new();
    let key = Some(RequestId(5));
    cluster.apply(key, submit(a_job("j", vec![a_task("a", &[])]), None));
    cluster.pass(REQUEST_KEPT);
    cluster.advance();
    assert!(cluster.state.tables().requests.is_empty());
    assert!(cluster.state.index().requests_by_age.is_empty());
}

#[test]
fn a_run_whose_summary_is_forgotten_while_it_collapses_gets_no_second_one() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.transitions = 2;
    cluster.state.ceilings.summaries_of_job = 1;
    let node = cluster.node("n1");
    let run_once = |cluster: &mut Cluster| {
        let array = TaskSpec { count: Count::Fixed(4), ..a_task("a", &[]) };
        let run = cluster.run(a_job("j", vec![array]));
        for index in 0..4 {
            let attempt = cluster.place(cluster.task(run, 0, index), node).unwrap();
            cluster.end(attempt, EndReason::Succeeded);
        }
        cluster.pass(Millis(1));
        run
    };
    let first = run_once(&mut cluster);
    let id = cluster.state.run(first).id;
    let second = run_once(&mut cluster);
    let newer = cluster.state.run(second).id;
    // The tasks get small records.
    cluster.pass(DETAILS_KEPT_ALWAYS);
    cluster.advance_all();
    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance();
    assert!(cluster.state.tables().summaries.get(&id).is_some());
    cluster.advance();
    assert!(cluster.state.tables().summaries.get(&id).is_none(), "the newer one has taken its place");
    assert!(cluster.state.tables().runs.get(first).is_some(), "its records are not all gone");
    cluster.restore();
    cluster.advance_all();
    assert!(cluster.state.tables().runs.is_empty());
    let left: Vec<_> = cluster.state.tables().summaries.iter().map(|(id, _)| *id).collect();
    assert_eq!(left, [newer]);
}

#[test]
fn an_outcome_that_is_decided_is_counted_once_and_the_oldest_goes() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.outcomes_of_job = 2;
    let spec =
        JobSpec { schedule: every(Millis(60_000), Overlap::Skip), ..a_job("s", vec![a_task("a", &[])]) };
    cluster.ask(submit(spec, None));
    for minutes in 1..6 {
        cluster.pass(Millis(60_000));
        cluster.fire_all();
        assert_eq!(cluster.state.tables().outcomes.len(), minutes.min(2));
    }
}

/// Runs a job with one task for each of these ends, one second after the other.
fn runs_that_end(cluster: &mut Cluster, ends: &[EndReason]) -> Vec<RunHandle> {
    let node = cluster.node("n1");
    let one = |reason: &EndReason| {
        let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end(attempt, reason.clone());
        cluster.pass(Millis(1000));
        run
    };
    ends.iter().map(one).collect()
}

fn with_details(cluster: &Cluster) -> Vec<RunHandle> {
    cluster.state.tables().runs.iter().map(|(run, _)| run).collect()
}

fn keep(cluster: &mut Cluster, change: KeepChange) {
    assert_eq!(cluster.ask(Command::SetKeep(change)), Reply::Done);
}

#[test]
fn runs_that_succeeded_make_room_for_those_that_failed() {
    let mut cluster = Cluster::new();
    let (failed, succeeded) = (EndReason::FailedExit(1), EndReason::Succeeded);
    let runs = runs_that_end(&mut cluster, &[failed, succeeded.clone(), succeeded.clone(), succeeded]);
    let needed = cluster.state.index().history.total().bytes;
    // There is room for two runs and a half.
    keep(&mut cluster, KeepChange { bytes: Some(needed * 5 / 8), ..KeepChange::default() });
    cluster.advance_all();
    assert_eq!(with_details(&cluster), runs, "whoever waits for a run can still see what became of it");
    cluster.pass(DETAILS_KEPT_ALWAYS);
    cluster.advance_all();
    assert_eq!(with_details(&cluster), [runs[0], runs[3]]);
    assert_eq!(cluster.state.index().history.total().bytes, needed / 2);
}

#[test]
fn an_operator_sets_how_long_runs_keep_their_details_and_it_holds_for_all_at_once() {
    let mut cluster = Cluster::new();
    let (failed, succeeded) = (EndReason::FailedExit(1), EndReason::Succeeded);
    let runs = runs_that_end(&mut cluster, &[failed.clone(), succeeded.clone(), failed, succeeded]);
    let hours = |hours: u64| Some(Millis::from_secs(hours * 3600));
    keep(&mut cluster, KeepChange { succeeded: hours(1), ..KeepChange::default() });
    cluster.pass(Millis::from_secs(3600));
    cluster.advance_all();
    assert_eq!(with_details(&cluster), [runs[0], runs[2]]);
    keep(&mut cluster, KeepChange { failed: hours(24 * 365), ..KeepChange::default() });
    cluster.pass(Keep::DEFAULT.failed);
    cluster.advance_all();
    assert_eq!(with_details(&cluster), [runs[0], runs[2]]);
    keep(&mut cluster, KeepChange { failed: hours(1), ..KeepChange::default() });
    cluster.advance_all();
    assert!(with_details(&cluster).is_empty());
    assert_eq!(cluster.state.keep().succeeded, Millis::from_secs(3600), "what is not named stays");
    let refused =
        cluster.ask(Command::SetKeep(KeepChange { failed: Some(Millis(1)), ..KeepChange::default() }));
    assert!(matches!(refused, Reply::Refused(Refusal::Invalid(_))));
}
