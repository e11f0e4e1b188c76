//! The evaluator: decides from the results of its upstream tasks whether a step or an item starts (`docs/design/jobs.md`).
//!
//! First runs, retries and marks all use `decide` and `decide_item`.
//!
//! A step is one entry of a job's `tasks` within a run, and an item is one index of a step that is an array.
//! A step's trigger rule, such as `all_success` or `one_success`, maps the counts of its upstream results to
//! a decision: start, or end without running. This module computes the counts, and changes nothing.
//!
//! `decide` says whether a step opens. If the step follows an array item by item (`after_each`), it opens as
//! soon as that array has, and `decide_item` then applies the rule to each index.
//!
//! A group of tasks has two synthetic steps: an entry, which must succeed before its members start, and an
//! exit, which combines their results. A failure is "tolerated" if `allow_failure` covers it, and a "mark" is
//! a result that a user has set by hand.

use berth_types::job_spec::{
    AllowFailure, ResultCounts, StepResult, TaskRole, TaskSpec, Trigger, TriggerDecision,
};
use berth_types::model::{Run, Step, StepState, TaskState};
use berth_types::reason::EndReason;

use super::groups::{closed_gate, exits_of};
use crate::{State, hooks};

/// Applies the trigger rule of a step that has not opened. Returns `None` while unfinished tasks can change the decision.
pub(super) fn decide(state: &State, step: &Step) -> Option<TriggerDecision> {
    let spec = state.task_spec(step);

    // A member of a group waits for the group's entry, and does not run unless that has succeeded. An entry
    // with a result for each item is left to `decide_item`.
    if let Some(entry) = state.entry_of(step).filter(|entry| entry.has_one_result())
        && let Some(decision) = closed_gate(entry.result(state.task_spec(entry))?)
    {
        return Some(decision);
    }

    let is_settled = |upstream: &Step| upstream.is_settled_for(spec);
    if spec.is_exit() && spec.flow.after_each.is_empty() {
        // An exit has no rule. It gets its result when it opens.
        return (step.waits_for == 0).then_some(TriggerDecision::Start);
    }

    if !spec.flow.after_each.is_empty() {
        let has_opened = |upstream: &Step| {
            is_settled(upstream)
                || (upstream.state == StepState::Open && spec.flow.follows_items_of(upstream.position))
        };
        if step.waits_for > 0 && !upstream_steps(state, step).all(has_opened) {
            return None;
        }
        // The rule is then applied to each item.
        if spec.is_exit() || has_upstream_items(state, step) {
            return Some(TriggerDecision::Start);
        }
    } else if step.waits_for > 0 && !is_skipped_without_services(state, step) {
        // Some upstream steps are unfinished, but the results so far may already decide the rule. A rule that
        // fails on any failure must ignore unfinished arrays, because their failures may yet be tolerated.
        let known = dependency_steps(state, step)
            .filter(|upstream| is_settled(upstream) || !spec.trigger.forbids_failure());
        return spec.trigger.decide_early(known.map(|upstream| results_for(state, spec, upstream)).sum());
    }

    Some(spec.trigger.decide(upstream_results(state, step)))
}

/// Returns true if a step waits only for services, but a skipped task already keeps it from starting. Waiting would
/// start the services for nothing.
fn is_skipped_without_services(state: &State, step: &Step) -> bool {
    let spec = state.task_spec(step);
    let is_pending =
        |upstream: &Step| !upstream.is_settled_for(spec) && state.task_spec(upstream).service.is_none();
    spec.trigger == Trigger::AllSuccess
        && hooks::run_services(state, state.run(step.run)).is_some()
        && !upstream_steps(state, step).any(is_pending)
        && spec.trigger.decide(upstream_results(state, step)) != TriggerDecision::Start
}

/// Returns what `decide` would decide for a finished step if it were waiting again.
pub(super) fn decide_again(state: &State, step: &Step) -> Option<TriggerDecision> {
    let spec = state.task_spec(step);
    let is_waiting = upstream_steps(state, step).any(|upstream| !upstream.is_settled_for(spec));
    decide(state, &Step::new(step.run, step.position, is_waiting.into()))
}

/// Returns true if a user has rejected an approval of this run or of one of its child runs.
pub(super) fn has_rejection(state: &State, run: &Run) -> bool {
    state.task_steps(run).any(|step| step.rejected > 0 && step.mark.is_none())
}

pub(crate) fn upstream_steps<'a>(state: &'a State, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
    let run = state.run(step.run);
    state.task_spec(step).after.iter().map(|position| state.step(run.step(*position)))
}

/// Returns the upstream steps that a step's trigger rule counts.
fn dependency_steps<'a>(state: &'a State, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
    let run = state.run(step.run);
    state.task_spec(step).dependencies().map(|position| state.step(run.step(position)))
}

/// Returns true if a step follows an array item by item that has a result for each item.
pub(super) fn has_upstream_items(state: &State, step: &Step) -> bool {
    item_upstream_steps(state, step).any(|upstream| upstream.size > 0)
}

/// Returns the steps that a step follows item by item.
pub(crate) fn item_upstream_steps<'a>(
    state: &'a State,
    step: &Step,
) -> impl Iterator<Item = &'a Step> + use<'a> {
    let run = state.run(step.run);
    state.task_spec(step).flow.after_each.iter().map(|position| state.step(run.step(*position)))
}

/// Tallies the results of the finished tasks in a step's upstream steps.
fn upstream_results(state: &State, step: &Step) -> ResultCounts {
    let spec = state.task_spec(step);
    dependency_steps(state, step).map(|upstream| results_for(state, spec, upstream)).sum()
}

/// Tallies the results of a step's finished tasks as the trigger rule of `reader` counts them.
pub(super) fn results_for(state: &State, reader: &TaskSpec, step: &Step) -> ResultCounts {
    if step.was_ready && reader.role == TaskRole::Main {
        // The step is a service, and becoming ready is its success. If it fails later, the tasks that use it
        // are stopped directly, not through their trigger rules.
        return ResultCounts::one(StepResult::Succeeded);
    }

    if let Some(counts) = results_of_checked_failure(state, reader, step) {
        return counts;
    }

    let spec = state.task_spec(step);
    let mut counts = step.results(spec);
    if spec.is_exit() && counts.overall() != StepResult::Skipped {
        // A group is skipped only if all of its work is, whether that is divided into tasks or into items.
        counts.skipped = 0;
    }

    if reader.role == TaskRole::OnFailure && spec.role == TaskRole::Main && spec.service.is_none() {
        results_for_failure_handler(state, step, counts)
    } else if spec.service.is_some() && reader.role != TaskRole::Main {
        // A service succeeds by being stopped when it is no longer needed. `on_failure` and `finally` tasks
        // must not take that for successful work.
        ResultCounts { succeeded: 0, ..counts }
    } else if step.tolerated {
        reader.trigger.tolerate(counts)
    } else {
        counts
    }
}

/// If a step checks the postconditions of a task that has failed, returns the results that it takes from that task.
fn results_of_checked_failure(state: &State, reader: &TaskSpec, step: &Step) -> Option<ResultCounts> {
    let checked = checked_step(state, step)?;
    if step.mark.is_some() {
        return None;
    }

    // Downstream steps depend on the check instead of on the task. If the task has failed, the check has
    // merely not run. Report the task's failure, so that a rule that responds to failures sees it.
    if step.is_ended() && checked.state == StepState::Failed && !checked.tolerated {
        return Some(ResultCounts::one(results_for(state, reader, checked).overall()));
    }

    // Postconditions that hold do not turn a failure into a success.
    let postconditions_hold = step.first_failure.is_none() && (step.is_ended() || step.finished() > 0);
    if checked.tolerated && postconditions_hold {
        return Some(ResultCounts { skipped: 0, ..results_for(state, reader, checked) });
    }
    None
}

/// Adjusts a step's `counts` for an `on_failure` task, which responds to exactly what fails the run. That includes a
/// rejection, but not a failure that is tolerated.
fn results_for_failure_handler(state: &State, step: &Step, counts: ResultCounts) -> ResultCounts {
    // If a group may tolerate the failure, its exit reports it instead.
    let is_left_to_group =
        |exit: &Step| exit.position != step.position && state.task_spec(exit).flow.allow_failure.is_some();
    let may_be_tolerated = step.tolerated
        || (!step.is_ended() && state.task_spec(step).flow.allow_failure.is_some())
        || exits_of(state, step).any(is_left_to_group);

    let ResultCounts { succeeded, failed, not_run, rejected, skipped } = counts;
    if may_be_tolerated || step.first_failure.is_none() {
        let skipped = skipped + failed + not_run + rejected;
        return ResultCounts { succeeded, skipped, ..ResultCounts::default() };
    }

    ResultCounts { failed: failed + rejected, rejected: 0, ..counts }
}

/// Returns the step whose postconditions a step checks.
pub(super) fn checked_step<'a>(state: &'a State, step: &Step) -> Option<&'a Step> {
    if state.task_spec(step).flow.is_postcondition { dependency_steps(state, step).next() } else { None }
}

/// Returns true if a step's `allow_failure` covers its failures. It never covers tasks that did not run.
pub(super) fn is_failure_allowed(state: &State, step: &Step) -> bool {
    let allowed = state.task_spec(step).flow.allow_failure;
    allowed.is_some_and(|allowed| allowed.covers(step.failed, step.size))
        && step.not_run == 0
        && (step.size > 0 || step.first_failure != Some(EndReason::UpstreamFailed))
}

impl State {
    /// Returns true if a step has postconditions that have not been found to hold. Its own success then counts for nothing.
    pub(crate) fn has_unmet_postconditions(&self, step: &Step) -> bool {
        let run = self.run(step.run);
        let next = step.position + 1;
        let has_check =
            self.spec(run.spec).tasks.get(usize::from(next)).is_some_and(|task| task.flow.is_postcondition);
        has_check && self.step(run.step(next)).state != StepState::Succeeded
    }

    /// Returns the result of one task of a step, or `None` if it has none yet.
    pub fn item_result(&self, step: &Step, index: u32) -> Option<StepResult> {
        let spec = self.task_spec(step);
        // Marking an array as succeeded does not make up for the items that it has skipped.
        let is_skipped = || {
            index < step.opened && matches!(item_end_reason(self, step, index), Some(EndReason::Skipped(_)))
        };

        if step.has_one_result() && !is_skipped() {
            return step.result(spec);
        }

        if index >= step.opened {
            // Only a step that was stopped ends without a record for each task.
            return step.is_ended().then_some(StepResult::NotRun);
        }

        let reason = item_end_reason(self, step, index)?;
        Some(spec.classify(ResultCounts::one(reason.result())).overall())
    }
}

/// Returns true if a finished item of a step would fail the run. Unlike its result, this tells an approval that was
/// rejected from a task that was skipped for lack of one.
pub(super) fn has_item_failed(state: &State, step: &Step, index: u32) -> bool {
    if step.has_one_result() || index >= step.opened {
        return step.state == StepState::Failed
            && state.item_result(step, index) != Some(StepResult::Skipped);
    }
    item_end_reason(state, step, index).is_some_and(EndReason::is_failure)
}

/// Returns why the task with an index below `step.opened` ended, or `None` if it has not, or is about to be retried.
pub(super) fn item_end_reason<'a>(state: &'a State, step: &Step, index: u32) -> Option<&'a EndReason> {
    // A missing record was compacted, which happens only to successful tasks.
    let Some(task) = state.tables.tasks().get(step.task(index)) else { return Some(&EndReason::Succeeded) };
    let TaskState::Ended(reason) = &task.state else { return None };

    // A retry requeues failed tasks in index order, over several log entries, and has got as far as `from`.
    let is_before_retry =
        step.retries.as_ref().is_some_and(|retries| retries.remaining > 0 && index >= retries.from);
    if is_before_retry && reason.is_failure() { None } else { Some(reason) }
}

/// Applies an open step's trigger rule to one item. Returns `None` until all of its upstream tasks have finished.
pub(super) fn decide_item(state: &State, step: &Step, index: u32) -> Option<TriggerDecision> {
    let spec = state.task_spec(step);
    if spec.flow.after_each.is_empty() {
        // The rule was met when the step opened.
        return Some(TriggerDecision::Start);
    }

    if spec.is_exit() {
        let has_finished =
            upstream_steps(state, step).all(|member| state.item_result(member, index).is_some());
        return has_finished.then_some(TriggerDecision::Start);
    }

    if let Some(entry) = state.entry_of(step)
        && let Some(decision) = closed_gate(state.item_result(entry, index)?)
    {
        return Some(decision);
    }

    let results = dependency_steps(state, step).map(|upstream| {
        if !spec.flow.follows_items_of(upstream.position) {
            return upstream.is_settled_for(spec).then(|| results_for(state, spec, upstream));
        }
        let counts = ResultCounts::one(state.item_result(upstream, index)?);
        Some(if item_continues(state, upstream, index) { spec.trigger.tolerate(counts) } else { counts })
    });
    Some(spec.trigger.decide(results.sum::<Option<ResultCounts>>()?))
}

/// Returns true if `allow_failure: true` lets an item continue after failing in this step. An item that an earlier
/// step has stopped stays stopped.
pub(super) fn item_continues(state: &State, step: &Step, index: u32) -> bool {
    if step.has_one_result() || index >= step.opened {
        return step.tolerated;
    }

    let stopped = TaskState::Ended(EndReason::UpstreamFailed);
    state.task_spec(step).flow.allow_failure == Some(AllowFailure::Always)
        && state.tables.tasks().get(step.task(index)).is_some_and(|task| task.state != stopped)
}
