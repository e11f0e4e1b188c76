//! Task groups, and the limits on which items of a group or an array may start (`docs/design/jobs.md#groups`).
//!
//! A run has one step for each task of its spec. A group adds two synthetic steps, its "boundaries", which
//! execute nothing. The members may start only once the entry has succeeded. The exit waits for all members,
//! and combines their results into the one that downstream tasks see.
//!
//! ```text
//!   upstream ──> entry ──> member ──> member ──> exit ──> downstream
//! ```
//!
//! A mapped group runs once for each item of a list. Its members and its exit are arrays, and each item
//! passes through them independently, at its own index. An item is finished when the exit's task with that
//! index is, so the exit is where `max_parallel` and `fail_fast` count items.

use berth_types::job_spec::{Group, ResultCounts, StepResult, TriggerDecision};
use berth_types::model::{Run, Step, StepState};
use berth_types::reason::{EndReason, SkipReason};

use super::results::{has_item_failed, item_continues, item_end_reason, upstream_steps};
use crate::State;

impl State {
    /// Returns the steps of a run without the entries and exits of its groups.
    pub fn task_steps<'a>(&'a self, run: &Run) -> impl DoubleEndedIterator<Item = &'a Step> + use<'a> {
        // A run that is being compacted has lost some of its steps.
        let steps = run.step_handles().filter_map(|step| self.tables.steps().get(step));
        steps.filter(|step| self.task_spec(step).boundary().is_none())
    }

    /// Returns the entry that must succeed before a step starts, or `None` for an exit or a step outside all groups.
    pub fn entry_of(&self, step: &Step) -> Option<&Step> {
        let spec = self.task_spec(step);
        if spec.is_exit() {
            return None;
        }

        let group = spec.flow.group?;
        self.tables.steps().get(self.run(step.run).step(group.entry))
    }

    /// Returns the tasks of the group that a step is the entry or the exit of, including those of nested groups.
    pub fn members_of<'a>(&'a self, boundary: &Step) -> impl Iterator<Item = &'a Step> + use<'a> {
        let run = self.run(boundary.run);
        let job = self.spec(run.spec);
        own_group(self, boundary).into_iter().flat_map(move |group| {
            let is_member = move |at: &u16| {
                let task = &job.tasks[usize::from(*at)];
                task.boundary().is_none() && job.groups_of(task).any(|around| around == group)
            };
            (group.entry..group.exit).filter(is_member).filter_map(|at| self.tables.steps().get(run.step(at)))
        })
    }

    /// Returns true if a step has failed, but its own `allow_failure` or that of a group keeps it from failing the run.
    pub fn is_tolerated(&self, step: &Step) -> bool {
        step.tolerated || (step.state == StepState::Failed && exits_of(self, step).any(|exit| exit.tolerated))
    }

    /// Returns the number of a step's tolerated failures. A step that failed before it had tasks counts as one.
    pub fn tolerated_failures(&self, step: &Step) -> u32 {
        if !self.is_tolerated(step) {
            return 0;
        }
        if step.failed == 0 { 1 } else { step.own_failures() }
    }

    /// Returns the `max_parallel` of the mapped group around a step.
    pub fn group_limit(&self, step: &Step) -> Option<u32> {
        self.task_spec(limiting_exit(self, step)?).placement.max_parallel
    }

    /// Returns the highest index that the `max_parallel` of a step's group admits, or `None` if it admits all.
    ///
    /// The admitted items are the first `max_parallel` unfinished ones. With a limit of 2, and items 0 and 2
    /// finished, they are 1 and 3, and the result is 3. Unlike a counter of running items, this needs no
    /// correction when a retry reopens an item.
    pub fn last_admitted_item(&self, step: &Step) -> Option<u32> {
        let limit = self.group_limit(step)?;
        let exit = limiting_exit(self, step).filter(|exit| !is_abandoned(exit))?;

        // The exit's size is unknown until it opens. The items from `opened` on have no record, and are
        // unfinished.
        let size = if exit.state == StepState::Waiting { u32::MAX } else { exit.size };
        let with_record = self.index.open_tasks_of(exit).map(|task| self.task(task).index);
        with_record.chain(exit.opened..size).nth(limit as usize - 1)
    }
}

/// Returns the group that a step is the entry or the exit of.
pub(super) fn own_group(state: &State, step: &Step) -> Option<Group> {
    let spec = state.task_spec(step);
    spec.boundary()?;
    let record = state.spec_record(state.run(step.run).spec);
    record.spec.tasks[usize::from(record.position_of(&spec.name)?)].flow.group
}

/// Returns the exits of the groups that a step belongs to, from the innermost to the outermost.
pub(super) fn exits_of<'a>(state: &'a State, step: &'a Step) -> impl Iterator<Item = &'a Step> {
    let run = state.run(step.run);
    let spec = state.task_spec(step);
    let own = if spec.is_entry() { own_group(state, step) } else { None };
    let groups = own.into_iter().chain(state.spec(run.spec).groups_of(spec));
    groups.filter_map(|group| state.tables.steps().get(run.step(group.exit)))
}

/// Returns the result of a group, or of one of its items, whose tasks have all finished.
pub(super) fn group_result(state: &State, exit: &Step, index: Option<u32>) -> EndReason {
    // `all` counts the results of all members, and `blocking` only of those with a failure that is not
    // tolerated.
    let mut all = ResultCounts::default();
    let mut blocking = ResultCounts::default();
    for member in upstream_steps(state, exit) {
        let spec = state.task_spec(member);
        let counts = match index {
            Some(index) => state.item_result(member, index).map(ResultCounts::one).unwrap_or_default(),
            None => member.results(spec),
        };
        // The entry's success only means that the group has started. Counting it would make a group succeed
        // whose members were all skipped.
        let counts = if spec.is_entry() { ResultCounts { succeeded: 0, ..counts } } else { counts };
        all = [all, counts].into_iter().sum();

        let blocks = match index {
            Some(index) => has_item_failed(state, member, index) && !item_continues(state, member, index),
            None => member.state == StepState::Failed && !member.tolerated,
        };
        if blocks {
            blocking = [blocking, counts].into_iter().sum();
        }
    }

    let task = state.task_spec(exit);
    let name = || task.name.clone().into();
    let approvals = || state.members_of(exit).filter(|member| state.task_spec(member).approval().is_some());
    let has_expired = approvals().any(|approval| has_timed_out_as_skipped(state, approval, index));

    // Tolerating a failure must not let the tasks after the group pass an approval that was never given.
    let lacks_approval = task.flow.allow_failure.is_some()
        && (has_expired
            || approvals().any(|approval| match index {
                Some(index) => state.item_result(approval, index) == Some(StepResult::NotRun),
                None => approval.results(state.task_spec(approval)).not_run > 0,
            }));

    if blocking == ResultCounts::default() {
        if all.rejected > 0 {
            EndReason::Skipped(SkipReason::NotApproved)
        } else if has_expired || all.overall() == StepResult::Skipped {
            EndReason::Skipped(SkipReason::Upstream)
        } else {
            EndReason::Succeeded
        }
    } else if all.rejected > 0 || (lacks_approval && all.failed > 0) {
        EndReason::Rejected(name())
    } else if all.failed > 0 {
        EndReason::ChildFailed(name())
    } else {
        EndReason::UpstreamFailed
    }
}

fn has_timed_out_as_skipped(state: &State, step: &Step, index: Option<u32>) -> bool {
    match index.filter(|index| *index < step.opened) {
        Some(index) => item_end_reason(state, step, index) == Some(&EndReason::Skipped(SkipReason::Timeout)),
        None => step.skip_reason == Some(SkipReason::Timeout),
    }
}

/// Returns the exit of the mapped group around a step, if that group has `max_parallel` or `fail_fast`.
pub(super) fn limiting_exit<'a>(state: &'a State, step: &'a Step) -> Option<&'a Step> {
    if state.task_spec(step).flow.after_each.is_empty() {
        return None;
    }

    exits_of(state, step).find(|exit| {
        let spec = state.task_spec(exit);
        spec.flow.fail_fast || spec.placement.max_parallel.is_some()
    })
}

/// Returns true if an array or the exit of a group has `fail_fast`, and more failures than it tolerates.
pub(super) fn has_failed_fast(state: &State, step: &Step) -> bool {
    exceeds_failure_limit(state, step, step.own_failures())
}

/// Returns true if `failed` items make an array or the exit of a group stop its other items.
pub(super) fn exceeds_failure_limit(state: &State, step: &Step, failed: u32) -> bool {
    let flow = &state.task_spec(step).flow;
    flow.fail_fast
        && failed > 0
        && !flow.allow_failure.is_some_and(|allowed| allowed.covers(failed, step.size))
}

/// Returns true if a task must not start, because `fail_fast` has stopped its item before the item's first task started.
pub(super) fn is_halted(state: &State, step: &Step, index: u32) -> bool {
    if state.task_spec(step).boundary().is_some() {
        return false;
    }

    // An index below `opened` has had a record. If that is gone, it was compacted, which means that the task
    // ran.
    let has_started = |step: &Step| {
        index < step.opened && state.tables.tasks().get(step.task(index)).is_none_or(|task| task.attempts > 0)
    };
    match limiting_exit(state, step) {
        Some(exit) => {
            (has_failed_fast(state, exit) || is_abandoned(exit)) && !state.members_of(exit).any(has_started)
        }
        None => has_failed_fast(state, step) && !has_started(step),
    }
}

/// Returns the decision for the members of a group whose entry has this result, or `None` if they may start.
pub(super) fn closed_gate(entry: StepResult) -> Option<TriggerDecision> {
    match entry {
        StepResult::Succeeded => None,
        StepResult::Failed | StepResult::NotRun => Some(TriggerDecision::Fail),
        StepResult::Rejected => Some(TriggerDecision::Reject),
        StepResult::Skipped => Some(TriggerDecision::Skip),
    }
}

/// Returns true if an exit no longer tracks its items, for example because its tenant has no memory for their records.
fn is_abandoned(exit: &Step) -> bool {
    exit.opened < exit.size && exit.finished() == exit.size
}
