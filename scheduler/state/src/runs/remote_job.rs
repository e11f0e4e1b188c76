//! The life cycle of a remote job, which a `remote` task runs in another system (`docs/design/row-transfers.md`).
//!
//! The job can outlive the attempt that submitted it, and only an attempt can reach the service. The servers
//! derive its [`Phase`] from how the task's attempts have ended, and decide three things:
//!
//! | Phase         | The next attempt                    | Retried without `retry` | If the task has ended |
//! |---------------|-------------------------------------|-------------------------|-----------------------|
//! | `Absent`      | looks for the key, or submits       | yes                     |                       |
//! | `Unconfirmed` | looks for the key, or submits       | yes                     | the run warns         |
//! | `Submitted`   | reattaches, and never submits       | yes                     | the run warns         |
//! | `Cancelling`  | reattaches, or replaces the job     | yes                     | the run warns         |
//! | `Interrupted` | submits with a new key              | yes                     |                       |
//! | `Ended`       | submits with a new key              | no                      |                       |
//! | `Forgotten`   | submits with a new key              | no                      |                       |
//!
//! A timeout is never retried without `retry`, whatever the phase. A forgotten job needs a `retry` that names it.
//!
//! A step that is stopped may have tasks whose job is open, such as those that were in a backoff. Before the step ends,
//! each of them gets one more attempt, which only cancels the job. `remote_cancels` has the step's deadline for that.

use berth_types::command::event::StateEvent;
use berth_types::id::{AttemptHandle, RunHandle, RunId, StepHandle, TenantHandle};
use berth_types::job_spec::{CLEANUP_TIMEOUT, FailureKind, ProgramSpec, TaskSpec};
use berth_types::model::transition::Phased;
use berth_types::model::{Attempt, AttemptState, RemoteJobState, Step, StepState, Task, TaskState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::run::stop::stop_reason;
use super::tables;
use crate::store::Change;
use crate::{State, Tables};

// The exit codes of `berth-transfer` (`executors/transfer/src/error.rs`).
const JOB_FAILED: i32 = 1;
const INVALID_REQUEST: i32 = 64;
const JOB_FORGOTTEN: i32 = 73;
const STOPPED: i32 = 75;
const ACCESS_DENIED: i32 = 77;

/// What the servers know about a remote job. Among the attempts that share a job, the latest one that has seen it
/// decides. If none has, the greatest value holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Nothing was submitted.
    Absent,
    /// An attempt may have sent the submission, but has not reported a job.
    Unconfirmed,
    /// The service has accepted the job, and no attempt has reported its end.
    Submitted,
    /// An attempt has asked the service to cancel the job, but has not seen it stop.
    Cancelling,
    /// The job was cancelled because its attempt had to leave the node.
    Interrupted,
    /// The job has finished, or was cancelled because of a timeout, a limit or a user.
    Ended,
    /// The service no longer knows the job, which may or may not have done its work.
    Forgotten,
}

impl Phase {
    /// Returns the phase in which one attempt has left the job.
    fn after(state: &State, handle: AttemptHandle, attempt: &Attempt) -> Phase {
        let AttemptState::Ended { reason, .. } = &attempt.state else { return Phase::Unconfirmed };
        let progress = state.tables.progress().get(&handle);
        let reported = progress.and_then(|progress| progress.remote_job);

        match (reason, reported) {
            (EndReason::Succeeded | EndReason::Skipped(_) | EndReason::FailedExit(JOB_FAILED), _) => {
                Phase::Ended
            }
            (EndReason::FailedExit(JOB_FORGOTTEN), _) => Phase::Forgotten,
            (
                EndReason::Preempted | EndReason::NodeLost | EndReason::FailedExit(STOPPED),
                Some(RemoteJobState::Cancelled),
            ) => Phase::Interrupted,
            (_, Some(RemoteJobState::Cancelled)) => Phase::Ended,
            (_, Some(RemoteJobState::Cancelling)) => Phase::Cancelling,
            (_, Some(RemoteJobState::Submitted)) => Phase::Submitted,

            // A lost node reports nothing, so assume that its attempt got as far as submitting the job.
            (EndReason::NodeLost, None) if progress.is_none() && attempt.started.is_some() => {
                Phase::Submitted
            }
            // The node may have been lost before it could report the start.
            (EndReason::NodeLost, None) => Phase::Unconfirmed,
            (EndReason::FailedExit(INVALID_REQUEST | ACCESS_DENIED), None) => Phase::Absent,
            (_, None) if attempt.started.is_none() => Phase::Absent,
            (_, None) => Phase::Unconfirmed,
        }
    }

    /// Returns whether the next attempt has the same key.
    fn is_open(self) -> bool {
        match self {
            Phase::Absent | Phase::Unconfirmed | Phase::Submitted | Phase::Cancelling => true,
            Phase::Interrupted | Phase::Ended | Phase::Forgotten => false,
        }
    }
}

/// A remote job that a further attempt of its task would continue.
pub(super) struct OpenJob<'a> {
    /// The first attempt that had the job's key.
    pub(super) first: &'a Attempt,
    phase: Phase,
}

impl<'a> OpenJob<'a> {
    /// Returns the job that `attempt` continues, or `None` if it begins a new one.
    pub(super) fn before(state: &'a State, attempt: &Attempt) -> Option<OpenJob<'a>> {
        let previous = attempt.previous.get()?;

        // Rerunning a whole step gives it new task records, and is new work.
        if state.tables.attempts().get(previous)?.task != attempt.task {
            return None;
        }
        OpenJob::after(state, previous)
    }

    /// Returns the job that the attempt `last` and its predecessors have left open.
    fn after(state: &'a State, last: AttemptHandle) -> Option<OpenJob<'a>> {
        let task = state.tables.attempts().get(last)?.task;
        let mut job: Option<OpenJob<'a>> = None;
        let mut next = Some(last);

        while let Some(handle) = next
            && let Some(attempt) = state.tables.attempts().get(handle)
        {
            let phase = Phase::after(state, handle, attempt);
            if attempt.task != task || !phase.is_open() {
                break;
            }

            let later = job.map_or(Phase::Absent, |job| job.phase);
            let phase = if later >= Phase::Submitted { later } else { phase.max(later) };
            job = Some(OpenJob { first: attempt, phase });
            next = attempt.previous.get();
        }
        job
    }

    /// Returns whether an attempt must fail if it cannot find the job, instead of submitting it.
    pub(super) fn is_submitted(&self) -> bool {
        self.phase == Phase::Submitted
    }

    /// Returns whether a job that has stopped or disappeared counts as cancelled.
    pub(super) fn is_cancelling(&self) -> bool {
        self.phase == Phase::Cancelling
    }
}

/// Returns the key of the job whose first attempt is `first`.
pub(super) fn key(run: RunId, first: &Attempt) -> String {
    format!("berth-{run}-{}-{}", u64::from(first.task), first.number)
}

/// Returns false if a task's remote job forbids an automatic retry that its retry policy would allow.
pub(super) fn allows_retry(state: &State, spec: &TaskSpec, task: &Task, reason: &EndReason) -> bool {
    if !matches!(spec.program, ProgramSpec::Remote(_)) {
        return true;
    }
    let Some(latest) = task.latest_attempt() else { return true };

    let has_own_policy = spec.retry != spec.program.default_retry();
    match Phase::after(state, latest, state.attempt(latest)) {
        // The job may have succeeded, which a policy for failures does not expect.
        Phase::Forgotten => spec.retry.on.contains(&FailureKind::Exit(JOB_FORGOTTEN)),
        Phase::Ended => has_own_policy,
        Phase::Cancelling => {
            has_own_policy || !matches!(reason, EndReason::TimedOut | EndReason::DiskExceeded)
        }
        Phase::Absent | Phase::Unconfirmed | Phase::Submitted | Phase::Interrupted => {
            has_own_policy || *reason != EndReason::TimedOut
        }
    }
}

/// Requeues the tasks of a stopped step whose jobs may be running, once all its tasks have finished. Returns true if
/// there are any, so that the step cannot end yet.
pub(super) fn cancel_open_jobs(cx: &mut Change<'_>, handle: StepHandle) -> bool {
    let step = cx.state.step(handle).clone();
    if !is_remote(cx.state, &step) || cx.state.is_at_level_1() {
        return false;
    }
    if let Some(until) = tables::remote_cancels::remove(cx.state, &handle) {
        disarm_deadline(cx, step.run, until);
        return false;
    }
    if step.failed == 0 {
        return false;
    }

    // A task that has failed by itself keeps its job, to which a retry of the run reattaches.
    let is_stopped = stop_reason(cx, &step).is_some();
    let open = (0..step.opened).filter_map(|index| {
        let task = cx.state.tables.tasks().get(step.task(index))?;
        let TaskState::Ended(reason) = &task.state else { return None };
        let is_open = (is_stopped || *reason == EndReason::UpstreamFailed)
            && !reason.is_success()
            && cx.state.running_remote_job(task).is_some();
        is_open.then(|| (step.task(index), reason.clone()))
    });
    let open = Vec::from_iter(open);
    cx.spend_on_reads(step.opened as usize);
    if open.is_empty() {
        return false;
    }

    let until =
        cx.now + cx.state.spec(cx.state.run(step.run).spec).cleanup_timeout.unwrap_or(CLEANUP_TIMEOUT);
    tables::remote_cancels::insert(cx.state, handle, until);
    cx.arm(until, Timer::Cancel(step.run));

    cx.spend_saturating(open.len());
    for (task, reason) in open {
        tables::steps::update(cx.state, handle, |step| step.remove_result(&reason));
        tables::tasks::update(cx.state, task, |task| task.state.transition_to(TaskState::Ready));
        cx.emit(StateEvent::TaskReady(task));
    }
    cx.state.index.requeue(&cx.state.tables, handle);
    true
}

/// Removes the timer for a step's deadline, unless another step of the run has the same one.
fn disarm_deadline(cx: &mut Change<'_>, run: RunHandle, until: Timestamp) {
    let has_deadline = |step| cx.state.tables.remote_cancels().get(&step) == Some(&until);
    if !cx.state.run(run).step_handles().any(has_deadline) {
        cx.disarm(until, Timer::Cancel(run));
    }
}

/// Lets the open steps of a run that is being killed end without cancelling their jobs.
pub(super) fn give_up_jobs(cx: &mut Change<'_>, run: RunHandle) {
    if cx.state.is_at_level_1() {
        return;
    }

    for handle in cx.state.run(run).step_handles() {
        let step = cx.state.step(handle);
        if step.state != StepState::Open || !is_remote(cx.state, step) {
            continue;
        }

        let now = cx.now;
        if let Some(until) = tables::remote_cancels::insert(cx.state, handle, now) {
            disarm_deadline(cx, run, until);
        }
        cx.arm(now, Timer::Cancel(run));
    }
}

/// Returns true if a step is cancelling its jobs, and has time left for that.
pub(super) fn may_cancel_jobs(cx: &Change<'_>, step: &Step) -> bool {
    cancel_deadline(&cx.state.tables, step).is_some_and(|until| until > cx.now)
}

pub(super) fn cancel_deadline(tables: &Tables, step: &Step) -> Option<Timestamp> {
    if tables.remote_cancels().is_empty() {
        return None;
    }
    tables.remote_cancels().get(&tables.runs().get(step.run)?.step(step.position)).copied()
}

/// Returns the reason with which the tasks of a step end after they have cancelled their jobs.
pub(super) fn reason_after_cancel(cx: &Change<'_>, step: &Step) -> EndReason {
    // Apart from the end of the run, only `fail_fast` stops a task between two attempts.
    stop_reason(cx, step).unwrap_or(EndReason::UpstreamFailed)
}

/// Returns the state of a task whose attempt was to cancel its job, and has ended for `reason`.
pub(super) fn state_after_cancel(cx: &Change<'_>, step: &Step, reason: EndReason) -> TaskState {
    match reason {
        // The job has finished before it could be cancelled.
        EndReason::Succeeded => TaskState::Ended(reason),
        EndReason::NodeLost | EndReason::Preempted if may_cancel_jobs(cx, step) => TaskState::Ready,
        _ => TaskState::Ended(reason_after_cancel(cx, step)),
    }
}

/// Returns the key of a job that may be running, and that starting a step over would submit a second time.
pub(super) fn job_in_the_way(state: &State, step: &Step) -> Option<String> {
    // After a restore, retries that have already happened are replayed.
    let is_checked = !state.is_at_level_1() && !state.is_frozen();
    if !is_checked || !is_remote(state, step) {
        return None;
    }
    (0..step.opened).find_map(|index| state.abandoned_remote_job(step, index))
}

fn is_remote(state: &State, step: &Step) -> bool {
    matches!(state.task_spec(step).program, ProgramSpec::Remote(_))
}

impl State {
    /// Returns true if a step has been stopped, and its remaining attempts only cancel remote jobs.
    pub fn cancels_remote_jobs(&self, step: &Step) -> bool {
        cancel_deadline(&self.tables, step).is_some()
    }

    /// Returns the key of a remote job that may still be running although the task at `index` has ended.
    pub fn abandoned_remote_job(&self, step: &Step, index: u32) -> Option<String> {
        if index >= step.opened {
            return None;
        }

        let task = self.tables.tasks().get(step.task(index))?;
        if !matches!(task.state, TaskState::Ended(_)) {
            return None;
        }
        self.running_remote_job(task)
    }

    /// Returns the keys of the remote jobs that may still be running although a rerun of the step has replaced
    /// their tasks. It looks at the first `limit` tasks of each earlier set.
    pub fn replaced_remote_jobs(&self, step: &Step, limit: u32) -> Vec<String> {
        let tasks = step
            .previous_tasks()
            .iter()
            .flat_map(|previous| (0..limit).map_while(|index| previous.task(index)));
        tasks.filter_map(|task| self.running_remote_job(self.tables.tasks().get(task)?)).collect()
    }

    /// Returns the keys of the remote jobs that a tenant's unfinished tasks may be running.
    pub fn remote_jobs_of(&self, tenant: TenantHandle) -> impl Iterator<Item = String> {
        let runs = self.index.job_records_of(tenant).flat_map(|job| self.index.active_runs_of(job));
        let steps = runs.flat_map(|run| self.run(run).step_handles());
        let tasks = steps.flat_map(|step| self.index.open_tasks_of(self.step(step)));
        tasks.filter_map(|task| self.running_remote_job(self.tables.tasks().get(task)?))
    }

    /// Returns the key of a task's remote job, if it has one that may be running.
    fn running_remote_job(&self, task: &Task) -> Option<String> {
        let step = self.step(task.step);
        if !is_remote(self, step) {
            return None;
        }

        let job = OpenJob::after(self, task.latest_attempt()?)?;
        (job.phase != Phase::Absent).then(|| key(self.run(step.run).id, job.first))
    }
}
