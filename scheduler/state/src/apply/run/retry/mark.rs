//! `MarkTask`: a person decides how a task of a run that is over has ended. What waited for it goes on.

use std::sync::Arc;

use berth_types::command::MarkTask;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::model::{Mark, StepState};
use berth_types::reason::EndReason;

use super::plan::Plan;
use crate::apply::Change;

impl Change<'_> {
    pub(in crate::apply) fn mark_task(&mut self, request: &MarkTask) -> Result<Reply, Refusal> {
        let handle = self.run_that_is_over(request.run)?;
        let run = self.state.run(handle).clone();
        let Some((place, _)) = self.state.spec(run.spec).task(&request.task) else {
            return Err(Refusal::Invalid(format!("run {} has no task `{}`", run.id, request.task)));
        };
        let step = run.step(place);
        let (state, failure) = match request.succeeded {
            true => (StepState::Succeeded, None),
            false => {
                let what = format!("marked by {}: {}", self.actor, request.note);
                (StepState::Failed, Some(EndReason::PostconditionFailed(what.into())))
            }
        };
        let before = self.state.step(step).clone();
        if before.state == state {
            return Err(Refusal::Invalid(format!("task `{}` has already {}", request.task, word(state))));
        }
        let mark = Mark { by: self.actor.clone(), note: request.note.clone(), at: self.now };
        self.state.tables.steps.update(step, |step| {
            (step.state, step.first_failure, step.mark) = (state, failure, Some(Arc::new(mark)));
        });
        match Plan::after_mark(self.state, &run, place) {
            Ok(plan) => {
                self.begin_again(handle, &plan);
                self.end_run_if_done(step);
                Ok(Reply::Done)
            }
            Err(refusal) => {
                self.state.tables.steps.update(step, |step| *step = before);
                Err(refusal)
            }
        }
    }
}

fn word(state: StepState) -> &'static str {
    match state {
        StepState::Succeeded => "succeeded",
        StepState::Failed => "failed",
        StepState::Skipped | StepState::Waiting | StepState::Open => "another state",
    }
}
