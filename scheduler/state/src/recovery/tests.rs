//! Tests that a cluster restored from a backup adopts the work its nodes have done since.
//!
//! Nodes keep journals of their attempts. A restored cluster collects them, and replays (adopts) them when an
//! operator resumes it, so that finished work does not run again. `OriginalCluster` is the cluster before the
//! disaster, with nodes 0 and 1:
//!
//! - `save()` takes the backup.
//! - `start(run, position, index, node)` places one array index of the task at that position in the job.
//! - `finish(run, (position, index), node, result)` also ends it, with two values for the output `k`.
//! - `restore(nodes)` returns the restored cluster, to which only these nodes have reported.
//! - `resumed()` resumes that cluster without waiting for other nodes, and adopts what was reported.
//!
//! The last argument of `plan_resume`, a dry run of the resume, says whether schedules catch up on missed
//! times.

pub(crate) mod original;

use std::collections::BTreeMap;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptUpdate, Command, MarkTask, RecoveredAttempts, RetryRun};
use berth_types::fixtures::{SimpleCalendar, test_job, test_task};
use berth_types::id::{NodeHandle, TenantHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Count, JobSpec, JoinPolicy, Missed, Notify, Overlap, Retry, TaskSpec, Trigger, UpstreamJobs,
    UpstreamResult,
};
use berth_types::model::{OutcomeKind, StepState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use proptest::prelude::*;

use self::original::OriginalCluster;
use crate::apply::tests::random;
use crate::resume::forecast;
use crate::resume::forecast::{DivergedJob, SkippedTimes};
use crate::runs::assignment;
use crate::testing::lake::{DAYS, Lake, data_job};
use crate::testing::{every, parse_job, submit};

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);
const HOUR: Millis = Millis::from_secs(3600);

fn single(name: &str) -> JobSpec {
    test_job(name, vec![test_task("a", &[])])
}

/// A job in which the outputs of `a` determine the size of array `b`.
fn fan_out() -> JobSpec {
    let env = vec![("V".into(), Template::parse("${task.value}").unwrap())];
    let array = TaskSpec { count: Count::LengthOf { task: 0, key: "k".into() }, env, ..test_task("b", &[0]) };
    test_job("fan", vec![test_task("a", &[]), array])
}

#[test]
fn places_nothing_until_resume_which_waits_for_all_nodes() {
    let mut original = OriginalCluster::new();
    let run = original.cluster.run(single("j"));
    original.save();
    let mut restored = original.restore(&[0]);
    let task = restored.task(run, 0, 0);
    assert_eq!(restored.place(task, NodeHandle(0)), None);
    let rejected = restored.execute(Command::Resume { force: false, catch_up: false });
    assert!(matches!(rejected, Reply::Rejected(Rejection::InUse(message)) if message.contains(": n1.")));
    let mut restored = restored.resumed();
    assert_eq!(restored.place(task, NodeHandle(1)), None, "the node has not reported its attempts yet");

    // A restore skips at least 2^20 attempt handles, so that none from after the backup is reused.
    assert!(restored.place(task, NodeHandle(0)).unwrap().0 > 1_000_000);
}

#[test]
fn run_ends_after_losing_files_and_node_of_late_adoption() {
    let mut original = OriginalCluster::new();
    let env = vec![("DIR".into(), Template::parse("${run.dir}").unwrap())];
    let run = original
        .cluster
        .run(test_job("j", vec![TaskSpec { count: Count::Fixed(2), env, ..test_task("a", &[]) }]));
    original.save();

    original.start(run, 0, 0, 1);
    let adopted = original.start(run, 0, 1, 1);

    // Node 1 reports only after the first resume, when index 0 has already been placed on node 0.
    let mut restored = original.restore(&[0]).resumed();
    restored.place(restored.task(run, 0, 0), NodeHandle(0)).unwrap();
    original.report_attempts(&mut restored, 1);
    let mut restored = restored.resumed();

    for node in [0, 1] {
        assert!(restored.state.attempt(adopted).is_live());
        restored.lose(NodeHandle(node));
        restored.execute(Command::RemoveNode { node: format!("n{node}"), dead: true });
    }

    restored.advance_all();
    assert!(restored.result_of(run).is_some());
}

#[test]
fn run_created_after_backup_keeps_id_uid_and_attempts() {
    let mut original = OriginalCluster::new();
    original.cluster.execute(submit(fan_out(), None));
    original.save();

    let run = original.cluster.run(fan_out());
    original.finish(run, (0, 0), 1, OK);
    let live = [original.start(run, 1, 0, 0), original.start(run, 1, 1, 1)];

    let mut restored = original.restore(&[0, 1]);
    let other = restored.run(single("other"));
    let forecast = forecast::plan_resume(
        &restored.state,
        &mut SimpleCalendar,
        assignment::date_in_utc,
        restored.now,
        false,
    );
    assert_eq!((forecast.running, forecast.ended, forecast.pending_runs.len()), (2, 1, 1));

    let mut restored = restored.resumed();
    assert_ne!(restored.state.run(other).user, original.cluster.state.run(run).user);
    for attempt in live {
        let resolve = |state| assignment::resolve(state, attempt, assignment::date_in_utc).unwrap();
        assert_eq!(resolve(&restored.state), resolve(&original.cluster.state));
        restored.end(attempt, OK);
    }
    assert_eq!(restored.state.run_result(original.cluster.state.run(run).id), Some(&OK));
}

#[test]
fn user_of_a_run_scoped_service_shows_that_it_was_ready() {
    let spec =
        parse_job("j", "services: [{ name: db, fake: {} }]\ntasks: [{ name: a, after: [db], fake: {} }]");
    let mut original = OriginalCluster::new();
    let run = original.cluster.run(spec);
    original.save();

    let service = original.start(run, 0, 0, 0);
    original.cluster.report(service, AttemptUpdate::Started { at: original.cluster.now, ports: Vec::new() });
    let user = original.start(run, 1, 0, 1);

    let mut restored = original.restore(&[0, 1]).resumed();
    assert!(restored.is_stoppable(service) && restored.state.step(restored.step(run, 0)).was_ready);

    restored.end(user, OK);
    restored.end(service, BAD);
    assert_eq!(restored.result_of(run), Some(OK));
}

#[test]
fn adopted_results_do_not_time_out_or_notify_again() {
    let mut original = OriginalCluster::new();
    let notify = Some(vec![Notify::always("ops")]);
    let run = original.cluster.run(JobSpec { timeout: Some(Millis(5000)), notify, ..fan_out() });
    original.save();
    for (task, reason) in [((0, 0), OK), ((1, 0), OK), ((1, 1), BAD)] {
        original.finish(run, task, 0, reason);
    }
    original.cluster.sleep(HOUR);
    let restored = original.restore(&[0, 1]).resumed();
    assert_eq!(restored.result_of(run), Some(BAD));
    assert_eq!(
        [&original.cluster, &restored].map(|cluster| cluster.state.tables().notifications().len()),
        [1, 0]
    );
}

/// A standby site is promoted, and hears only from node 0, which ran the first of four scheduled times. The
/// other three may have run at the old site, so they are skipped unless the operator asks to catch up.
#[test]
fn promotion_lists_and_skips_times_that_may_have_fired_elsewhere() {
    for catch_up in [false, true] {
        let mut original = OriginalCluster::new();
        let spec = JobSpec { schedule: every(HOUR, Overlap::AllowAll), ..single("tick") };
        original.cluster.execute(submit(spec, None));
        original.save();
        let times = [0, 1, 1, 1].map(|node| {
            original.cluster.sleep(HOUR);
            original.cluster.fire_all();
            let run = original.cluster.active()[0];
            original.finish(run, (0, 0), node, OK);
            original.cluster.state.run(run).logical_date
        });
        let mut promoted = original.restore(&[]);
        // A recovery before the resume must not forget the promotion.
        promoted.state = promoted.state.clone().promoted(3, None).restored(4);
        original.report_attempts(&mut promoted, 0);
        let forecast = forecast::plan_resume(
            &promoted.state,
            &mut SimpleCalendar,
            assignment::date_in_utc,
            promoted.now,
            catch_up,
        );
        let expected = (!catch_up).then_some(SkippedTimes { first: times[1], last: times[3], count: 3 });
        assert_eq!(forecast.skipped.into_values().next(), expected);

        promoted.execute(Command::Resume { force: true, catch_up });
        let mut promoted = promoted.resumed();
        promoted.fire_all();
        let repeated = promoted.active().len();
        assert_eq!(repeated > 0, catch_up);
        promoted.sleep(HOUR);
        promoted.fire_all();
        assert_eq!(promoted.active().len(), repeated + 1);
    }
}

/// Only node 0 reports, so its three runs are adopted. The first and third times, which ran on node 1, are
/// recorded as one skip with a count of 2.
#[test]
fn skipped_times_are_recorded_even_if_a_later_one_was_recovered() {
    for is_stopped in [false, true] {
        let mut original = OriginalCluster::new();
        let mut schedule = every(HOUR, Overlap::AllowAll);
        schedule.as_mut().unwrap().catch_up.missed = Missed::Latest;
        original.cluster.execute(submit(JobSpec { schedule, ..single("tick") }, None));
        original.save();

        let times = [1, 0, 1, 0, 0].map(|node| {
            original.cluster.sleep(HOUR);
            original.cluster.fire_all();
            let run = original.cluster.active()[0];
            original.finish(run, (0, 0), node, OK);
            original.cluster.state.run(run).logical_date
        });

        let mut restored = original.restore(&[0]).resumed();
        if is_stopped {
            restored.execute(Command::StopJob { tenant: "default".into(), job: "tick".into() });
        }
        restored.fire_all();

        let outcomes = restored.state.tables().outcomes().iter();
        let skips = outcomes.filter(|(_, outcome)| matches!(outcome.kind, OutcomeKind::Skipped(_)));
        assert_eq!(Vec::from_iter(skips.map(|((_, at), skip)| (*at, skip.count))), [(times[2], 2)]);
        assert_eq!(restored.state.tables().runs().len(), 3);
    }
}

/// The upstream jobs have no common period, so each result waits for the leader before `latest` takes it.
#[test]
fn run_of_a_join_is_not_repeated() {
    let mut original = OriginalCluster::new();
    for (name, period) in [("slow", HOUR + HOUR), ("fast", HOUR)] {
        original
            .cluster
            .execute(submit(JobSpec { schedule: every(period, Overlap::AllowAll), ..single(name) }, None));
    }
    let after = UpstreamJobs { join: JoinPolicy::Latest, ..UpstreamJobs::from_entries(["slow", "fast"]) };
    original.cluster.execute(submit(JobSpec { after: Some(after), ..single("both") }, None));
    original.save();

    for _ in 0..5 {
        original.cluster.sleep(HOUR);
        original.cluster.fire_all();
        while let Some(&run) = original.cluster.active().first() {
            original.finish(run, (0, 0), 0, OK);
            original.cluster.fire_all();
        }
    }

    let mut restored = original.restore(&[0, 1]).resumed();
    restored.fire_all();
    assert_eq!(restored.state.tables().runs().len(), original.cluster.state.tables().runs().len());
}

#[test]
fn fired_and_downstream_runs_are_not_repeated() {
    for join in [JoinPolicy::SameRun, JoinPolicy::Latest] {
        let mut original = OriginalCluster::new();
        original
            .cluster
            .execute(submit(JobSpec { schedule: every(HOUR, Overlap::AllowAll), ..single("tick") }, None));
        let after = Some(UpstreamJobs {
            jobs: vec!["tick".into()],
            join,
            on: UpstreamResult::Succeeded,
            ..UpstreamJobs::default()
        });
        let downstream = submit(JobSpec { after, ..single("next") }, None);
        original.save();
        original.cluster.execute(downstream.clone());
        for _ in 0..3 {
            original.cluster.sleep(HOUR);
            original.cluster.fire_all();
            for node in [0, 1] {
                original.finish(original.cluster.active()[0], (0, 0), node, OK);
            }
        }

        // The backup lacks the job `next`, so its three runs would be dropped.
        let mut restored = original.restore(&[1, 0]);
        let forecast = forecast::plan_resume(
            &restored.state,
            &mut SimpleCalendar,
            assignment::date_in_utc,
            restored.now,
            false,
        );
        assert_eq!(
            Vec::from_iter(forecast.diverged_jobs.into_values()),
            [DivergedJob { unknown: true, dropped: 3, ..DivergedJob::default() }]
        );

        // Applying it before the resume saves them. Both jobs then have three finished runs.
        restored.execute(downstream);
        let mut restored = restored.resumed();
        restored.fire_all();
        let tables = restored.state.tables();
        assert_eq!((tables.runs().len(), restored.active().len()), (6, 0), "{join:?}");
        assert!(
            tables
                .outcomes()
                .iter()
                .all(|(_, outcome)| matches!(outcome.kind, OutcomeKind::Run(_)) && outcome.succeeded)
        );
        restored.sleep(HOUR);
        restored.fire_all();
        assert_eq!(restored.active().len(), 1, "the schedule continues");
    }
}

#[test]
fn reruns_only_indexes_of_unreported_node_unless_it_reports_in_time() {
    let mut original = OriginalCluster::new();
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let run = original
        .cluster
        .run(test_job("j", vec![TaskSpec { count: Count::Fixed(3), retry, ..test_task("a", &[]) }]));
    original.save();
    for (index, node, reason) in [(0, 0, BAD), (1, 1, OK), (2, 0, OK)] {
        original.finish(run, (0, index), node, reason);
    }
    original.cluster.sleep(HOUR);
    original.cluster.advance_all();
    original.finish(run, (0, 0), 0, OK);

    // Node 0 reports the successes of index 2 and, at its second attempt, index 0. Index 1 is queued again
    // until node 1 reports it.
    let mut restored = original.restore(&[0]).resumed();
    let step = restored.state.step(restored.step(run, 0));
    assert_eq!((step.succeeded, step.ready(), restored.state.task(step.task(0)).attempts), (2, 1, 2));
    original.report_attempts(&mut restored, 1);
    assert_eq!(restored.resumed().result_of(run), Some(OK));
}

/// Each index of `load` follows the same index of `fetch`. Index 1 has passed both, while index 0 is still
/// fetching and index 2 has not started.
#[test]
fn adopts_items_that_overtook_others() {
    let mut original = OriginalCluster::new();
    let array = |name, after| TaskSpec { count: Count::Fixed(3), ..test_task(name, after) };
    let mut load = array("load", &[0]);
    load.flow.after_each = vec![0];
    load.flow.condition = berth_types::job_spec::Predicate::parse("true").ok();
    let run = original.cluster.run(test_job("j", vec![array("fetch", &[]), load]));
    original.save();

    original.start(run, 0, 0, 0);
    original.finish(run, (0, 1), 0, OK);
    original.cluster.resolve_conditions();
    original.finish(run, (1, 1), 0, OK);

    let restored = original.restore(&[0]).resumed();
    let [fetch, load] = [0, 1].map(|position| restored.state.step(restored.step(run, position)));
    assert_eq!((fetch.live, fetch.ready(), load.succeeded, load.blocked), (1, 1, 1, 2));
}

#[test]
fn does_not_rerun_task_whose_downstream_already_started() {
    let mut original = OriginalCluster::new();
    let run = original.cluster.run(fan_out());
    original.save();

    // The upstream task runs on node 1, which does not report after the restore.
    original.finish(run, (0, 0), 1, OK);
    original.finish(run, (1, 0), 0, OK);
    let live = original.start(run, 1, 1, 0);

    let mut restored = original.restore(&[0]).resumed();
    let first = restored.state.step(restored.step(run, 0));
    assert!(first.state == StepState::Succeeded && first.mark.is_some());
    assert!(
        assignment::resolve(&restored.state, live, assignment::date_in_utc).is_ok(),
        "the node must not stop the attempt"
    );

    restored.end(live, OK);
    assert_eq!(restored.result_of(run), Some(OK));
}

#[test]
fn run_retried_after_backup_keeps_latest_result() {
    for was_finished in [true, false] {
        let mut original = OriginalCluster::new();
        let run = original.cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[])]));
        original.finish(run, (0, 0), 0, BAD);
        original.save();

        // A second backup, if there is one, holds the run after it has failed.
        original.cluster.sleep(HOUR);
        original.finish(run, (1, 0), 0, OK);
        if was_finished {
            original.save();
        }

        let id = original.cluster.state.run(run).id;
        original.cluster.execute(Command::RetryRun(RetryRun {
            run: id,
            from: Vec::new(),
            current: false,
            downstream: false,
            repair: None,
        }));
        original.finish(run, (0, 0), 1, OK);

        assert_eq!(original.restore(&[0, 1]).resumed().result_of(run), Some(OK));
    }
}

/// The group's start takes position 0, so `a` is at position 1 and `b` at 2.
#[test]
fn replays_the_retry_of_a_run_that_ended_with_a_false_condition() {
    let fields = "timeout: 1m
tasks:
  - { name: g, count: 2, tasks: [{ name: a, fake: {} }, { name: b, after: [a], trigger_rule: all_done, fake: {} }] }
  - { name: c, after: [g], if: run.day == 31, fake: {} }";

    let mut original = OriginalCluster::new();
    let handle = original.cluster.run(parse_job("j", fields));
    original.save();

    for (task, reason) in [((1, 0), OK), ((1, 1), BAD), ((2, 0), OK), ((2, 1), OK)] {
        original.finish(handle, task, 0, reason);
    }
    original.cluster.resolve_conditions();
    original.cluster.sleep(HOUR);

    let run = original.cluster.state.run(handle).id;
    let retry = RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
    original.cluster.execute(Command::RetryRun(retry));
    original.finish(handle, (1, 1), 0, OK);
    original.finish(handle, (2, 1), 0, OK);
    original.cluster.resolve_conditions();
    original.cluster.sleep(HOUR);

    assert_eq!(original.restore(&[0, 1]).resumed().result_of(handle), Some(OK));
}

/// Groups take positions of their own, so `a`, `b` and `c` are at 1, 2 and 5. Only the node of `c` reports.
#[test]
fn does_not_rerun_a_group_whose_downstream_already_started() {
    let fields = "tasks:
  - { name: g, if: run.day >= 1, count: 2, tasks: [{ name: a, fake: {} }, { name: b, after: [a], fake: {} }] }
  - { name: h, after: [g], if: run.day >= 1, tasks: [{ name: c, fake: {} }] }";
    let mut original = OriginalCluster::new();
    let handle = original.cluster.run(parse_job("j", fields));
    original.save();
    original.cluster.resolve_conditions();
    [(1, 0), (1, 1), (2, 0), (2, 1)].into_iter().for_each(|task| original.finish(handle, task, 1, OK));
    original.cluster.resolve_conditions();
    original.finish(handle, (5, 0), 0, OK);
    assert_eq!(original.restore(&[0]).resumed().result_of(handle), Some(OK));
}

#[test]
fn replays_cancel_retry_and_mark_from_after_backup() {
    for case in ["cancel", "retry", "mark"] {
        let mut original = OriginalCluster::new();
        let last = TaskSpec { trigger: Trigger::AllDone, ..test_task("last", &[1]) };
        let handle =
            original.cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[0]), last]));
        let run = original.cluster.state.run(handle).id;
        original.save();

        if case == "cancel" {
            let attempt = original.start(handle, 0, 0, 0);
            original.cluster.execute(Command::CancelRun { run, skip_finally: false });
            original.cluster.end(attempt, BAD);
            original.write_journals();
        } else {
            original.finish(handle, (0, 0), 0, BAD);
            original.finish(handle, (2, 0), 0, OK);
            original.cluster.execute(match case {
                "mark" => Command::MarkTask(MarkTask {
                    run,
                    task: "a".into(),
                    succeeded: true,
                    note: String::new(),
                    outputs: Vec::new(),
                }),
                _ => Command::RetryRun(RetryRun {
                    run,
                    from: Vec::new(),
                    current: false,
                    downstream: false,
                    repair: None,
                }),
            });
            original.start(handle, u16::from(case == "mark"), 0, 1);
        }

        // Every step must come back with the same state and the same number of live attempts.
        let restored = original.restore(&[0, 1]).resumed();
        let [was, is] = [&original.cluster, &restored].map(|cluster| {
            [0, 1, 2]
                .map(|position| cluster.state.step(cluster.step(handle, position)))
                .map(|step| (step.state, step.live))
        });
        assert_eq!(was, is, "{case}");
    }
}

#[test]
fn run_keeps_version_when_spec_changes_before_resume() {
    let mut original = OriginalCluster::new();
    original.cluster.execute(submit(single("fan"), None));
    original.save();
    let run = original.cluster.run(single("fan"));
    original.finish(run, (0, 0), 0, OK);
    let mut restored = original.restore(&[0, 1]);
    restored.execute(submit(fan_out(), None));
    assert_eq!(restored.resumed().result_of(run), Some(OK));
}

/// Directories are named `TENANT.VOLUME.TENANT_ID.NUMBER`. The highest number of a known tenant's volume
/// wins.
#[test]
fn volumes_created_after_backup_are_adopted_or_left_alone() {
    let mut original = OriginalCluster::new();
    original.volumes = vec![
        "default.data.0000000000000000.3".into(),
        "default.data.0000000000000000.7".into(),
        "new-tenant.data.0000000000000009.8".into(),
    ];
    let state = original.restore(&[0]).resumed().state.clone();
    assert_eq!(state.volume(TenantHandle(0), "data").unwrap().number, 7);
    assert_eq!(
        **state.tables().unknown_volumes().get(&NodeHandle(0)).unwrap(),
        ["default.data.0000000000000000.3", "new-tenant.data.0000000000000009.8"]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, max_shrink_time: 30_000, ..ProptestConfig::default() })]

    /// The backup is taken at a random point, some attempts are not recovered, and one node reports late.
    #[test]
    fn recovered_successes_never_rerun_and_all_runs_finish(
        steps in prop::collection::vec((random::step(), any::<u16>()), 20..80),
        (saved_at, gaps, late) in (0usize..60, 2u64..12, 0u32..6),
    ) {
        let mut original = OriginalCluster::new();
        for (at, (step, pick)) in steps.iter().enumerate() {
            random::perform(&mut original.cluster, step);
            let placement = random::placement(&original.cluster, *pick, u8::from(pick & 8 == 0));
            original.cluster.execute(Command::Place(placement.into_iter().collect()));
            original.write_journals();
            let ending = original.cluster.state.index().live_attempts().nth(usize::from(pick % 3));
            ending.into_iter().for_each(|attempt| original.cluster.end_with_output(attempt, OK, "k=1\nk=2\n"));
            original.write_journals();
            if at == saved_at {
                original.save();
            }
        }

        // Drop some journal entries, and restore without the late node.
        original.journals.retain(|attempt, _| attempt.0 % gaps != 1);
        let mut restored = original.restore(&Vec::from_iter((0..12).filter(|node| *node != late)));
        for (job, _) in original.cluster.state.tables().jobs().iter().filter(|(_, job)| !job.deleted) {
            restored.execute(submit(original.cluster.state.spec_of(job), None));
        }

        restored.state.limits.transitions = 5;
        let traces = restored.state.tables().recovered().clone();
        let mut restored = restored.resumed();
        original.report_attempts(&mut restored, late);
        let mut restored = restored.resumed();

        restored.state.limits = original.cluster.state.limits;
        let first_new = restored.state.tables().header.next.attempt;
        // Clear the restore state. Otherwise, the new hosts that `settle` registers would also have to report
        // recovered attempts.
        restored.state.tables.header.restore = None;
        random::settle(&mut restored);

        let state = &restored.state;
        let mut again = BTreeMap::new();
        for (handle, attempt) in state.tables().attempts().iter().filter(|(handle, _)| handle.0 >= first_new) {
            let task = state.task(attempt.task);
            let step = state.step(task.step);
            if state.run(step.run).retries.is_some() {
                // A user retried this run, so its tasks are expected to run again.
                continue;
            }
            again.insert((state.run(step.run).id, state.task_spec(step).name.clone(), task.index), handle);
        }
        for (_, (_, trace)) in traces.iter() {
            let task = (trace.labels.run, trace.labels.task.clone(), trace.labels.index);
            let succeeded = matches!(trace.update, Some(AttemptUpdate::Ended { reason: EndReason::Succeeded, .. }));
            prop_assert!(!(succeeded && again.contains_key(&task)), "{trace:?}");
        }
    }
}

#[test]
fn adopting_many_unknown_volumes_updates_their_list_once() {
    let mut original = OriginalCluster::new();
    original.volumes = (0..2_000).map(|number| format!("gone.data.0000000000000009.{number}")).collect();
    original.volumes.extend([
        "gone.data.0000000000000009.0".to_owned(),
        "../x.data.0000000000000009.1".to_owned(),
        "junk".to_owned(),
    ]);
    let restored = original.restore(&[0]);
    let before = crate::table::ACCESSES.get();
    let restored = restored.resumed();

    // Each volume's tenant is looked up twice. An update of the list for each would take two more accesses.
    let accesses_per_volume = (crate::table::ACCESSES.get() - before) / 2_000;
    assert_eq!(accesses_per_volume, 2);
    assert_eq!(restored.state.tables().unknown_volumes().get(&NodeHandle(0)).unwrap().len(), 2_000);
}

/// Recovered attempts get 4 MiB here. One node may fill about half of that, which is four reports of 512 KiB.
#[test]
fn one_node_cannot_fill_the_state_with_recovered_attempts() {
    let mut original = OriginalCluster::new();
    original.cluster.execute(Command::SetStateMemory { bytes: 1 << 20 });
    original.save();

    let run = original.cluster.run(single("j"));
    let attempt = original.start(run, 0, 0, 0);
    let mut restored = original.restore(&[]);

    let mut report = |node: u32, number: u32| {
        let mut recovered = original.journals[&attempt].1.clone();
        recovered.attempt.0 += u64::from(number);
        recovered.labels.index = number;
        recovered.labels.job = "x".repeat(512 << 10);
        let node = NodeHandle(node);
        let epoch = restored.state.node(node).epoch;
        let batch = RecoveredAttempts { node, epoch, attempts: vec![recovered], volumes: None };
        restored.execute(Command::RecordRecoveredAttempts(batch)) == Reply::Done
    };

    assert_eq!((0..8).filter(|number| report(0, *number)).count(), 4);
    assert!(report(1, 8), "other nodes still have room");
}

#[test]
fn forecast_names_a_repair_only_if_the_backup_lacks_it() {
    for is_in_backup in [false, true] {
        let mut original = OriginalCluster::new();
        original.cluster = Lake::with([data_job("a/raw", DAYS, &[])]).cluster;
        original.save();

        original.cluster.execute(Command::Repair(Lake::request("a/raw 2026-03-01")));
        original.cluster.advance_all();
        if is_in_backup {
            original.save();
        }
        let run = original.cluster.active()[0];
        original.start(run, 0, 0, 0);

        let restored = original.restore(&[0]);
        let forecast = forecast::plan_resume(
            &restored.state,
            &mut SimpleCalendar,
            assignment::date_in_utc,
            restored.now,
            false,
        );
        assert_eq!(forecast.diverged_jobs.values().any(|job| job.backfill), !is_in_backup);
    }
}
