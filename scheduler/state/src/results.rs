//! The evaluator: decides from the results of its upstream tasks whether a step or an item starts (`docs/adr/0135`).
//!
//! First runs, retries and marks all use [`State::decide`] and [`State::decide_item`].

use berth_types::job_spec::{
    AllowFailure, ResultCounts, StepResult, TaskRole, TaskSpec, Trigger, TriggerDecision,
};
use berth_types::model::{Run, Step, StepState, TaskState};
use berth_types::reason::EndReason;

use crate::State;
use crate::groups::closed_gate;

impl State {
    /// Applies the trigger rule of a step that has not opened. Returns `None` while unfinished tasks can change the decision.
    pub(crate) fn decide(&self, step: &Step) -> Option<TriggerDecision> {
        let spec = self.task_spec(step);
        if let Some(entry) = self.entry_of(step).filter(|entry| entry.has_one_result())
            && let Some(decision) = closed_gate(entry.result(self.task_spec(entry))?)
        {
            return Some(decision);
        }
        let is_settled = |upstream: &Step| upstream.is_settled_for(spec);
        if spec.is_exit() && spec.flow.after_each.is_empty() {
            // An exit has no rule. It gets its result when it opens.
            return (step.waits_for == 0).then_some(TriggerDecision::Start);
        } else if !spec.flow.after_each.is_empty() {
            let has_opened = |upstream: &Step| {
                is_settled(upstream)
                    || (upstream.state == StepState::Open && spec.flow.follows_items_of(upstream.position))
            };
            if step.waits_for > 0 && !self.upstream_steps(step).all(has_opened) {
                return None;
            }
            // The rule is then applied to each item.
            if spec.is_exit() || self.has_upstream_items(step) {
                return Some(TriggerDecision::Start);
            }
        } else if step.waits_for > 0 && !self.is_skipped_without_services(step) {
            // A failure in an unfinished array may yet be tolerated.
            let known = self
                .dependency_steps(step)
                .filter(|upstream| is_settled(upstream) || !spec.trigger.forbids_failure());
            return spec.trigger.decide_early(known.map(|upstream| self.results_for(spec, upstream)).sum());
        }
        Some(spec.trigger.decide(self.upstream_results(step)))
    }

    /// Returns true if a step waits only for services, but a skipped task already keeps it from starting. Waiting would
    /// start the services for nothing.
    fn is_skipped_without_services(&self, step: &Step) -> bool {
        let spec = self.task_spec(step);
        let is_pending =
            |upstream: &Step| !upstream.is_settled_for(spec) && self.task_spec(upstream).service.is_none();
        spec.trigger == Trigger::AllSuccess
            && self.run_services(self.run(step.run)).is_some()
            && !self.upstream_steps(step).any(is_pending)
            && spec.trigger.decide(self.upstream_results(step)) != TriggerDecision::Start
    }

    /// Returns what [`State::decide`] would decide for a finished step if it were waiting again.
    pub(crate) fn decide_again(&self, step: &Step) -> Option<TriggerDecision> {
        let spec = self.task_spec(step);
        let is_waiting = self.upstream_steps(step).any(|upstream| !upstream.is_settled_for(spec));
        self.decide(&Step::new(step.run, step.position, is_waiting.into()))
    }

    /// Returns true if a user has rejected an approval of this run or of one of its child runs.
    pub(crate) fn has_rejection(&self, run: &Run) -> bool {
        self.task_steps(run).any(|step| step.rejected > 0 && step.mark.is_none())
    }

    pub(crate) fn upstream_steps<'a>(&'a self, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
        let run = self.run(step.run);
        self.task_spec(step).after.iter().map(|position| self.step(run.step(*position)))
    }

    /// Returns the upstream steps that a step's trigger rule counts.
    fn dependency_steps<'a>(&'a self, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
        let run = self.run(step.run);
        self.task_spec(step).dependencies().map(|position| self.step(run.step(position)))
    }

    /// Returns true if a step follows an array item by item that has a result for each item.
    pub(crate) fn has_upstream_items(&self, step: &Step) -> bool {
        self.item_upstream_steps(step).any(|upstream| upstream.size > 0)
    }

    /// Returns the steps that a step follows item by item.
    pub(crate) fn item_upstream_steps<'a>(&'a self, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
        let run = self.run(step.run);
        self.task_spec(step).flow.after_each.iter().map(|position| self.step(run.step(*position)))
    }

    /// Tallies the results of the finished tasks in a step's upstream steps.
    pub(crate) fn upstream_results(&self, step: &Step) -> ResultCounts {
        let spec = self.task_spec(step);
        self.dependency_steps(step).map(|upstream| self.results_for(spec, upstream)).sum()
    }

    /// Tallies the results of a step's finished tasks as the trigger rule of `reader` counts them.
    pub(crate) fn results_for(&self, reader: &TaskSpec, step: &Step) -> ResultCounts {
        if step.was_ready && reader.role == TaskRole::Main {
            // A later failure of the service stops its users directly.
            return ResultCounts::one(StepResult::Succeeded);
        }
        if let Some(checked) = self.checked_step(step).filter(|_| step.is_ended() && step.mark.is_none())
            && checked.state == StepState::Failed
            && !checked.tolerated
        {
            // The check stands for the task, whose own failure must start a fallback.
            return ResultCounts::one(self.results_for(reader, checked).overall());
        }
        if let Some(checked) = self.checked_step(step)
            && checked.tolerated
            && step.first_failure.is_none()
            && step.mark.is_none()
            && (step.is_ended() || step.finished() > 0)
        {
            // Postconditions that hold do not turn a failure into a success.
            return ResultCounts { skipped: 0, ..self.results_for(reader, checked) };
        }
        let spec = self.task_spec(step);
        let mut counts = step.results(spec);
        if spec.is_exit() && counts.overall() != StepResult::Skipped {
            // A group is skipped only if all of its work is, whether that is divided into tasks or into items.
            counts.skipped = 0;
        }
        if reader.role == TaskRole::OnFailure && spec.role == TaskRole::Main && spec.service.is_none() {
            // A failure handler responds to exactly what fails the run, which includes a rejection.
            // If a group may tolerate the failure, its exit reports it instead.
            let is_left_to_group = |exit: &Step| {
                exit.position != step.position && self.task_spec(exit).flow.allow_failure.is_some()
            };
            let may_be_tolerated = step.tolerated
                || (!step.is_ended() && spec.flow.allow_failure.is_some())
                || self.exits_of(step).any(is_left_to_group);
            let ResultCounts { succeeded, failed, not_run, rejected, skipped } = counts;
            if may_be_tolerated || step.first_failure.is_none() {
                ResultCounts {
                    succeeded,
                    skipped: skipped + failed + not_run + rejected,
                    ..ResultCounts::default()
                }
            } else {
                ResultCounts { failed: failed + rejected, rejected: 0, ..counts }
            }
        } else if spec.service.is_some() && reader.role != TaskRole::Main {
            // The release of a service says nothing about the run's work.
            ResultCounts { succeeded: 0, ..counts }
        } else if step.tolerated {
            reader.trigger.tolerate(counts)
        } else {
            counts
        }
    }

    /// Returns the step whose postconditions a step checks.
    pub(crate) fn checked_step(&self, step: &Step) -> Option<&Step> {
        if self.task_spec(step).flow.is_postcondition { self.dependency_steps(step).next() } else { None }
    }

    /// Returns true if a step's `allow_failure` covers its failures. It never covers tasks that did not run.
    pub(crate) fn is_failure_allowed(&self, step: &Step) -> bool {
        let allowed = self.task_spec(step).flow.allow_failure;
        allowed.is_some_and(|allowed| allowed.covers(step.failed, step.size))
            && step.not_run == 0
            && (step.size > 0 || step.first_failure != Some(EndReason::UpstreamFailed))
    }

    /// Returns the result of one task of a step, or `None` if it has none yet.
    pub fn item_result(&self, step: &Step, index: u32) -> Option<StepResult> {
        let spec = self.task_spec(step);
        // Marking an array as succeeded does not make up for the items that it has skipped.
        let is_skipped = || {
            index < step.opened && matches!(self.item_end_reason(step, index), Some(EndReason::Skipped(_)))
        };
        if step.has_one_result() && !is_skipped() {
            return step.result(spec);
        }
        if index >= step.opened {
            // Only a step that was stopped ends without a record for each task.
            return step.is_ended().then_some(StepResult::NotRun);
        }
        let reason = self.item_end_reason(step, index)?;
        Some(spec.classify(ResultCounts::one(reason.result())).overall())
    }

    /// Returns true if a finished item of a step would fail the run. Unlike its result, this tells an approval that was
    /// rejected from a task that was skipped for lack of one.
    pub(crate) fn has_item_failed(&self, step: &Step, index: u32) -> bool {
        if step.has_one_result() || index >= step.opened {
            return step.state == StepState::Failed
                && self.item_result(step, index) != Some(StepResult::Skipped);
        }
        self.item_end_reason(step, index).is_some_and(EndReason::is_failure)
    }

    /// Returns why the task with an index below `step.opened` ended, or `None` if it has not, or is about to be retried.
    pub(crate) fn item_end_reason(&self, step: &Step, index: u32) -> Option<&EndReason> {
        // Only successful tasks are compacted.
        let Some(task) = self.tables.tasks.get(step.task(index)) else { return Some(&EndReason::Succeeded) };
        let TaskState::Ended(reason) = &task.state else { return None };
        let is_before_retry =
            step.retries.as_ref().is_some_and(|retries| retries.remaining > 0 && index >= retries.from);
        Some(reason).filter(|reason| !(is_before_retry && reason.is_failure()))
    }

    /// Applies an open step's trigger rule to one item. Returns `None` until all of its upstream tasks have finished.
    pub(crate) fn decide_item(&self, step: &Step, index: u32) -> Option<TriggerDecision> {
        let spec = self.task_spec(step);
        if spec.flow.after_each.is_empty() {
            // The rule was met when the step opened.
            return Some(TriggerDecision::Start);
        }
        if spec.is_exit() {
            let has_finished =
                self.upstream_steps(step).all(|member| self.item_result(member, index).is_some());
            return has_finished.then_some(TriggerDecision::Start);
        }
        if let Some(entry) = self.entry_of(step)
            && let Some(decision) = closed_gate(self.item_result(entry, index)?)
        {
            return Some(decision);
        }
        let results = self.dependency_steps(step).map(|upstream| {
            if !spec.flow.follows_items_of(upstream.position) {
                return upstream.is_settled_for(spec).then(|| self.results_for(spec, upstream));
            }
            let counts = ResultCounts::one(self.item_result(upstream, index)?);
            Some(if self.item_continues(upstream, index) { spec.trigger.tolerate(counts) } else { counts })
        });
        Some(spec.trigger.decide(results.sum::<Option<ResultCounts>>()?))
    }

    /// Returns true if `allow_failure: true` lets an item continue after failing in this step. An item that an earlier
    /// step has stopped stays stopped.
    pub(crate) fn item_continues(&self, step: &Step, index: u32) -> bool {
        if step.has_one_result() || index >= step.opened {
            return step.tolerated;
        }
        let stopped = TaskState::Ended(EndReason::UpstreamFailed);
        self.task_spec(step).flow.allow_failure == Some(AllowFailure::Always)
            && self.tables.tasks.get(step.task(index)).is_some_and(|task| task.state != stopped)
    }
}
