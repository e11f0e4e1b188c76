//! Compares random mapped groups with a model that takes one item at a time through the tasks in order. The results must
//! not depend on the order of execution, the work budget, or a cancellation that is followed by a retry.
//!
//! A mapped group runs its member tasks once per item. Here there are always three items. `OK`, `BAD` and
//! `SKIP` are the exits with which a task succeeds, fails or skips itself.

use std::collections::BTreeSet;

use berth_types::job_spec::{Boundary, ResultCounts, StepResult, TriggerDecision, link_groups};
use berth_types::model::Retention;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
struct Member {
    /// A bit for each earlier member that this one follows.
    after: u8,
    trigger: Trigger,
    /// The item for which the condition is false.
    excluded: Option<usize>,
    may_fail: bool,
    /// How the task ends for each item, if it runs.
    exits: [EndReason; 3],
}

impl Member {
    fn upstream(&self, position: u16) -> Vec<u16> {
        (0..position).filter(|earlier| self.after & (1 << earlier) != 0).collect()
    }

    fn spec(&self, position: u16) -> TaskSpec {
        // The group's entry takes position 0 of the job, so the members' positions are shifted by one.
        let mut task = member(
            &format!("g.t{position}"),
            &Vec::from_iter(self.upstream(position).iter().map(|at| at + 1)),
        );
        if !task.after.is_empty() {
            task.trigger = self.trigger;
        }
        task.flow.allow_failure = self.may_fail.then_some(AllowFailure::Always);
        task.flow.condition =
            self.excluded.map(|item| Predicate::parse(&format!("task.index != {item}")).unwrap());
        task
    }
}

fn group_of(members: &[Member], max_parallel: Option<u32>) -> Vec<TaskSpec> {
    let boundary =
        |boundary| TaskSpec { count: member("", &[]).count, ..TaskSpec::for_boundary("g".into(), boundary) };
    let mut exit = boundary(Boundary::Exit);
    exit.placement.max_parallel = max_parallel;
    let members = (0..).zip(members).map(|(position, member)| member.spec(position));
    let mut tasks = Vec::from_iter(std::iter::once(boundary(Boundary::Entry)).chain(members).chain([exit]));
    link_groups(&mut tasks);
    tasks
}

fn members() -> impl Strategy<Value = Vec<Member>> {
    let trigger = prop_oneof![Just(Trigger::AllSuccess), prop::sample::select(&Trigger::ALL[..])];
    let exits = prop::array::uniform3(prop::sample::select(vec![OK, OK, OK, BAD, SKIP]));
    let fields =
        (any::<u8>(), trigger, prop::option::weighted(0.3, 0..3usize), prop::bool::weighted(0.3), exits);
    let member = fields.prop_map(|(after, trigger, excluded, may_fail, exits)| Member {
        after,
        trigger,
        excluded,
        may_fail,
        exits,
    });
    prop::collection::vec(member, 2..6)
}

/// The model: returns each member's result for one item.
fn expected_results(members: &[Member], item: usize) -> Vec<StepResult> {
    // Each member's result, and whether it is a failure that the item continues after.
    let mut results: Vec<(StepResult, bool)> = Vec::new();
    for (position, member) in (0..).zip(members) {
        let trigger = member.spec(position).trigger;
        let upstream = member.upstream(position).into_iter().map(|at| results[usize::from(at)]);
        let counted = upstream.filter(|(_, continues)| !(*continues && trigger.forbids_failure()));
        results.push(match trigger.decide(counted.map(|(result, _)| ResultCounts::one(result)).sum()) {
            TriggerDecision::Fail => (StepResult::NotRun, false),
            TriggerDecision::Reject => (StepResult::Rejected, false),
            TriggerDecision::Skip => (StepResult::Skipped, false),
            TriggerDecision::Start if member.excluded == Some(item) || member.exits[item] == SKIP => {
                (StepResult::Skipped, false)
            }
            TriggerDecision::Start if member.exits[item] == BAD => (StepResult::Failed, member.may_fail),
            TriggerDecision::Start => (StepResult::Succeeded, false),
        });
    }
    results.into_iter().map(|(result, _)| result).collect()
}

/// Takes one action per pick, until the run has finished.
fn drive(run: &mut Scenario, members: &[Member], picks: impl Iterator<Item = usize>) {
    for pick in picks {
        if run.result().is_some() {
            return;
        }
        let state = &run.cluster.state;
        let steps = || state.task_steps(state.run(run.run));
        let ready_items =
            steps().flat_map(|step| state.index().ready_tasks_of(step)).map(|task| state.task(task).index);
        let limit = state.group_limit(run.step(0)).unwrap_or(3);
        assert!(BTreeSet::from_iter(ready_items).len() <= limit as usize, "too many items are in progress");

        // One ready task per queued step, as (member, item). A step without a ready record offers its next
        // unopened item.
        let steps = state.index().queue().iter().map(|key| state.step(key.step));
        let ready: Vec<(u16, u32)> = steps
            .map(|step| {
                (
                    step.position - 1,
                    state
                        .index()
                        .ready_tasks_of(step)
                        .last()
                        .map_or(step.opened, |task| state.task(task).index),
                )
            })
            .collect();

        // One choice beyond the ready tasks stands for the leader's work on conditions and timers.
        match ready.get(pick % (ready.len() + 1)) {
            Some(&(position, index)) => {
                run.finish(position, index, members[usize::from(position)].exits[index as usize].clone(), "")
            }
            None => {
                run.cluster.execute(Command::ResolveConditions(run.cluster.evaluate_conditions()));
                run.cluster.advance();
            }
        }
    }
}

fn assert_finished(run: &Scenario) {
    let state = &run.cluster.state;
    let steps = Vec::from_iter(state.run(run.run).step_handles().map(|step| state.step(step)));
    let tasks =
        Vec::from_iter(state.tables().tasks().iter().map(|(_, task)| (task.step, task.index, &task.state)));
    assert!(run.result().is_some(), "the run is stuck: {steps:?} {tasks:?}");
}

fn assert_matches_model(run: &Scenario, members: &[Member]) {
    assert_finished(run);
    for item in 0..3 {
        for (position, expected) in (0..).zip(expected_results(members, item as usize)) {
            assert_eq!(
                run.cluster.state.item_result(run.step(position), item),
                Some(expected),
                "t{position}[{item}]"
            );
        }
    }
    let fails = (0..3).flat_map(|item| expected_results(members, item).into_iter().zip(members)).any(
        |(result, member)| result == StepResult::NotRun || (result == StepResult::Failed && !member.may_fail),
    );
    assert_eq!(run.result() != Some(OK), fails);
}

/// Returns the latest attempt of each of these items in each step.
fn attempts_of(run: &Scenario, items: &[u32]) -> Vec<Option<AttemptHandle>> {
    let state = &run.cluster.state;
    let steps = state.task_steps(state.run(run.run));
    steps
        .flat_map(|step| items.iter().map(move |item| Some(state.attempt_numbered(step, *item, None)?.0)))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn mapped_group_matches_model(
        mut members in members(),
        picks in prop::collection::vec(0..60usize, 0..20),
        transitions in prop::sample::select(vec![3, 10_000]),
        max_parallel in prop::option::of(1..3u32),
        cancels: bool,
        compacts: bool,
        interruption in prop::option::of(0..8usize),
    ) {
        let mut cluster = Cluster::new();
        cluster.state.limits.transitions = transitions;
        let mut run = Scenario::on(cluster, test_job("j", group_of(&members, max_parallel)));

        // Run in a random order, perhaps cancel and retry, and then finish. 500 actions are ample for at most
        // 15 tasks.
        drive(&mut run, &members, picks.into_iter());
        if cancels {
            run.cancel();
            run.cluster.advance_all();
            if run.result() != Some(OK) {
                run.retry(None);
            }
        }
        drive(&mut run, &members, 0..500);
        assert_matches_model(&run, &members);

        // Remember the attempts of the items without failures, which no retry may repeat.
        let sound: Vec<u32> =
            (0..3).filter(|item| !expected_results(&members, *item as usize).contains(&StepResult::Failed)).collect();
        let before = attempts_of(&run, &sound);
        if compacts {
            run.compact_arrays();
        }

        // Once the causes are fixed, one retry clears the run's failures and another the tolerated ones.
        let exits = members.iter_mut().flat_map(|member| &mut member.exits);
        exits.filter(|exit| **exit == BAD).for_each(|exit| *exit = OK);

        if let Some(actions) = interruption
            && run.states().contains(&Failed)
        {
            run.retry(None);
            drive(&mut run, &members, 0..actions);
            run.cancel();
            run.cluster.advance_all();
        }

        for _ in 0..2 {
            if run.result() != Some(OK) || run.states().contains(&Failed) {
                run.retry(None);
                drive(&mut run, &members, 0..500);
                assert_finished(&run);
            }
        }

        assert_matches_model(&run, &members);
        prop_assert_eq!(attempts_of(&run, &sound), before, "an item without failures ran again");

        // No task record may outlast the run's retention.
        run.cluster.sleep(Retention::DEFAULT.failed);
        run.cluster.advance_all();
        prop_assert!(run.cluster.state.tables().tasks().is_empty());
    }
}
