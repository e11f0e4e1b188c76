use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{AttemptUpdate, Command, Submit, TenantSpec};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::{StepState, TaskState};
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Millis;

use crate::testing::{Cluster, submit};

#[test]
fn a_chain_runs_one_step_after_the_other() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("chain", vec![a_task("a", &[]), a_task("b", &[0])]));
    assert_eq!(cluster.state.step(cluster.step(run, 1)).state, StepState::Waiting);
    let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(first, EndReason::Succeeded);
    let second = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    assert_eq!(cluster.end_of(run), None);
    cluster.end(second, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
    assert!(cluster.state.index().used_on(node).is_empty());
}

#[test]
fn a_failed_step_fails_all_that_come_after_it_and_the_run_with_its_reason() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("f", vec![a_task("a", &[]), a_task("b", &[0]), a_task("c", &[1])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(3));
    assert_eq!(cluster.end_of(run), Some(EndReason::FailedExit(3)));
    let last = cluster.state.step(cluster.step(run, 2));
    assert_eq!(last.first_failure.as_ref(), Some(&EndReason::UpstreamFailed));
}

#[test]
fn a_failed_attempt_is_tried_again_after_its_backoff_until_its_attempts_are_used_up() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, initial: Millis(500), ..Retry::default() };
    let run = cluster.run(a_job("r", vec![TaskSpec { retry, ..a_task("a", &[]) }]));
    let task = cluster.task(run, 0, 0);
    let first = cluster.place(task, node).unwrap();
    cluster.end(first, EndReason::OomKilled);
    assert_eq!(cluster.state.task(task).state, TaskState::Backoff { until: cluster.now + Millis(500) });
    cluster.pass(Millis(499));
    cluster.advance();
    assert_eq!(cluster.place(task, node), None);
    cluster.pass(Millis(1));
    cluster.advance();
    let second = cluster.place(task, node).unwrap();
    assert_eq!(cluster.state.attempt(second).previous.get(), Some(first));
    cluster.end(second, EndReason::OomKilled);
    assert_eq!(cluster.end_of(run), Some(EndReason::OomKilled));
}

#[test]
fn an_array_has_records_only_for_indexes_that_were_placed() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let big = TaskSpec { count: Count::Fixed(1_000_000), ..a_task("a", &[]) };
    let run = cluster.run(a_job("big", vec![big]));
    assert_eq!(cluster.state.tables().tasks.len(), 0);
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(cluster.place(cluster.task(run, 0, 2), node), None, "indexes open in order");
    assert_eq!(cluster.state.tables().tasks.len(), 1);
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    let attempt = cluster.state.task(cluster.task(run, 0, 0)).latest;
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn an_output_list_is_the_size_of_a_later_array() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let count = Count::LengthOf { task: 0, key: "parts".into() };
    let tasks = vec![a_task("split", &[]), TaskSpec { count, ..a_task("each", &[0]) }];
    let run = cluster.run(a_job("w", tasks));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "parts=a\nparts=b\nother=1\nparts=c\n");
    assert_eq!(cluster.state.step(cluster.step(run, 1)).size, 3);
}

#[test]
fn an_empty_output_list_makes_an_empty_array_that_succeeds() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let count = Count::LengthOf { task: 0, key: "parts".into() };
    let tasks = vec![a_task("split", &[]), TaskSpec { count, ..a_task("each", &[0]) }];
    let run = cluster.run(a_job("w", tasks));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn an_output_that_cannot_be_read_fails_the_task() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("w", vec![a_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "no equals sign");
    let why = "BERTH_OUTPUT: line 1 of the output is not key=value";
    assert_eq!(cluster.end_of(run), Some(EndReason::PostconditionFailed(why.into())));
}

#[test]
fn a_cancelled_run_ends_what_waits_and_stops_what_runs() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("c", vec![a_task("a", &[]), a_task("b", &[]), a_task("c", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let applied = cluster.apply(None, Command::CancelRun { run: cluster.state.run(run).id });
    assert!(applied.events.contains(&Event::AttemptStopping { attempt, node }));
    assert_eq!(cluster.place(cluster.task(run, 1, 0), node), None);
    assert_eq!(cluster.end_of(run), None);
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn a_program_that_succeeds_while_it_is_stopped_has_succeeded() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("c", vec![a_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn the_same_key_has_one_effect_and_one_answer() {
    let mut cluster = Cluster::new();
    let key = Some(RequestId(7));
    let command = submit(a_job("once", vec![a_task("a", &[])]), key);
    let first = cluster.apply(key, command.clone());
    let again = cluster.apply(key, command);
    assert_eq!(first.reply, again.reply);
    assert!(again.events.is_empty());
    assert_eq!(cluster.state.tables().runs.len(), 1);
    let other = cluster.apply(
        key,
        Command::ApplyTenant(TenantSpec {
            name: "x".into(),
            weight: 1,
            limit: [].into(),
            notify: Vec::new(),
        }),
    );
    assert_eq!(other.reply, Reply::Refused(Refusal::KeyReused));
}

#[test]
fn a_command_of_another_term_does_nothing() {
    let mut cluster = Cluster::new();
    let before = cluster.state.hash();
    let envelope = berth_types::command::Envelope {
        feature_level: 1,
        cluster_epoch: 1,
        term: 1,
        time: cluster.now,
        request: None,
        actor: "old leader".into(),
        origin: berth_types::command::Origin::Leader,
        command: Command::Advance,
        from: String::new(),
        deed: None,
    };
    let entry = berth_types::id::EntryId { term: 2, index: 1 };
    let applied = crate::apply::apply(&mut cluster.state, entry, envelope);
    assert_eq!(applied.reply, Reply::Refused(Refusal::StaleTerm));
    assert_eq!(cluster.state.hash(), before);
}

#[test]
fn only_a_changed_spec_makes_a_new_version_and_runs_keep_theirs() {
    let mut cluster = Cluster::new();
    let run = cluster.run(a_job("v", vec![a_task("a", &[])]));
    let same = cluster.ask(submit(a_job("v", vec![a_task("a", &[])]), None));
    assert!(matches!(same, Reply::Submitted { version: 1, changed: false, run: None, .. }));
    let new = cluster.ask(submit(a_job("v", vec![a_task("b", &[])]), None));
    assert!(matches!(new, Reply::Submitted { version: 2, changed: true, .. }));
    assert_eq!(cluster.state.task_spec(cluster.state.step(cluster.step(run, 0))).name, "a");
}

#[test]
fn a_task_that_can_never_fit_its_tenant_is_refused_and_unknown_names_are_said() {
    let mut cluster = Cluster::new();
    let limit = [("cpu".to_owned(), 500)].into();
    cluster.ask(Command::ApplyTenant(TenantSpec {
        name: "small".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));
    let mut spec = a_job("j", vec![a_task("a", &[])]);
    spec.tenant = "small".into();
    assert!(matches!(
        cluster.ask(submit(spec.clone(), None)),
        Reply::Refused(Refusal::NeverFits { asked: 1000, .. })
    ));
    spec.tenant = "nobody".into();
    assert_eq!(cluster.ask(submit(spec, None)), Reply::Refused(Refusal::UnknownTenant("nobody".into())));
    let start = Submit {
        tenant: "small".into(),
        job: "j".into(),
        spec: None,
        start: Some(RequestId(1)),
        ..Submit::default()
    };
    assert!(matches!(cluster.ask(Command::Submit(start)), Reply::Refused(Refusal::UnknownJob { .. })));
}

#[test]
fn a_tenant_never_uses_more_than_its_limit() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let limit = [("cpu".to_owned(), 2000)].into();
    cluster.ask(Command::ApplyTenant(TenantSpec { name: "t".into(), weight: 1, limit, notify: Vec::new() }));
    let mut spec = a_job("j", vec![TaskSpec { count: Count::Fixed(3), ..a_task("a", &[]) }]);
    spec.tenant = "t".into();
    let run = cluster.run(spec);
    let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.place(cluster.task(run, 0, 1), node).unwrap();
    assert_eq!(cluster.place(cluster.task(run, 0, 2), node), None);
    cluster.end(first, EndReason::Succeeded);
    assert!(cluster.place(cluster.task(run, 0, 2), node).is_some());
}

#[test]
fn stopping_a_job_cancels_its_runs_and_applying_it_again_enables_it() {
    let mut cluster = Cluster::new();
    let run = cluster.run(a_job("s", vec![a_task("a", &[])]));
    cluster.ask(Command::StopJob { tenant: "default".into(), job: "s".into() });
    assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));
    let job = cluster.state.run(run).job;
    assert!(!cluster.state.job(job).enabled);
    cluster.ask(submit(a_job("s", vec![a_task("a", &[])]), None));
    assert!(cluster.state.job(job).enabled);
}

#[test]
fn a_report_may_come_any_number_of_times_and_an_ended_attempt_stays_ended() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.report(attempt, AttemptUpdate::Started { at: cluster.now, ports: Vec::new() });
    cluster.end(attempt, EndReason::Succeeded);
    let at = cluster.now;
    let failed = || AttemptUpdate::Ended {
        reason: EndReason::FailedExit(1),
        started: None,
        at,
        output: vec![],
        usage: berth_types::model::Usage::default(),
        fault: Fault::Task,
        stopped: false,
        progress: None,
    };
    for sequence in 1..4 {
        let again = berth_types::command::AttemptReport { sequence, attempt, update: failed() };
        assert_eq!(cluster.report_all(node, vec![again]), Reply::Reported { up_to: sequence.max(2) });
    }
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn a_long_cancel_goes_on_over_several_entries() {
    let mut cluster = Cluster::new();
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let spec = TaskSpec { count: Count::Fixed(5000), resources: [].into(), retry, ..a_task("a", &[]) };
    let node = cluster.node("n1");
    let epoch = cluster.state.node(node).epoch;
    let run = cluster.run(a_job("long", vec![spec]));
    let placements = (0..5000).map(|index| berth_types::command::Placement {
        task: cluster.task(run, 0, index),
        node,
        epoch,
    });
    let placements: Vec<_> = placements.collect();
    cluster.ask(Command::Place(placements));
    let attempts: Vec<_> = cluster.state.index().attempts_on(node).collect();
    let at = cluster.now;
    let ended = |attempt| AttemptUpdate::Ended {
        reason: EndReason::FailedExit(attempt),
        started: None,
        at,
        output: vec![],
        usage: berth_types::model::Usage::new(2_000, 3),
        fault: Fault::Task,
        stopped: false,
        progress: None,
    };
    let reports = (1u64..).zip(&attempts).map(|(sequence, &attempt)| berth_types::command::AttemptReport {
        sequence,
        attempt,
        update: ended(1),
    });
    let journal = cluster.state.node(node).journal;
    cluster.ask(Command::Report(berth_types::command::NodeReport {
        node,
        epoch,
        journal,
        reports: reports.collect(),
    }));
    assert_eq!(cluster.state.step(cluster.step(run, 0)).backoff, 5000);
    let usage = cluster.state.tables().usages.get(&attempts[0]).unwrap();
    assert_eq!((usage.memory_peak(), usage.cpu_ms), (2_048, 3));
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    assert_eq!(cluster.end_of(run), None);
    cluster.advance();
    assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn a_long_chain_of_empty_arrays_ends_at_once() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let count = Count::LengthOf { task: 0, key: "none".into() };
    let mut tasks = vec![a_task("t0", &[])];
    for place in 1..4000u16 {
        let name = format!("t{place}");
        tasks.push(TaskSpec { count: count.clone(), ..a_task(&name, &[place - 1]) });
    }
    let run = cluster.run(a_job("chain", tasks));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn an_array_over_an_output_that_is_not_there_fails_and_names_one_that_is() {
    for (output, end) in [
        ("", EndReason::Succeeded),
        ("files=", EndReason::Succeeded),
        (
            "file=a",
            EndReason::StartFailed(
                "`list` has left no output `files`, but `file`; a line `files=` stands for none".into(),
            ),
        ),
    ] {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let count = Count::LengthOf { task: 0, key: "files".into() };
        let each = TaskSpec { count, ..a_task("each", &[0]) };
        let run = cluster.run(a_job("j", vec![a_task("list", &[]), each]));
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end_with_output(attempt, EndReason::Succeeded, output);
        assert_eq!(cluster.end_of(run), Some(end), "{output}");
    }
}

#[test]
fn a_request_that_is_asked_again_from_another_address_gets_the_first_answer() {
    let mut cluster = Cluster::new();
    let key = RequestId(1);
    let command = || submit(a_job("j", vec![a_task("a", &[])]), Some(key));
    let first = cluster.apply_as("anonymous@10.0.0.1", Some(key), command());
    let again = cluster.apply_as("anonymous@10.0.0.2", Some(key), command());
    assert_eq!(first.reply, again.reply);
    let other = cluster.apply(Some(key), submit(a_job("k", vec![a_task("a", &[])]), None));
    assert_eq!(other.reply, Reply::Refused(Refusal::KeyReused));
}

#[test]
fn stopping_a_job_with_many_runs_goes_on_over_several_entries_and_spares_later_ones() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.transitions = 3;
    let spec = || a_job("s", vec![a_task("a", &[])]);
    let runs: Vec<_> = (0..8).map(|_| cluster.run(spec())).collect();
    let applied = cluster.apply(None, Command::StopJob { tenant: "default".into(), job: "s".into() });
    let cancelled = applied.events.iter().filter(|event| matches!(event, Event::RunCancelling(_))).count();
    assert!((1..=3).contains(&cancelled), "{cancelled}");
    let later = cluster.run(spec());
    cluster.restore();
    for _ in 0..100 {
        if !crate::due::advance_needed(&cluster.state, cluster.now) {
            break;
        }
        cluster.apply_as("leader", None, Command::Advance);
    }
    for run in runs {
        assert_eq!(cluster.end_of(run), Some(EndReason::Cancelled("ann".into())));
    }
    assert_eq!(cluster.end_of(later), None);
    assert!(cluster.state.job(cluster.state.run(later).job).stopping.is_none());
}

#[test]
fn an_output_list_that_is_too_long_for_an_array_fails_the_step() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.array = 2;
    let node = cluster.node("n1");
    let count = Count::LengthOf { task: 0, key: "k".into() };
    let each = TaskSpec { count, ..a_task("each", &[0]) };
    let run = cluster.run(a_job("w", vec![a_task("split", &[]), each, a_task("after", &[1])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "k=1\nk=2\nk=3\n");
    let end = cluster.end_of(run);
    assert!(matches!(&end, Some(EndReason::StartFailed(what)) if what.contains("3 values")), "{end:?}");
    let last = cluster.state.step(cluster.step(run, 2));
    assert_eq!(last.first_failure.as_ref(), Some(&EndReason::UpstreamFailed));
}

#[test]
fn request_classes_have_an_end_and_known_ones_are_taken_still() {
    let mut cluster = Cluster::new();
    cluster.ask(submit(a_job("a", vec![a_task("a", &[])]), None));
    cluster.state.ceilings.classes = cluster.state.tables().classes.len();
    let other = TaskSpec { resources: [("cpu".to_owned(), 7)].into(), ..a_task("a", &[]) };
    let refused = cluster.ask(submit(a_job("b", vec![other]), None));
    assert!(matches!(refused, Reply::Refused(Refusal::Full { .. })), "{refused:?}");
    assert!(matches!(cluster.ask(submit(a_job("c", vec![a_task("x", &[])]), None)), Reply::Submitted { .. }));
}
