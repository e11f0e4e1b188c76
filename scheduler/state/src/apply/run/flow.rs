//! Conditions, and arrays whose tasks become ready one by one (`docs/adr/0099`, `docs/adr/0100`).
//!
//! ```text
//!   Blocked(Upstream) ── trigger rule met ──> Blocked(Condition) ── `if` is true ──> Ready
//!          └── skipped or failed                     └── skipped or failed
//! ```

use std::ops::Range;

use berth_types::command::reply::Reply;
use berth_types::command::{ConditionResult, Verdict};
use berth_types::id::StepHandle;
use berth_types::model::{BlockedOn, StepState, Task, TaskState, Timer, WorkItem};
use berth_types::reason::{EndReason, REASON_TEXT_MAX, SkipReason};

use crate::apply::Change;
use crate::conditions::Pending;
use crate::shares::SharedResource;
use crate::state::TASK_BYTES;

impl Change<'_> {
    /// Applies the leader's results, ignoring outdated ones. Those beyond the budget stay pending.
    pub(in crate::apply) fn resolve_conditions(&mut self, results: Vec<ConditionResult>) -> Reply {
        for ConditionResult { step: handle, index, retries, verdict } in results {
            if !self.try_spend() {
                break;
            }
            let Some(step) = self.state.tables.steps.get(handle) else { continue };
            if !self.state.index.conditions.contains(&Pending::new(&self.state.tables, handle, index))
                || self.state.run(step.run).times_retried() != retries
            {
                continue;
            }
            let end = self.stop_reason(step).or(match verdict {
                Verdict::True => None,
                Verdict::False => Some(EndReason::Skipped(SkipReason::Condition)),
                Verdict::Error(message) => {
                    Some(EndReason::StartFailed(message.into()).truncate_text(REASON_TEXT_MAX))
                }
            });
            match (index.map(|index| step.task(index)), end) {
                (Some(task), None) => self.ready_task(task),
                (Some(task), Some(reason)) => self.end_task(task, reason),
                (None, None) => self.open_step(handle),
                (None, Some(reason)) => self.end_waiting_step(handle, reason),
            }
        }
        Reply::Done
    }

    /// Sets whether a whole step waits for the leader to evaluate its condition.
    pub(super) fn set_awaits_condition(&mut self, handle: StepHandle, awaits: bool) {
        if self.state.step(handle).awaits_condition != awaits {
            self.state.tables.steps.update(handle, |step| step.awaits_condition = awaits);
            self.index_condition(handle, None, awaits);
        }
    }

    pub(in crate::apply) fn index_condition(
        &mut self,
        step: StepHandle,
        index: Option<u32>,
        is_pending: bool,
    ) {
        let key = Pending::new(&self.state.tables, step, index);
        if is_pending {
            self.state.index.conditions.insert(key);
        } else {
            self.state.index.conditions.remove(&key);
        }
    }

    /// Returns the steps that list a step in `after_each`, and charges for visiting them.
    pub(super) fn item_dependents_of(&mut self, handle: StepHandle) -> Vec<StepHandle> {
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        let positions = self.state.spec_record(run.spec).item_dependents(step.position);
        let dependents: Vec<StepHandle> = positions.map(|position| run.step(position)).collect();
        self.spend_on_reads(dependents.len());
        dependents
    }

    /// Has the tasks that wait for one finished task reconsidered at the end of the command.
    pub(super) fn release_next_items(&mut self, handle: StepHandle, index: u32) {
        for dependent in self.item_dependents_of(handle) {
            // A task without a record is considered when it gets one.
            if index < self.state.step(dependent).opened {
                self.spend_saturating(1);
                self.to_release.push((dependent, index..index + 1));
            }
        }
    }

    /// Has all blocked tasks of a step reconsidered at the end of the command.
    pub(in crate::apply) fn release_all_items(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        if step.state == StepState::Open && self.state.task_spec(step).flow.is_per_item() {
            self.to_release.push((handle, 0..step.size));
        }
    }

    /// Applies the trigger rule to the blocked tasks with these indexes, and creates their records if necessary. A work
    /// item continues beyond the budget.
    pub(in crate::apply) fn release_items(&mut self, handle: StepHandle, indexes: Range<u32>) {
        let Some(step) = self.state.tables.steps.get(handle) else { return };
        let mut reads = 0;
        let may_release = step.blocked > 0 && self.state.may_run(step) && self.has_budget();
        if may_release && !self.is_adopting && self.is_requeuing_items(step, &mut reads) {
            self.arm(self.now, Timer::RetryStep(handle));
        } else {
            self.release_range(handle, indexes);
        }
        // Charge afterwards, so that a large run cannot use up the budget without making progress.
        self.spend_on_reads(reads);
    }

    fn release_range(&mut self, handle: StepHandle, indexes: Range<u32>) {
        for index in indexes.clone() {
            let Some(step) = self.state.tables.steps.get(handle) else { return };
            // The indexes may date from before a retry. The tasks of a step that must stop are left to `sweep_run`.
            if step.blocked == 0
                || index > step.opened
                || index >= step.size
                || !self.state.may_run(step)
                || self.stop_reason(step).is_some()
            {
                break;
            }
            let rest = WorkItem::Release { step: handle, from: index, until: indexes.end };
            if !self.has_budget() && !self.is_adopting {
                return self.enqueue_work(rest);
            }
            if index == step.opened {
                let tenant = self.state.tenant_of_step(step);
                if let Err(error) = self.state.check_share(tenant, SharedResource::Memory, TASK_BYTES) {
                    if !self.sweep_step(handle, &EndReason::StartFailed(error.to_string().into())) {
                        self.enqueue_work(rest);
                    }
                    return;
                }
                self.spend_saturating(1);
                self.create_task(Task::new(handle, index, TaskState::Blocked(BlockedOn::Upstream)));
            }
            self.release_item(handle, index);
        }
        if self.state.tables.steps.get(handle).is_some() {
            self.close_if_done(handle);
        }
    }

    fn release_item(&mut self, handle: StepHandle, index: u32) {
        self.spend_on_reads(4 * (1 + self.state.task_spec(self.state.step(handle)).after.len()));
        let step = self.state.step(handle);
        let task = step.task(index);
        if self
            .state
            .tables
            .tasks
            .get(task)
            .is_none_or(|task| task.state != TaskState::Blocked(BlockedOn::Upstream))
        {
            return;
        }
        let Some(decision) = self.state.decide_item(step, index) else { return };
        let next = match decision.end_reason() {
            Some(reason) => TaskState::Ended(reason),
            None if self.state.task_spec(step).flow.condition.is_some() => {
                TaskState::Blocked(BlockedOn::Condition)
            }
            None => TaskState::Ready,
        };
        self.spend_saturating(1);
        self.set_task_state(task, next);
    }
}
