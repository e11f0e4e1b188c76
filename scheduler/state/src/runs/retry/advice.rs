//! Finds the retry that would be accepted for a run, by trying it on a copy of the state.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, RetryRun};
use berth_types::id::RunId;
use berth_types::model::Run;

use super::plan::{Refusal, find_refusal};
use crate::{State, hooks};

/// Maximum number of tasks that a suggested retry names. Finding each takes a pass over the run's steps.
const CONFIRMED_MAX: usize = 16;

fn plain_retry(run: RunId) -> RetryRun {
    RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None }
}

impl State {
    /// Returns the retry of a finished run's failed tasks. It names the tasks whose successes it has to repeat.
    ///
    /// # Errors
    /// Returns the rejection if no such retry would be accepted now.
    pub fn suggest_retry(&self, run: &Run) -> Result<RetryRun, Rejection> {
        let mut retry = plain_retry(run.id);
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

    /// Returns the arguments of `berth` that retry a run's failed tasks, with the `--from` that this needs.
    pub fn retry_arguments(&self, id: RunId) -> String {
        let run = self.run_with_id(id).map(|run| self.run(run));
        let refused = run.filter(|run| find_refusal(self, run, &plain_retry(id)).is_some());
        let from =
            refused.and_then(|run| self.suggest_retry(run).ok()).into_iter().flat_map(|retry| retry.from);
        from.fold(format!("run retry {id}"), |text, task| text + " --from " + &task)
    }

    /// Checks whether a retry would be accepted now.
    ///
    /// # Errors
    /// Returns the rejection that the command would get.
    pub fn check_retry(&self, retry: &RetryRun) -> Result<(), Rejection> {
        match hooks::simulate(&mut self.clone(), Command::RetryRun(retry.clone()), self.time()).reply {
            Reply::Rejected(rejection) => Err(rejection),
            _ => Ok(()),
        }
    }
}
