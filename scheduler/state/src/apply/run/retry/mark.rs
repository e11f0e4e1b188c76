//! The `MarkTask` command: marks a task of a finished run as succeeded or failed, and resumes its downstream
//! tasks.

use std::sync::Arc;

use berth_types::command::MarkTask;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::model::{Mark, StepState};
use berth_types::reason::EndReason;

use super::plan::Plan;
use crate::apply::Change;

impl Change<'_> {
    pub(in crate::apply) fn mark_task(&mut self, request: &MarkTask) -> Result<Reply, Rejection> {
        let handle = self.retryable_run(request.run)?;
        let run = self.state.run(handle).clone();
        let Some((position, _)) = self.state.spec(run.spec).task(&request.task) else {
            return Err(Rejection::Invalid(format!("run {} has no task `{}`", run.id, request.task)));
        };
        let step = run.step(position);
        let (state, failure) = if request.succeeded {
            (StepState::Succeeded, None)
        } else {
            let message = format!("marked by {}: {}", self.actor, request.note);
            (StepState::Failed, Some(EndReason::PostconditionFailed(message.into())))
        };
        let before = self.state.step(step).clone();
        if before.state == state && !before.tolerated {
            return Err(Rejection::Invalid(format!(
                "task `{}` has already {}",
                request.task,
                state_name(state)
            )));
        }
        let mark = Mark { by: self.actor.clone(), note: request.note.clone(), at: self.now };
        self.state.tables.steps.update(step, |step| {
            (step.state, step.first_failure, step.mark) = (state, failure, Some(Arc::new(mark)));
            step.tolerated = false;
        });
        match Plan::after_mark(self.state, &run, position) {
            Ok(plan) => {
                self.restart_run(handle, &plan, false);
                self.trigger_task_dependents(step);
                self.end_run_if_done(step);
                Ok(Reply::Done)
            }
            Err(rejection) => {
                self.state.tables.steps.update(step, |step| *step = before);
                Err(rejection)
            }
        }
    }
}

fn state_name(state: StepState) -> &'static str {
    match state {
        StepState::Succeeded => "succeeded",
        StepState::Failed => "failed",
        StepState::Skipped | StepState::Waiting | StepState::Open => "reached another state",
    }
}
