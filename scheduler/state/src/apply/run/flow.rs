//! Conditions, and arrays whose tasks become ready one by one (`docs/adr/0099`, `docs/adr/0136`).
//!
//! ```text
//!   Blocked(Upstream) ── trigger rule met ──> Blocked(Condition) ── `if` is true ──> Ready
//!          └── skipped or failed                     └── skipped or failed
//! ```

use std::ops::Range;

use berth_types::command::reply::Reply;
use berth_types::command::{ConditionResult, Verdict};
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::Boundary;
use berth_types::model::{BlockedOn, Step, StepState, Task, TaskState, Timer, WorkItem};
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
            match (index, end) {
                (Some(index), None) => {
                    self.set_task_state(step.task(index), self.state_on_start(step, index))
                }
                (Some(index), Some(reason)) => self.end_task(step.task(index), reason),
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

    /// Returns the steps that follow a step item by item, and charges for visiting them.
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

    /// Has the items reconsidered that `max_parallel` admits or `fail_fast` stops, after an item has finished in an array or
    /// in the exit of a group.
    pub(super) fn apply_item_limits(&mut self, handle: StepHandle, reason: &EndReason) {
        let step = self.state.step(handle);
        let spec = self.state.task_spec(step);
        let limit = spec.placement.max_parallel.filter(|_| spec.is_exit());
        if (limit.is_none() && !spec.flow.fail_fast) || !self.state.may_run(step) {
            return;
        }
        let failed_before = step.failed.saturating_sub(step.not_run + 1);
        let is_own_failure = reason.is_failure() && *reason != EndReason::UpstreamFailed;
        if is_own_failure
            && self.state.has_failed_fast(step)
            && !self.state.exceeds_failure_limit(step, failed_before)
        {
            self.release_all_items(handle);
            self.release_members(handle, None);
        } else if let Some(limit) = limit
            && let Some(index) = self.state.last_admitted_item(step)
        {
            self.spend_on_reads(limit as usize);
            self.release_members(handle, Some(index));
        }
    }

    /// Has one item, or all of them, reconsidered in each task of the group that a step is the exit of.
    pub(super) fn release_members(&mut self, exit: StepHandle, index: Option<u32>) {
        let exit = self.state.step(exit);
        let run = self.state.run(exit.run);
        let open = self.state.members_of(exit).filter(|step| step.state == StepState::Open);
        let ranges = Vec::from_iter(
            open.map(|step| (run.step(step.position), index.map_or(0..step.size, |at| at..at + 1))),
        );
        self.spend_on_reads(ranges.len());
        self.to_release.extend(ranges);
    }

    /// Ends a task that is ready if `fail_fast` has stopped its item. Returns true if it did.
    pub(in crate::apply) fn halt_ready_task(&mut self, handle: StepHandle, task: TaskHandle) -> bool {
        let step = self.state.step(handle);
        let record = self
            .state
            .task_spec(step)
            .flow
            .is_per_item()
            .then(|| self.state.tables.tasks.get(task))
            .flatten();
        let is_halted = record
            .is_some_and(|task| task.state == TaskState::Ready && self.state.is_halted(step, task.index));
        if is_halted {
            self.end_task(task, EndReason::UpstreamFailed);
        }
        is_halted
    }

    /// Returns the next state of a task whose trigger rule and condition hold.
    fn state_on_start(&self, step: &Step, index: u32) -> TaskState {
        match self.state.task_spec(step).boundary() {
            Some(Boundary::Entry) => TaskState::Ended(EndReason::Succeeded),
            Some(Boundary::Exit) => TaskState::Ended(self.state.group_result(step, Some(index))),
            None if self.state.is_halted(step, index) => TaskState::Ended(EndReason::UpstreamFailed),
            None => TaskState::Ready,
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
        if may_release
            && !self.is_adopting
            && let Some(other) = self.requeuing_step(step, &mut reads)
        {
            // The other step's timer may come after this one, and would then never get any budget.
            if self.state.may_run(self.state.step(other)) {
                self.ready_failed_tasks(other);
            }
            self.arm(self.now, Timer::RetryStep(handle));
        } else {
            self.release_range(handle, indexes);
        }
        // Charge afterwards, so that a large run cannot use up the budget without making progress.
        self.spend_on_reads(reads);
    }

    fn release_range(&mut self, handle: StepHandle, indexes: Range<u32>) {
        let Some(step) = self.state.tables.steps.get(handle) else { return };
        // Without budget, nothing is released below.
        let is_limited =
            self.state.task_spec(step).boundary().is_none() && (self.has_budget() || self.is_adopting);
        let last_admitted = is_limited.then(|| self.state.last_admitted_item(step)).flatten();
        let may_halt = self.state.has_failed_fast(self.state.limiting_exit(step).unwrap_or(step));
        let scanned = self.state.group_limit(step).filter(|_| is_limited).unwrap_or(0);
        for index in indexes.clone() {
            let Some(step) = self.state.tables.steps.get(handle) else { return };
            // The indexes may date from before a retry. The tasks of a step that must stop are left to `sweep_run`.
            if (step.blocked == 0 && !(may_halt && step.ready() > 0))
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
            self.release_item(handle, index, last_admitted.is_none_or(|last| index <= last));
        }
        self.spend_on_reads(scanned as usize);
        if self.state.tables.steps.get(handle).is_some() {
            self.close_if_done(handle);
        }
    }

    /// `is_admitted` is false while the `max_parallel` of a group holds the item back.
    fn release_item(&mut self, handle: StepHandle, index: u32, is_admitted: bool) {
        self.spend_on_reads(4 * (1 + self.state.task_spec(self.state.step(handle)).after.len()));
        let task = self.state.step(handle).task(index);
        if self.halt_ready_task(handle, task) {
            return self.spend_saturating(1);
        }
        let step = self.state.step(handle);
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
            None if self.state.is_halted(step, index) => TaskState::Ended(EndReason::UpstreamFailed),
            None if !is_admitted => return,
            None if self.state.task_spec(step).flow.condition.is_some() => {
                TaskState::Blocked(BlockedOn::Condition)
            }
            None => self.state_on_start(step, index),
        };
        self.spend_saturating(1);
        self.set_task_state(task, next);
    }
}
