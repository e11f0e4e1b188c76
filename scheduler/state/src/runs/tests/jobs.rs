//! Tests of the basic life of a job: submission, dependencies, arrays, retries and cancellation.
//!
//! - `test_task("b", &[0])` is a task that needs one core and follows the task at position 0 of its job.
//! - `cluster.task(run, position, index)` finds a task by its position in the job and its array index.
//! - A step is the record of one task of the spec, or of a whole array. It is `Open` once its tasks may
//!   start.
//! - `place` starts an attempt of a task on a node, and returns `None` if the placement is rejected.
//! - `submit(spec, None)` applies a job. With `Some(key)`, it starts a run of the spec.
//! - `limits.transitions` is the work budget of one log entry. A low value spreads work over several entries.
//! - Commands come from the user `ann`.
//! - CPU is given in thousandths of a core. `advance` handles due timers and continues unfinished work.

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptUpdate, Command, Submit, TenantSpec};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::{StepState, TaskState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::apply;
use crate::testing::{Cluster, submit};
use crate::timers;

#[test]
fn chain_runs_steps_in_order() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("chain", vec![test_task("a", &[]), test_task("b", &[0])]));
    assert_eq!(cluster.state.step(cluster.step(run, 1)).state, StepState::Waiting);

    let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(first, EndReason::Succeeded);
    let second = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    assert_eq!(cluster.result_of(run), None);

    cluster.end(second, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
    assert!(cluster.state.index().used_on(node).is_empty());
}

#[test]
fn failed_step_fails_downstream_steps_and_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run =
        cluster.run(test_job("f", vec![test_task("a", &[]), test_task("b", &[0]), test_task("c", &[1])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(3));
    assert_eq!(cluster.result_of(run), Some(EndReason::FailedExit(3)));
    let last = cluster.state.step(cluster.step(run, 2));
    assert_eq!(last.first_failure.as_ref(), Some(&EndReason::UpstreamFailed));
}

#[test]
fn retries_after_backoff_until_max_attempts() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, initial: Millis(500), ..Retry::default() };
    let run = cluster.run(test_job("r", vec![TaskSpec { retry, ..test_task("a", &[]) }]));
    let task = cluster.task(run, 0, 0);
    let first = cluster.place(task, node).unwrap();
    cluster.end(first, EndReason::OomKilled);
    assert_eq!(cluster.state.task(task).state, TaskState::Backoff { until: cluster.now + Millis(500) });

    // The task cannot be placed one millisecond before its backoff of 500 ms ends.
    cluster.sleep(Millis(499));
    cluster.advance();
    assert_eq!(cluster.place(task, node), None);
    cluster.sleep(Millis(1));
    cluster.advance();
    let second = cluster.place(task, node).unwrap();
    assert_eq!(cluster.state.attempt(second).previous.get(), Some(first));
    cluster.end(second, EndReason::OomKilled);
    assert_eq!(cluster.result_of(run), Some(EndReason::OomKilled));
}

#[test]
fn array_creates_task_records_lazily() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let big = TaskSpec { count: Count::Fixed(1_000_000), ..test_task("a", &[]) };
    let run = cluster.run(test_job("big", vec![big]));
    assert_eq!(cluster.state.tables().tasks().len(), 0);

    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(cluster.place(cluster.task(run, 0, 2), node), None, "indexes open in order");
    assert_eq!(cluster.state.tables().tasks().len(), 1);

    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    let attempt = cluster.state.task(cluster.task(run, 0, 0)).latest;
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn output_list_sets_array_size() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let count = Count::LengthOf { task: 0, key: "parts".into() };
    let tasks = vec![test_task("split", &[]), TaskSpec { count, ..test_task("each", &[0]) }];
    let run = cluster.run(test_job("w", tasks));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "parts=a\nparts=b\nother=1\nparts=c\n");
    assert_eq!(cluster.state.step(cluster.step(run, 1)).size, 3);
}

#[test]
fn empty_output_list_yields_successful_empty_array() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let count = Count::LengthOf { task: 0, key: "parts".into() };
    let tasks = vec![test_task("split", &[]), TaskSpec { count, ..test_task("each", &[0]) }];
    let run = cluster.run(test_job("w", tasks));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn invalid_output_fails_task() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("w", vec![test_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "no equals sign");
    let message = "BERTH_OUTPUT: line 1 of the output is not key=value";
    assert_eq!(cluster.result_of(run), Some(EndReason::InvalidOutput(message.into())));
}

#[test]
fn cancel_ends_waiting_tasks_and_stops_running_ones() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run =
        cluster.run(test_job("c", vec![test_task("a", &[]), test_task("b", &[]), test_task("c", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let applied =
        cluster.apply(None, Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    assert!(applied.events.contains(&StateEvent::AttemptStopping { attempt, node }));
    assert_eq!(cluster.place(cluster.task(run, 1, 0), node), None);
    assert_eq!(cluster.result_of(run), None);
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn success_before_stop_signal_counts_as_success() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("c", vec![test_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn idempotency_key_deduplicates_requests() {
    let mut cluster = Cluster::new();
    let key = Some(RequestId(7));
    let command = submit(test_job("once", vec![test_task("a", &[])]), key);
    let first = cluster.apply(key, command.clone());
    let again = cluster.apply(key, command);
    assert_eq!(first.reply, again.reply);
    assert!(again.events.is_empty());
    assert_eq!(cluster.state.tables().runs().len(), 1);
    let other = cluster.apply(
        key,
        Command::apply_tenant(TenantSpec {
            name: "x".into(),
            weight: 1,
            limit: [].into(),
            notify: Vec::new(),
        }),
    );
    assert_eq!(other.reply, Reply::Rejected(Rejection::KeyReused));
}

#[test]
fn rejects_command_from_stale_term() {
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
        audit_event: None,
    };

    // The command was proposed in Raft term 1, but enters the log in term 2.
    let entry = berth_types::id::EntryId { term: 2, index: 1 };
    let applied = apply::apply(&mut cluster.state, entry, envelope);
    assert_eq!(applied.reply, Reply::Rejected(Rejection::StaleTerm));
    assert_eq!(cluster.state.hash(), before);
}

#[test]
fn only_changed_spec_creates_version() {
    let mut cluster = Cluster::new();
    let run = cluster.run(test_job("v", vec![test_task("a", &[])]));
    let same = cluster.execute(submit(test_job("v", vec![test_task("a", &[])]), None));
    assert!(matches!(same, Reply::Submitted { version: 1, changed: false, run: None, .. }));
    let new = cluster.execute(submit(test_job("v", vec![test_task("b", &[])]), None));
    assert!(matches!(new, Reply::Submitted { version: 2, changed: true, .. }));
    assert_eq!(cluster.state.task_spec(cluster.state.step(cluster.step(run, 0))).name, "a");
}

#[test]
fn rejects_oversized_task_and_unknown_names() {
    let mut cluster = Cluster::new();
    let limit = [("cpu".to_owned(), 500)].into();
    cluster.execute(Command::apply_tenant(TenantSpec {
        name: "small".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));
    let mut spec = test_job("j", vec![test_task("a", &[])]);
    spec.tenant = "small".into();
    assert!(matches!(
        cluster.execute(submit(spec.clone(), None)),
        Reply::Rejected(Rejection::NeverFits { requested: 1000, .. })
    ));
    spec.tenant = "nobody".into();
    assert_eq!(
        cluster.execute(submit(spec, None)),
        Reply::Rejected(Rejection::UnknownTenant("nobody".into()))
    );
    let start = Submit {
        tenant: "small".into(),
        job: "j".into(),
        spec: None,
        start: Some(RequestId(1)),
        ..Submit::default()
    };
    assert!(matches!(cluster.execute(Command::Submit(start)), Reply::Rejected(Rejection::UnknownJob { .. })));
}

#[test]
fn enforces_tenant_limit() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let limit = [("cpu".to_owned(), 2000)].into();
    cluster.execute(Command::apply_tenant(TenantSpec {
        name: "t".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));

    let mut spec = test_job("j", vec![TaskSpec { count: Count::Fixed(3), ..test_task("a", &[]) }]);
    spec.tenant = "t".into();
    let run = cluster.run(spec);

    // Each task requests one CPU, so the limit allows two at a time.
    let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.place(cluster.task(run, 0, 1), node).unwrap();
    assert_eq!(cluster.place(cluster.task(run, 0, 2), node), None);

    cluster.end(first, EndReason::Succeeded);
    assert!(cluster.place(cluster.task(run, 0, 2), node).is_some());
}

#[test]
fn stop_cancels_runs_and_apply_reenables_job() {
    let mut cluster = Cluster::new();
    let run = cluster.run(test_job("s", vec![test_task("a", &[])]));
    cluster.execute(Command::StopJob { tenant: "default".into(), job: "s".into() });
    assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));
    let job = cluster.state.run(run).job;
    assert!(!cluster.state.job(job).enabled);
    cluster.execute(submit(test_job("s", vec![test_task("a", &[])]), None));
    assert!(cluster.state.job(job).enabled);
}

#[test]
fn duplicate_reports_do_not_change_finished_attempt() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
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
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    };

    // The start and the end had the sequence numbers 1 and 2. Number 3 is new, so it is acknowledged, but
    // changes nothing.
    for sequence in 1..4 {
        let again = berth_types::command::AttemptReport { sequence, attempt, update: failed() };
        assert_eq!(cluster.report_all(node, vec![again]), Reply::Reported { up_to: sequence.max(2) });
    }
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

/// Cancelling 5,000 tasks exceeds the 4,096 transitions of one log entry.
#[test]
fn large_cancel_spans_several_entries() {
    let mut cluster = Cluster::new();
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let spec = TaskSpec { count: Count::Fixed(5000), resources: [].into(), retry, ..test_task("a", &[]) };
    let node = cluster.node("n1");
    let epoch = cluster.state.node(node).epoch;
    let run = cluster.run(test_job("long", vec![spec]));
    let placements = (0..5000).map(|index| berth_types::command::Placement {
        task: cluster.task(run, 0, index),
        node,
        epoch,
    });
    let placements: Vec<_> = placements.collect();
    cluster.execute(Command::Place(placements));

    // Fail every first attempt, so that all tasks are in backoff.
    let attempts: Vec<_> = cluster.state.index().attempts_on(node).collect();
    let at = cluster.now;
    let ended = |attempt| AttemptUpdate::Ended {
        reason: EndReason::FailedExit(attempt),
        started: None,
        at,
        output: vec![],
        usage: berth_types::model::Usage::new(2_000, 3),
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    };
    let reports = (1u64..).zip(&attempts).map(|(sequence, &attempt)| berth_types::command::AttemptReport {
        sequence,
        attempt,
        update: ended(1),
    });
    let journal = cluster.state.node(node).journal;
    cluster.execute(Command::Report(berth_types::command::NodeReport {
        node,
        epoch,
        journal,
        reports: reports.collect(),
    }));
    assert_eq!(cluster.state.step(cluster.step(run, 0)).backoff, 5000);

    // Memory is stored in whole KiB, so the reported 2,000 bytes become 2,048.
    let usage = cluster.state.tables().usages().get(&attempts[0]).unwrap();
    assert_eq!((usage.memory_peak(), usage.cpu_ms), (2_048, 3));

    // The cancellation needs a second entry to finish.
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    assert_eq!(cluster.result_of(run), None);
    cluster.advance();
    assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn long_chain_of_empty_arrays_finishes() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");

    let count = Count::LengthOf { task: 0, key: "none".into() };
    let mut tasks = vec![test_task("t0", &[])];
    for position in 1..4000u16 {
        let name = format!("t{position}");
        tasks.push(TaskSpec { count: count.clone(), ..test_task(&name, &[position - 1]) });
    }
    let run = cluster.run(test_job("chain", tasks));
    cluster.advance_all();

    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    cluster.advance_all();
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn array_over_missing_output_fails_and_suggests_key() {
    // No output at all counts as an empty list. Output with only other keys is taken for a typo.
    for (output, end) in [
        ("", EndReason::Succeeded),
        ("files=", EndReason::Succeeded),
        (
            "file=a",
            EndReason::StartFailed(
                "task `list` wrote no output `files`, but wrote `file`; to output an empty list, write `files=`"
                    .into(),
            ),
        ),
    ] {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let count = Count::LengthOf { task: 0, key: "files".into() };
        let each = TaskSpec { count, ..test_task("each", &[0]) };
        let run = cluster.run(test_job("j", vec![test_task("list", &[]), each]));
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end_with_output(attempt, EndReason::Succeeded, output);
        assert_eq!(cluster.result_of(run), Some(end), "{output}");
    }
}

#[test]
fn retry_from_other_address_gets_cached_reply() {
    let mut cluster = Cluster::new();
    let key = RequestId(1);
    let command = || submit(test_job("j", vec![test_task("a", &[])]), Some(key));
    let first = cluster.apply_as("anonymous@10.0.0.1", Some(key), command());
    let again = cluster.apply_as("anonymous@10.0.0.2", Some(key), command());
    assert_eq!(first.reply, again.reply);
    let other = cluster.apply(Some(key), submit(test_job("k", vec![test_task("a", &[])]), None));
    assert_eq!(other.reply, Reply::Rejected(Rejection::KeyReused));
}

#[test]
fn stop_spans_several_entries_and_spares_later_runs() {
    let mut cluster = Cluster::new();
    cluster.state.limits.transitions = 3;
    let spec = || test_job("s", vec![test_task("a", &[])]);
    let runs: Vec<_> = (0..8).map(|_| cluster.run(spec())).collect();

    let applied = cluster.apply(None, Command::StopJob { tenant: "default".into(), job: "s".into() });
    let cancelled =
        applied.events.iter().filter(|event| matches!(event, StateEvent::RunCancelling(_))).count();
    assert!((1..=3).contains(&cancelled), "{cancelled}");

    let later = cluster.run(spec());
    cluster.restore();
    for _ in 0..100 {
        if !timers::advance_needed(&cluster.state, cluster.now) {
            break;
        }
        cluster.apply_as("leader", None, Command::Advance);
    }

    for run in runs {
        assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));
    }
    assert_eq!(cluster.result_of(later), None);
    assert!(cluster.state.job(cluster.state.run(later).job).stopping.is_none());
}

#[test]
fn oversized_output_list_fails_step() {
    let mut cluster = Cluster::new();
    cluster.state.limits.array = 2;
    let node = cluster.node("n1");

    let count = Count::LengthOf { task: 0, key: "k".into() };
    let each = TaskSpec { count, ..test_task("each", &[0]) };
    let run = cluster.run(test_job("w", vec![test_task("split", &[]), each, test_task("after", &[1])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end_with_output(attempt, EndReason::Succeeded, "k=1\nk=2\nk=3\n");

    let end = cluster.result_of(run);
    assert!(matches!(&end, Some(EndReason::StartFailed(what)) if what.contains("3 values")), "{end:?}");
    let last = cluster.state.step(cluster.step(run, 2));
    assert_eq!(last.first_failure.as_ref(), Some(&EndReason::UpstreamFailed));
}
