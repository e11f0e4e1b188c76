//! How the results of steps and tasks count towards the trigger rules downstream of them (`docs/adr/0100`).

use berth_types::job_spec::{AllowFailure, ResultCounts, StepResult, TaskRole, TaskSpec, TriggerDecision};
use berth_types::model::{Step, StepState, TaskState};
use berth_types::reason::EndReason;

use crate::State;

impl State {
    /// Returns true if the upstream steps of a waiting step allow it to open.
    pub(crate) fn is_triggered(&self, step: &Step) -> bool {
        let spec = self.task_spec(step);
        if step.waits_for == 0 {
            true
        } else if spec.flow.after_each.is_empty() {
            spec.trigger.decide_early(self.upstream_results(step)) == Some(TriggerDecision::Start)
        } else {
            // The trigger rule is applied to each item later.
            self.upstream_steps(step).all(|upstream| {
                upstream.is_settled_for(spec)
                    || (upstream.state == StepState::Open && spec.flow.follows_items_of(upstream.position))
            })
        }
    }

    pub(crate) fn upstream_steps<'a>(&'a self, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
        let run = self.run(step.run);
        self.task_spec(step).after.iter().map(|position| self.step(run.step(*position)))
    }

    /// Returns the steps in a step's `after_each`.
    pub(crate) fn item_upstream_steps<'a>(&'a self, step: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
        let run = self.run(step.run);
        self.task_spec(step).flow.after_each.iter().map(|position| self.step(run.step(*position)))
    }

    /// Tallies the results of the finished tasks in a step's upstream steps.
    pub(crate) fn upstream_results(&self, step: &Step) -> ResultCounts {
        let spec = self.task_spec(step);
        self.upstream_steps(step).map(|upstream| self.results_for(spec, upstream)).sum()
    }

    /// Tallies the results of a step's finished tasks as the trigger rule of `reader` counts them.
    pub(crate) fn results_for(&self, reader: &TaskSpec, step: &Step) -> ResultCounts {
        if step.was_ready && reader.role == TaskRole::Main {
            // A later failure of the service stops its users directly.
            return ResultCounts::one(StepResult::Succeeded);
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
        let counts = match step.result() {
            Some(result) if has_one_result(step) => ResultCounts::one(result),
            _ => ResultCounts {
                succeeded: step.succeeded as usize,
                failed: step.failed as usize,
                skipped: step.skipped as usize,
            },
        };
        let spec = self.task_spec(step);
        let may_be_tolerated = step.tolerated || (!step.is_ended() && spec.flow.allow_failure.is_some());
        if may_be_tolerated && reader.role == TaskRole::OnFailure && spec.role == TaskRole::Main {
            // A failure handler responds only to what fails the run.
            ResultCounts { failed: 0, skipped: counts.skipped + counts.failed, ..counts }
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
        if self.task_spec(step).flow.is_postcondition { self.upstream_steps(step).next() } else { None }
    }

    /// Returns true if a step's `allow_failure` covers the items that have failed in it, or so far in its
    /// `failure_group`. Adds the number of records visited to `reads`.
    pub(crate) fn is_within_failure_limit(&self, step: &Step, reads: &mut usize) -> bool {
        let flow = &self.task_spec(step).flow;
        let covers =
            |failed: u32| flow.allow_failure.is_some_and(|allowed| allowed.covers(failed, step.size));
        if flow.failure_group.is_none() || !covers(step.failed) {
            return covers(step.failed);
        }
        let run = self.run(step.run);
        *reads += usize::from(run.steps);
        let members: Vec<&Step> = run
            .step_handles()
            .map(|member| self.step(member))
            .filter(|member| member.failed > 0 && member.mark.is_none())
            .filter(|member| self.task_spec(member).flow.failure_group == flow.failure_group)
            .collect();
        if covers(members.iter().map(|member| member.failed).fold(0, u32::saturating_add).min(step.size)) {
            return true;
        }
        // The items that a finished member has no records for were abandoned.
        let finished = members.iter().filter(|member| member.finished() == member.size);
        let recorded = finished.map(|member| member.opened).fold(step.size, u32::min);
        let mut failed = vec![false; recorded as usize];
        for member in members {
            for (index, has_failed) in (0..member.opened).zip(&mut failed) {
                *reads += 1;
                *has_failed |= self.item_result(member, index) == Some(StepResult::Failed);
            }
        }
        covers(step.size - recorded + failed.into_iter().map(u32::from).sum::<u32>())
    }

    /// Returns the result of one task of a step, or `None` if it has none yet.
    pub fn item_result(&self, step: &Step, index: u32) -> Option<StepResult> {
        if has_one_result(step) || index >= step.opened {
            return step.result();
        }
        // Only successful tasks are compacted.
        let Some(task) = self.tables.tasks.get(step.task(index)) else { return Some(StepResult::Succeeded) };
        let TaskState::Ended(reason) = &task.state else { return None };
        let is_before_retry =
            step.retries.as_ref().is_some_and(|retries| retries.remaining > 0 && index >= retries.from);
        Some(reason.result()).filter(|result| !(is_before_retry && *result == StepResult::Failed))
    }

    /// Applies an open step's trigger rule to one item. Returns `None` until all of its upstream tasks have finished.
    pub(crate) fn decide_item(&self, step: &Step, index: u32) -> Option<TriggerDecision> {
        let spec = self.task_spec(step);
        if spec.flow.after_each.is_empty() {
            // The rule was met when the step opened.
            return Some(TriggerDecision::Start);
        }
        let results = self.upstream_steps(step).map(|upstream| {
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
    fn item_continues(&self, step: &Step, index: u32) -> bool {
        if has_one_result(step) || index >= step.opened {
            return step.tolerated;
        }
        let stopped = TaskState::Ended(EndReason::UpstreamFailed);
        self.task_spec(step).flow.allow_failure == Some(AllowFailure::Always)
            && self.tables.tasks.get(step.task(index)).is_some_and(|task| task.state != stopped)
    }
}

/// Returns true if a step counts as one task, because it has none or because a user has overridden its result.
fn has_one_result(step: &Step) -> bool {
    step.size == 0 || step.mark.is_some()
}
