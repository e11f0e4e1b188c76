//! Queries over control tasks: their attempts, and what keeps them from starting.
//!
//! A control task is one that the servers carry out without a node: an approval, a delay, a message, a wait for
//! another job's run, or a `job` task, which starts a child run.

pub(super) mod approval;
pub(super) mod awaited;
pub(super) mod child;
pub(super) mod lifecycle;

use berth_types::id::{TaskHandle, TenantHandle};
use berth_types::model::{ControlAttempt, Run, Step};
use berth_types::reason::WaitReason;

use super::charges::check_finished_runs;
use crate::State;
use crate::store::SharedResource;

impl State {
    /// Returns the latest attempt of a control task.
    pub fn control_attempt(&self, task: TaskHandle) -> Option<&ControlAttempt> {
        self.tables.control_attempts().get(&task).map(|attempt| &**attempt)
    }

    pub fn live_control_attempt(&self, task: TaskHandle) -> Option<&ControlAttempt> {
        self.control_attempt(task).filter(|attempt| attempt.ended.is_none())
    }

    /// Explains why a control task that is ready has not started. Returns `None` if it is about to.
    pub fn control_start_wait_reason(&self, step: &Step) -> Option<WaitReason> {
        child_hold(self, self.tenant_of_step(step), step).map(|what| WaitReason::Quota { what })
    }
}

/// Explains why a step cannot start another child run yet, or returns `None` if it can (`docs/design/jobs.md#child-runs`).
///
/// This throttles an array of `job` tasks, whose child runs could otherwise fill the tenant's share of
/// memory.
fn child_hold(state: &State, tenant: TenantHandle, step: &Step) -> Option<String> {
    let name = &state.task_spec(step).child_job()?.name;
    let job = state.job_named(tenant, name)?;
    if let Err(rejection) = check_finished_runs(state, tenant) {
        return Some(rejection.to_string());
    }

    // Waiting for memory must not deadlock, so wait only if the child job has a run that will finish and free
    // some. That is not assured if this run or an ancestor belongs to that job, or holds a semaphore that it
    // needs.
    state.index.active_runs_of(job).next()?;
    let chain = || with_waiting_ancestors(state, state.run(step.run));
    let holds_semaphore = |run: &Run| {
        let held = &state.spec(run.spec).semaphores;
        !held.is_empty()
            && state.spec(state.job(job).spec).all_semaphores().any(|(name, _)| held.contains_key(name))
    };
    if chain().any(|run| run.job == job || holds_semaphore(run)) {
        return None;
    }

    // Children leave a quarter of the share for their outputs and descendants, grandchildren an eighth, and so on.
    let share = state.share(tenant, SharedResource::Memory);
    let reserve = chain().fold(share.limit() / 2, |reserve, _| reserve / 2);
    if share.room > reserve {
        return None;
    }

    Some(format!("the tenant is low on state memory, so other runs of job `{name}` must finish first"))
}

/// Returns a run, followed by the ancestors that cannot finish before it.
fn with_waiting_ancestors<'a>(state: &'a State, run: &'a Run) -> impl Iterator<Item = &'a Run> {
    std::iter::successors(Some(run), |run| {
        Some(run_of_task(state, *state.index.parent_tasks().get(&run.id)?))
    })
}

fn run_of_task(state: &State, task: TaskHandle) -> &Run {
    state.run(state.step(state.task(task).step).run)
}
