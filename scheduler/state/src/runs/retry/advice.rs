//! Finds the retry that would be accepted for a run, by trying it on a copy of the state.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, RetryRun};
use berth_types::model::Run;

use super::plan::{Refusal, find_refusal};
use crate::{State, forecast};

/// Maximum number of tasks that a suggested retry names. Finding each takes a pass over the run's steps.
const CONFIRMED_MAX: usize = 16;

impl State {
    /// Returns the retry of a finished run's failed tasks. It names the tasks whose successes it has to repeat.
    ///
    /// # Errors
    /// Returns the rejection if no such retry would be accepted now.
    pub fn suggest_retry(&self, run: &Run) -> Result<RetryRun, Rejection> {
        let mut retry =
            RetryRun { run: run.id, from: Vec::new(), current: false, downstream: false, repair: None };
        let Err(plain) = self.check_retry(&retry) else { return Ok(retry) };

        // Naming a task also overrides the checks that come before the plan, which the user has not asked for.
        let mut refusal = find_refusal(self, run, &retry).filter(|refusal| refusal.rejection == plain);
        while let Some(Refusal { unconfirmed: Some(position), .. }) = refusal
            && retry.from.len() < CONFIRMED_MAX
        {
            retry.from.push(self.task_spec(self.step(run.step(position))).name.clone());
            refusal = find_refusal(self, run, &retry);
        }

        if retry.from.is_empty() {
            return Err(plain);
        }
        self.check_retry(&retry)?;
        Ok(retry)
    }

    /// Checks whether a retry would be accepted now.
    ///
    /// # Errors
    /// Returns the rejection that the command would get.
    pub fn check_retry(&self, retry: &RetryRun) -> Result<(), Rejection> {
        match forecast::simulate(&mut self.clone(), Command::RetryRun(retry.clone()), self.time()).reply {
            Reply::Rejected(rejection) => Err(rejection),
            _ => Ok(()),
        }
    }
}
