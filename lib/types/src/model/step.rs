//! Step records: the progress of one entry of a job's task list within one run.
//!
//! A step has one *task* per array index, and each execution of a task is an *attempt*. The step is `Waiting`
//! for its upstream steps, then `Open` while its tasks may run, and finally succeeded, failed or skipped.
//!
//! An array can have a million tasks, so the state machine tracks them with counters and creates task records
//! lazily. The number of ready tasks is not stored, and is what remains of `size`:
//!
//! ```text
//! size = ready + blocked + live + backoff + to_retry + succeeded + failed + skipped
//! ```

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{NodeHandle, RunHandle, TaskHandle};
use crate::job_spec::{ResultCounts, StepResult, TaskRole, TaskSpec};
use crate::model::{ItemMark, Mark, PreviousTasks, StepRetries};
use crate::reason::{EndReason, SkipReason};
use crate::time::{Millis, Timestamp};

/// The instance of one spec task within a run, covering all its array indexes. An index gets its own task
/// record when it is first placed, or as soon as the step opens if its tasks become ready one by one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub run: RunHandle,
    /// The position of the task in the spec.
    pub position: u16,
    pub state: StepState,
    pub times: StepTimes,
    /// The number of unfinished upstream steps.
    pub waits_for: u16,
    /// The number of tasks (array indexes) in the step. It is known once the step is open, that is, eligible
    /// to run.
    pub size: u32,
    /// The handle of the task with index 0. The other tasks have consecutive handles.
    pub first_task: TaskHandle,
    /// The number of tasks that have a record. They are the tasks with the lowest indexes.
    pub opened: u32,
    /// The number of tasks with a live attempt.
    pub live: u32,
    /// The number of tasks waiting for a retry.
    pub backoff: u32,
    /// The total number of attempts, including those before a retry of the step. For a service task, only
    /// the retained attempts count.
    pub attempts: u32,
    /// The number of tasks compacted to a [`crate::model::DoneTask`], including those from before a retry of
    /// the step.
    pub done: u32,
    /// The number of tasks that succeeded.
    pub succeeded: u32,
    /// The number of tasks that failed or were cancelled.
    pub failed: u32,
    /// The number of tasks that were skipped.
    pub skipped: u32,
    /// The number of task records that have ended because an upstream task failed. Unlike `failed`, this and `rejected`
    /// include the tasks that a retry has yet to requeue.
    pub not_run: u32,
    /// The number of task records that have ended because a user rejected them.
    pub rejected: u32,
    /// The number of the `skipped` tasks that lacked an approval.
    pub not_approved: u32,
    /// The number of tasks that wait for their upstream items or their condition, with or without a record.
    pub blocked: u32,
    /// Set while the step waits only for the leader to evaluate its condition.
    pub awaits_condition: bool,
    /// Set if the step failed within its `allow_failure`, so that it does not fail the run.
    pub tolerated: bool,
    /// Set once all tasks of a run-scoped service have been ready at the same time.
    pub was_ready: bool,
    /// Set once no unfinished step uses a run-scoped service. Its tasks then stop, and count as succeeded.
    pub released: bool,
    /// Set from the interruption of a gang until none of its tasks is live or backing off. None is placed meanwhile.
    pub restarting: bool,
    /// Why the step, or the first of its skipped tasks, was skipped.
    pub skip_reason: Option<SkipReason>,
    /// The end reason of the first failed task.
    pub first_failure: Option<EndReason>,
    /// Up to [`MISSING_ON_MAX`] nodes that are known to lack the binary or image. Placement avoids them.
    pub missing_on: Option<Arc<Vec<NodeHandle>>>,
    /// Set if every eligible node lacks the binary or image. Tasks are then placed on any node, so that they
    /// fail instead of waiting forever.
    pub missing_everywhere: bool,
    /// The state carried over from manual retries of the run, if any.
    pub retries: Option<Arc<StepRetries>>,
    /// Set if a user overrode the step's result.
    pub mark: Option<Arc<Mark>>,
    /// When the step's `cleanup_timeout` expires. Set only if the step may run although its run was cancelled
    /// or has timed out.
    pub cleanup_until: Option<Timestamp>,
    /// If the step checks postconditions that depend on the host, the node on which the checked task has run.
    pub checked_node: Option<NodeHandle>,
}

/// The maximum length of [`Step::missing_on`].
pub const MISSING_ON_MAX: usize = 16;
/// The maximum length of [`Step::item_marks`], which are hashed with every change to the step.
const ITEM_MARKS_MAX: usize = 32;

canonical!(Step {
    1: run,
    2: position,
    3: state,
    4: waits_for,
    5: size,
    6: first_task,
    7: opened,
    8: live,
    9: backoff,
    10: succeeded,
    11: failed,
    12: first_failure,
    13: missing_on,
    14: missing_everywhere,
    15: mark,
    16: restarting,
    17: retries,
    18: attempts,
    19: done,
    20: skipped,
    21: blocked,
    22: awaits_condition,
    23: tolerated,
    24: skip_reason,
    25: cleanup_until,
    26: was_ready,
    27: released,
    28: not_run,
    29: rejected,
    30: not_approved,
    31: times,
    32: checked_node,
});

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepState {
    /// Upstream steps have not finished yet.
    Waiting,
    /// The step's tasks are eligible to run.
    Open,
    /// At least one task succeeded, and the others were skipped.
    Succeeded,
    /// All tasks finished, and at least one failed.
    Failed,
    /// The step, or each of its tasks, was skipped.
    Skipped,
}

canonical!(enum StepState { 1: Waiting, 2: Open, 3: Succeeded, 4: Failed, 5: Skipped });

/// When a step became ready, had its first task placed, and finished, in cluster time. A retry of the run starts
/// over. Zero stands for "not yet", because `Option` would double the size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StepTimes {
    ready: Timestamp,
    placed: Timestamp,
    ended: Timestamp,
}

canonical!(StepTimes { 1: ready, 2: placed, 3: ended });

impl StepTimes {
    pub fn ready_at(now: Timestamp) -> StepTimes {
        StepTimes { ready: now, ..StepTimes::default() }
    }

    pub fn record_placement(&mut self, now: Timestamp) {
        self.placed = self.placed().unwrap_or(now);
    }

    pub fn record_end(&mut self, now: Timestamp) {
        self.ended = now;
    }

    pub fn ready(self) -> Option<Timestamp> {
        Some(self.ready).filter(|at| at.0 > 0)
    }

    pub fn placed(self) -> Option<Timestamp> {
        Some(self.placed).filter(|at| at.0 > 0)
    }

    pub fn ended(self) -> Option<Timestamp> {
        Some(self.ended).filter(|at| at.0 > 0)
    }

    pub fn queue_wait(self) -> Option<Millis> {
        Some(self.placed()?.since(self.ready()?))
    }

    pub fn duration(self) -> Option<Millis> {
        Some(self.ended()?.since(self.placed()?))
    }

    /// Returns the times that have been recorded.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        [&mut self.ready, &mut self.placed, &mut self.ended].into_iter().filter(|at| at.0 > 0)
    }
}

impl Step {
    /// Creates a step that depends on `waits_for` upstream steps.
    pub fn new(run: RunHandle, position: u16, waits_for: u16) -> Step {
        Step {
            run,
            position,
            state: StepState::Waiting,
            times: StepTimes::default(),
            waits_for,
            size: 0,
            first_task: TaskHandle(0),
            opened: 0,
            live: 0,
            backoff: 0,
            attempts: 0,
            done: 0,
            succeeded: 0,
            failed: 0,
            skipped: 0,
            not_run: 0,
            rejected: 0,
            not_approved: 0,
            blocked: 0,
            awaits_condition: false,
            tolerated: false,
            was_ready: false,
            released: false,
            restarting: false,
            skip_reason: None,
            first_failure: None,
            missing_on: None,
            missing_everywhere: false,
            retries: None,
            mark: None,
            cleanup_until: None,
            checked_node: None,
        }
    }

    /// Returns this step without its results, waiting for `waits_for` upstream steps. It keeps the history of its tasks.
    #[must_use]
    pub fn reset(&self, waits_for: u16) -> Step {
        let mut retries = self.retries.clone();
        if self.opened > 0 {
            let earlier = PreviousTasks { first: self.first_task, opened: self.opened };
            let retries = Arc::make_mut(retries.get_or_insert_default());
            retries.previous.push(earlier);
            retries.item_marks.clear();
        }

        Step {
            retries,
            attempts: self.attempts,
            done: self.done,
            ..Step::new(self.run, self.position, waits_for)
        }
    }

    /// Returns whether the node is known to lack the step's binary or image.
    pub fn is_missing_on(&self, node: NodeHandle) -> bool {
        self.missing_on.as_ref().is_some_and(|nodes| nodes.contains(&node))
    }

    /// Returns the nodes that placement must avoid because they lack the binary or image.
    pub fn excluded_nodes(&self) -> Option<&Arc<Vec<NodeHandle>>> {
        if self.missing_everywhere {
            return None;
        }
        self.missing_on.as_ref()
    }

    /// Returns the number of tasks that have a result.
    pub fn finished(&self) -> u32 {
        self.succeeded + self.failed + self.skipped
    }

    /// Returns the number of `failed` tasks without those that never started, because an upstream task had failed or
    /// `fail_fast` had stopped them.
    pub fn own_failures(&self) -> u32 {
        self.failed.saturating_sub(self.not_run)
    }

    /// Returns the number of tasks waiting for placement.
    pub fn ready(&self) -> u32 {
        match self.state {
            StepState::Open => {
                self.size - self.live - self.backoff - self.blocked - self.finished() - self.to_retry()
            }
            StepState::Waiting | StepState::Succeeded | StepState::Failed | StepState::Skipped => 0,
        }
    }

    /// Returns the number of ready tasks that can be placed without exceeding the `max_parallel` of `spec`.
    pub fn placeable(&self, spec: &TaskSpec) -> u32 {
        if self.restarting {
            return 0;
        }

        // With `fail_fast`, a task that waits for a retry keeps its place. The subtraction saturates because
        // attempts that were recovered after a restore can exceed the limit.
        let taken = self.live + if spec.flow.fail_fast { self.backoff } else { 0 };
        let free = spec.max_parallel().map_or(u32::MAX, |limit| limit.saturating_sub(taken));
        self.ready().min(free)
    }

    /// Returns the number of failed tasks that a manual retry has yet to requeue. Requeuing can span several
    /// log entries.
    pub fn to_retry(&self) -> u32 {
        self.retries.as_ref().map_or(0, |retries| retries.remaining)
    }

    /// Sets the number of failed tasks still to be requeued, and the lowest array index at which to look for
    /// them.
    pub fn set_to_retry(&mut self, left: u32, from: u32) {
        let retries = Arc::make_mut(self.retries.get_or_insert_default());
        (retries.remaining, retries.from) = if left == 0 { (0, 0) } else { (left, from) };
        if *retries == StepRetries::default() {
            self.retries = None;
        }
    }

    /// Returns the latest marks of single tasks, oldest first.
    pub fn item_marks(&self) -> &[ItemMark] {
        self.retries.as_ref().map_or(&[], |retries| &retries.item_marks)
    }

    /// Records the mark of a task whose earlier result has been removed.
    pub fn add_item_mark(&mut self, index: u32, mark: Mark) {
        let marks = &mut Arc::make_mut(self.retries.get_or_insert_default()).item_marks;
        if marks.len() >= ITEM_MARKS_MAX {
            marks.remove(0);
        }
        marks.push(ItemMark { index, mark });
    }

    /// Forgets the mark of a task, if it has one.
    pub fn remove_item_mark(&mut self, index: u32) {
        let Some(position) = self.item_marks().iter().position(|item| item.index == index) else { return };
        let retries = Arc::make_mut(self.retries.get_or_insert_default());
        retries.item_marks.remove(position);
        if *retries == StepRetries::default() {
            self.retries = None;
        }
    }

    /// Returns the sets of tasks that were replaced when the whole step was rerun, oldest first.
    pub fn previous_tasks(&self) -> &[PreviousTasks] {
        self.retries.as_ref().map_or(&[], |retries| &retries.previous)
    }

    /// Restores the tasks from before the step's latest rerun. Call this after the current tasks have been
    /// deleted.
    pub fn restore_previous_tasks(&mut self) {
        let earlier = self.retries.as_mut().and_then(|retries| Arc::make_mut(retries).previous.pop());
        if let Some(earlier) = earlier {
            (self.first_task, self.opened) = (earlier.first, earlier.opened);
        }
    }

    pub fn is_ended(&self) -> bool {
        !matches!(self.state, StepState::Waiting | StepState::Open)
    }

    /// Returns true if the step counts as one task, because it has none or because a user has overridden its result.
    pub fn has_one_result(&self) -> bool {
        self.size == 0 || self.mark.is_some()
    }

    /// Counts a task that has ended.
    pub fn add_result(&mut self, reason: &EndReason) {
        self.update_counters(reason, |counter| *counter += 1);
        match reason {
            EndReason::Succeeded => {}
            EndReason::Skipped(skip) => self.skip_reason = self.skip_reason.or(Some(*skip)),
            // Keep the first failure, but replace `UpstreamFailed`, since a task's own failure is more
            // informative.
            _ if matches!(self.first_failure, None | Some(EndReason::UpstreamFailed)) => {
                self.first_failure = Some(reason.clone());
            }
            _ => {}
        }
    }

    /// Reverses [`Step::add_result`].
    pub fn remove_result(&mut self, reason: &EndReason) {
        self.update_counters(reason, |counter| *counter -= 1);

        if self.skipped == 0 {
            self.skip_reason = None;
        }
        // If no task has a failure of its own anymore, the recorded reason is out of date.
        if reason.is_failure() && self.failed == self.not_run {
            self.first_failure = (self.failed > 0).then_some(EndReason::UpstreamFailed);
        }
    }

    /// Like [`Step::remove_result`], for one of the tasks in [`Step::to_retry`], which `failed` no longer includes.
    pub fn remove_retried_failure(&mut self, reason: &EndReason) {
        self.failed += 1;
        self.update_counters(reason, |counter| *counter -= 1);
    }

    /// Applies `update` to the counter for a result, and to the counter of its special case if there is one.
    fn update_counters(&mut self, reason: &EndReason, update: impl Fn(&mut u32)) {
        let (total, part) = match reason {
            EndReason::Succeeded => (&mut self.succeeded, None),
            EndReason::Skipped(SkipReason::NotApproved) => (&mut self.skipped, Some(&mut self.not_approved)),
            EndReason::Skipped(_) => (&mut self.skipped, None),
            EndReason::UpstreamFailed => (&mut self.failed, Some(&mut self.not_run)),
            EndReason::Rejected(_) => (&mut self.failed, Some(&mut self.rejected)),
            _ => (&mut self.failed, None),
        };

        update(total);
        if let Some(part) = part {
            update(part);
        }
    }

    /// Returns the state in which the step ends, once all of its tasks have finished.
    pub fn final_state(&self) -> StepState {
        if self.failed > 0 {
            StepState::Failed
        } else if self.skipped > 0 && self.succeeded == 0 {
            StepState::Skipped
        } else {
            StepState::Succeeded
        }
    }

    /// Records the result of a step without tasks, and returns the state in which it ends.
    pub fn set_end_reason(&mut self, reason: EndReason) -> StepState {
        self.first_failure = None;
        self.skip_reason = None;
        match reason {
            EndReason::Succeeded => StepState::Succeeded,
            EndReason::Skipped(skip) => {
                self.skip_reason = Some(skip);
                StepState::Skipped
            }
            failure => {
                self.first_failure = Some(failure);
                StepState::Failed
            }
        }
    }

    /// Returns true if a downstream task no longer waits for this step: it has finished, or it is a service that has
    /// become ready and the task is not in `on_failure` or `finally`.
    pub fn is_settled_for(&self, downstream: &TaskSpec) -> bool {
        self.is_ended() || (self.was_ready && downstream.role == TaskRole::Main)
    }

    /// Tallies the results of the finished tasks. `spec` is the step's own.
    pub fn results(&self, spec: &TaskSpec) -> ResultCounts {
        if self.is_ended() && self.has_one_result() {
            return spec.classify(ResultCounts::one(self.single_result()));
        }

        // Split `failed` into tasks that never ran, rejected approvals and real failures. `self.not_run`
        // covers only tasks with a record, so add those without one if the step was stopped. The parts are
        // capped, because during a retry they include tasks that `failed` no longer does.
        let is_stopped =
            matches!(self.first_failure, Some(EndReason::Cancelled(_) | EndReason::UpstreamFailed));
        let never_placed = if self.is_ended() && is_stopped { self.size - self.opened } else { 0 };
        let not_run = self.failed.min(self.not_run + never_placed);
        let rejected = self.rejected.min(self.failed - not_run);

        spec.classify(ResultCounts {
            succeeded: self.succeeded as usize,
            failed: (self.failed - not_run - rejected) as usize,
            not_run: not_run as usize,
            rejected: (rejected + self.not_approved) as usize,
            skipped: (self.skipped - self.not_approved) as usize,
        })
    }

    /// Returns the result of a finished step that counts as one task.
    fn single_result(&self) -> StepResult {
        if self.state == StepState::Succeeded {
            return StepResult::Succeeded;
        }

        match &self.first_failure {
            Some(EndReason::Cancelled(_) | EndReason::TimedOut | EndReason::Skipped(_)) => StepResult::NotRun,
            Some(failure) => failure.result(),
            None => EndReason::Skipped(self.skip_reason.unwrap_or(SkipReason::Upstream)).result(),
        }
    }

    /// Returns the step's overall result, or `None` if it has not finished. `spec` is the step's own.
    pub fn result(&self, spec: &TaskSpec) -> Option<StepResult> {
        self.is_ended().then(|| self.results(spec).overall())
    }

    pub fn task(&self, index: u32) -> TaskHandle {
        TaskHandle(self.first_task.0 + u64::from(index))
    }
}

/// The nodes of a step with `count: per_node`, as they were when it opened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepNodes {
    /// The node of each index, in ascending order.
    pub nodes: Vec<NodeHandle>,
    /// The names of the matching nodes that were not ready, each with the reason.
    pub unreached: Vec<(String, String)>,
}

canonical!(StepNodes { 1: nodes, 2: unreached });
