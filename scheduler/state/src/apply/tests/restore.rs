//! A cluster that is restored from a backup takes over what its nodes have done since.

pub(super) mod former;

use std::collections::BTreeMap;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, MarkTask, RetryRun};
use berth_types::fixtures::{PlainCalendar, a_job, a_task};
use berth_types::id::{NodeHandle, TenantHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{After, Count, JobSpec, Join, Notify, Overlap, Retry, TaskSpec, Trigger, Upon};
use berth_types::model::{OutcomeKind, StepState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use proptest::prelude::*;

use self::former::Former;
use super::random;
use crate::assignment;
use crate::forecast::{self, Stray};
use crate::testing::{every, submit};

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);
const HOUR: Millis = Millis::from_secs(3600);

fn single(name: &str) -> JobSpec {
    a_job(name, vec![a_task("a", &[])])
}

/// The outputs of `a` make an array of `b`.
fn fan_out() -> JobSpec {
    let env = vec![("V".into(), Template::parse("${task.value}").unwrap())];
    let array = TaskSpec { count: Count::LengthOf { task: 0, key: "k".into() }, env, ..a_task("b", &[0]) };
    a_job("fan", vec![a_task("a", &[]), array])
}

#[test]
fn nothing_is_placed_before_the_resume_and_that_waits_for_all_nodes() {
    let mut former = Former::new();
    let run = former.cluster.run(single("j"));
    former.save();
    let mut restored = former.restore(&[0]);
    let task = restored.task(run, 0, 0);
    assert_eq!(restored.place(task, NodeHandle(0)), None);
    let refused = restored.ask(Command::Resume { force: false });
    assert!(matches!(refused, Reply::Refused(Refusal::InUse(why)) if why.contains(": n1.")));
    let mut restored = restored.resumed();
    assert_eq!(restored.place(task, NodeHandle(1)), None, "its traces are still missing");
    assert!(restored.place(task, NodeHandle(0)).unwrap().0 > 1_000_000);
}

#[test]
fn a_run_ends_if_its_files_are_gone_and_then_the_node_of_a_task_that_was_adopted_late() {
    let mut former = Former::new();
    let env = vec![("DIR".into(), Template::parse("${run.dir}").unwrap())];
    let run =
        former.cluster.run(a_job("j", vec![TaskSpec { count: Count::Fixed(2), env, ..a_task("a", &[]) }]));
    former.save();
    former.start(run, (0, 0), 1);
    let adopted = former.start(run, (0, 1), 1);
    let mut restored = former.restore(&[0]).resumed();
    restored.place(restored.task(run, 0, 0), NodeHandle(0)).unwrap();
    former.send_traces(&mut restored, 1);
    let mut restored = restored.resumed();
    for node in [0, 1] {
        assert!(restored.state.attempt(adopted).is_live());
        restored.lose(NodeHandle(node));
        restored.ask(Command::RemoveNode { node: format!("n{node}"), dead: true });
    }
    restored.advance_all();
    assert!(restored.end_of(run).is_some());
}

#[test]
fn a_run_from_after_the_backup_goes_on_with_its_id_its_user_and_its_attempts() {
    let mut former = Former::new();
    former.cluster.ask(submit(fan_out(), None));
    former.save();
    let run = former.cluster.run(fan_out());
    former.finish(run, (0, 0), 1, OK);
    let live = [former.start(run, (1, 0), 0), former.start(run, (1, 1), 1)];
    let mut restored = former.restore(&[0, 1]);
    let other = restored.run(single("other"));
    let forecast = forecast::of_resume(&restored.state, &mut PlainCalendar, restored.now);
    assert_eq!((forecast.going_on, forecast.ended, forecast.to_run.len()), (2, 1, 1));
    let mut restored = restored.resumed();
    assert_ne!(restored.state.run(other).user, former.cluster.state.run(run).user);
    for attempt in live {
        let order = |state| assignment::resolve(state, attempt, assignment::day_in_utc).unwrap();
        assert_eq!(order(&restored.state), order(&former.cluster.state));
        restored.end(attempt, OK);
    }
    assert_eq!(restored.state.end_of_run(former.cluster.state.run(run).id), Some(&OK));
}

#[test]
fn what_ended_in_time_is_not_timed_out_by_the_outage_and_nobody_is_told_again() {
    let mut former = Former::new();
    let notify = Some(vec![Notify::always("ops")]);
    let run = former.cluster.run(JobSpec { timeout: Some(Millis(5000)), notify, ..fan_out() });
    former.save();
    for (task, reason) in [((0, 0), OK), ((1, 0), OK), ((1, 1), BAD)] {
        former.finish(run, task, 0, reason);
    }
    former.cluster.pass(HOUR);
    let restored = former.restore(&[0, 1]).resumed();
    assert_eq!(restored.end_of(run), Some(BAD));
    assert_eq!([&former.cluster, &restored].map(|cluster| cluster.state.tables().notices.len()), [1, 0]);
}

#[test]
fn instants_that_fired_and_the_runs_that_followed_them_do_not_run_again() {
    for join in [Join::SameRun, Join::Latest] {
        let mut former = Former::new();
        former
            .cluster
            .ask(submit(JobSpec { schedule: every(HOUR, Overlap::AllowAll), ..single("tick") }, None));
        let after = Some(After { jobs: vec!["tick".into()], join, on: Upon::Succeeded });
        let follower = submit(JobSpec { after, ..single("next") }, None);
        former.save();
        former.cluster.ask(follower.clone());
        for _ in 0..3 {
            former.cluster.pass(HOUR);
            former.cluster.fire_all();
            for node in [0, 1] {
                former.finish(former.cluster.active()[0], (0, 0), node, OK);
            }
        }
        let mut restored = former.restore(&[1, 0]);
        let forecast = forecast::of_resume(&restored.state, &mut PlainCalendar, restored.now);
        assert_eq!(
            Vec::from_iter(forecast.strays.into_values()),
            [Stray { unknown: true, dropped: 3, ..Stray::default() }]
        );
        restored.ask(follower);
        let mut restored = restored.resumed();
        restored.fire_all();
        let tables = restored.state.tables();
        assert_eq!((tables.runs.len(), restored.active().len()), (6, 0), "{join:?}");
        assert!(
            tables
                .outcomes
                .iter()
                .all(|(_, outcome)| matches!(outcome.kind, OutcomeKind::Run(_)) && outcome.succeeded)
        );
        restored.pass(HOUR);
        restored.fire_all();
        assert_eq!(restored.active().len(), 1, "the schedule goes on");
    }
}

#[test]
fn only_the_indexes_of_a_silent_node_run_again_and_not_if_it_comes_before_their_turn() {
    let mut former = Former::new();
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let run =
        former.cluster.run(a_job("j", vec![TaskSpec { count: Count::Fixed(3), retry, ..a_task("a", &[]) }]));
    former.save();
    for (index, node, reason) in [(0, 0, BAD), (1, 1, OK), (2, 0, OK)] {
        former.finish(run, (0, index), node, reason);
    }
    former.cluster.pass(HOUR);
    former.cluster.advance_all();
    former.finish(run, (0, 0), 0, OK);
    let mut restored = former.restore(&[0]).resumed();
    let step = restored.state.step(restored.step(run, 0));
    assert_eq!((step.succeeded, step.ready(), restored.state.task(step.task(0)).attempts), (2, 1, 2));
    former.send_traces(&mut restored, 1);
    assert_eq!(restored.resumed().end_of(run), Some(OK));
}

#[test]
fn a_task_does_not_run_again_after_one_that_stands_on_it() {
    let mut former = Former::new();
    let run = former.cluster.run(fan_out());
    former.save();
    former.finish(run, (0, 0), 1, OK);
    former.finish(run, (1, 0), 0, OK);
    let live = former.start(run, (1, 1), 0);
    let mut restored = former.restore(&[0]).resumed();
    let first = restored.state.step(restored.step(run, 0));
    assert!(first.state == StepState::Succeeded && first.mark.is_some());
    assert!(
        assignment::resolve(&restored.state, live, assignment::day_in_utc).is_ok(),
        "the node must keep it"
    );
    restored.end(live, OK);
    assert_eq!(restored.end_of(run), Some(OK));
}

#[test]
fn a_run_that_was_retried_after_the_backup_has_its_later_end() {
    for was_over in [true, false] {
        let mut former = Former::new();
        let run = former.cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[])]));
        former.finish(run, (0, 0), 0, BAD);
        former.save();
        former.cluster.pass(HOUR);
        former.finish(run, (1, 0), 0, OK);
        if was_over {
            former.save();
        }
        let id = former.cluster.state.run(run).id;
        former.cluster.ask(Command::RetryRun(RetryRun {
            run: id,
            from: Vec::new(),
            current: false,
            downstream: false,
            repair: None,
        }));
        former.finish(run, (0, 0), 1, OK);
        assert_eq!(former.restore(&[0, 1]).resumed().end_of(run), Some(OK));
    }
}

#[test]
fn a_cancel_a_retry_and_a_mark_from_after_the_backup_count() {
    for case in ["cancel", "retry", "mark"] {
        let mut former = Former::new();
        let last = TaskSpec { trigger: Trigger::AllDone, ..a_task("last", &[1]) };
        let handle = former.cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[0]), last]));
        let run = former.cluster.state.run(handle).id;
        former.save();
        if case == "cancel" {
            let attempt = former.start(handle, (0, 0), 0);
            former.cluster.ask(Command::CancelRun { run });
            former.cluster.end(attempt, BAD);
            former.write_journals();
        } else {
            former.finish(handle, (0, 0), 0, BAD);
            former.finish(handle, (2, 0), 0, OK);
            former.cluster.ask(match case {
                "mark" => Command::MarkTask(MarkTask {
                    run,
                    task: "a".into(),
                    succeeded: true,
                    note: String::new(),
                }),
                _ => Command::RetryRun(RetryRun {
                    run,
                    from: Vec::new(),
                    current: false,
                    downstream: false,
                    repair: None,
                }),
            });
            former.start(handle, (u16::from(case == "mark"), 0), 1);
        }
        let restored = former.restore(&[0, 1]).resumed();
        let [was, is] = [&former.cluster, &restored].map(|cluster| {
            [0, 1, 2]
                .map(|place| cluster.state.step(cluster.step(handle, place)))
                .map(|step| (step.state, step.live))
        });
        assert_eq!(was, is, "{case}");
    }
}

#[test]
fn a_run_keeps_its_version_when_a_newer_spec_is_applied_before_the_resume() {
    let mut former = Former::new();
    former.cluster.ask(submit(single("fan"), None));
    former.save();
    let run = former.cluster.run(single("fan"));
    former.finish(run, (0, 0), 0, OK);
    let mut restored = former.restore(&[0, 1]);
    restored.ask(submit(fan_out(), None));
    assert_eq!(restored.resumed().end_of(run), Some(OK));
}

#[test]
fn volumes_from_after_the_backup_are_adopted_or_stay() {
    let mut former = Former::new();
    former.volumes = vec!["default.data.3".into(), "default.data.7".into(), "new-tenant.data.8".into()];
    let state = former.restore(&[0]).resumed().state;
    assert_eq!(state.volume(TenantHandle(0), "data").unwrap().number, 7);
    assert_eq!(
        **state.tables().unknown_volumes.get(&NodeHandle(0)).unwrap(),
        ["default.data.3", "new-tenant.data.8"]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 30_000, ..ProptestConfig::default() })]

    /// The backup is of any moment, any traces are missing, and one node comes late.
    #[test]
    fn no_task_runs_again_whose_latest_trace_is_a_success_and_everything_can_still_end(
        steps in prop::collection::vec((random::step(), any::<u16>()), 20..80),
        (saved_at, gaps, late) in (0usize..60, 2u64..12, 0u32..6),
    ) {
        let mut former = Former::new();
        for (at, (step, pick)) in steps.iter().enumerate() {
            random::perform(&mut former.cluster, step);
            let placement = random::placement(&former.cluster, *pick, u8::from(pick & 8 == 0));
            former.cluster.ask(Command::Place(placement.into_iter().collect()));
            former.write_journals();
            let ending = former.cluster.state.index().live_attempts().nth(usize::from(pick % 3));
            ending.into_iter().for_each(|attempt| former.cluster.end_with_output(attempt, OK, "k=1\nk=2\n"));
            former.write_journals();
            if at == saved_at {
                former.save();
            }
        }
        former.journals.retain(|attempt, _| attempt.0 % gaps != 1);
        let mut restored = former.restore(&Vec::from_iter((0..12).filter(|node| *node != late)));
        for (job, _) in former.cluster.state.tables().jobs.iter() {
            restored.ask(submit(former.cluster.state.spec_of(job), None));
        }
        restored.state.ceilings.transitions = 5;
        let traces = restored.state.tables().traces.clone();
        let mut restored = restored.resumed();
        former.send_traces(&mut restored, late);
        let mut restored = restored.resumed();
        restored.state.ceilings = former.cluster.state.ceilings;
        let first_new = restored.state.tables().header.next.attempt;
        // The new machines on which everything ends would have to send traces, too.
        restored.state.tables.header.restore = None;
        random::settle(&mut restored);

        let state = &restored.state;
        let mut again = BTreeMap::new();
        for (handle, attempt) in state.tables().attempts.iter().filter(|(handle, _)| handle.0 >= first_new) {
            let task = state.task(attempt.task);
            let step = state.step(task.step);
            if state.run(step.run).retries.is_some() {
                // A person has asked for that.
                continue;
            }
            again.insert((state.run(step.run).id, state.task_spec(step).name.clone(), task.index), handle);
        }
        for (_, (_, trace)) in traces.iter() {
            let task = (trace.labels.run, trace.labels.task.clone(), trace.labels.index);
            let succeeded = matches!(trace.update, Some(berth_types::command::AttemptUpdate::Ended { reason: EndReason::Succeeded, .. }));
            prop_assert!(!(succeeded && again.contains_key(&task)), "{trace:?}");
        }
    }
}
