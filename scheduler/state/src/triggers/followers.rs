//! Visits the downstream jobs of a result within the budget of a log entry. A job can have thousands, so a work item
//! continues with the rest.

use std::vec;

use berth_types::id::JobHandle;
use berth_types::job_spec::AFTER_MAX;
use berth_types::model::{Followed, RunState, WorkItem};

use super::downstream::{pass_run_result, pass_skip, pass_step_result};
use crate::store::Change;

/// The downstream jobs to which a result has yet to be passed.
pub(super) struct Followers {
    result: Followed,
    jobs: vec::IntoIter<JobHandle>,
    visited: usize,
}

impl Followers {
    /// Begins at the job `from`. `jobs` must be in ascending order.
    pub(super) fn new(result: Followed, jobs: impl Iterator<Item = JobHandle>, from: JobHandle) -> Followers {
        Followers { result, jobs: Vec::from_iter(jobs.filter(|job| *job >= from)).into_iter(), visited: 0 }
    }

    /// Returns the next job, or queues the rest if the budget is exhausted.
    pub(super) fn next(&mut self, cx: &mut Change<'_>) -> Option<JobHandle> {
        let job = self.jobs.next()?;
        self.visited += 1;

        // The first jobs are one unit of work. At the base feature level, there are no more.
        if self.visited > AFTER_MAX && !cx.try_spend() {
            cx.enqueue_work(WorkItem::Follow { result: self.result, from: job });
            return None;
        }
        Some(job)
    }
}

/// Passes a result on to the remaining downstream jobs. A run that has been retried meanwhile reaches them with its
/// next result.
pub(crate) fn continue_following(cx: &mut Change<'_>, result: Followed, from: JobHandle) {
    let run_of = |handle| cx.state.tables.runs().get(handle).filter(|run| !run.compacting);
    match result {
        Followed::Run(handle) => {
            if let Some(RunState::Ended { reason, .. }) = run_of(handle).map(|run| run.state.clone()) {
                pass_run_result(cx, handle, &reason, from);
            }
        }
        Followed::Step(step) => {
            if cx.state.tables.steps().get(step).is_some_and(|step| run_of(step.run).is_some()) {
                pass_step_result(cx, step, from);
            }
        }
        Followed::Skip { job, date } => pass_skip(cx, job, date, from),
    }
}
