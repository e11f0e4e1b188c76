//! Deadlines: people are told of runs that are not over in time, and of instants for which nothing has run.
//!
//! ```text
//!   instant ── run ────────── deadline     late, or never started if none of its tasks has a node
//!      └────── skipped ────── deadline     never started, unless a later run has succeeded
//! ```

use berth_types::id::{JobHandle, RunHandle};
use berth_types::model::{News, OutcomeKind, Run, RunCause, RunState, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::Change;
use crate::State;

/// Shown as the one who cancelled a run.
const DEADLINE: &str = "its deadline";

impl Change<'_> {
    /// Sets the timer for the deadline of a new run.
    pub(super) fn watch_run(&mut self, handle: RunHandle) {
        if let Some(due) = self.state.deadline_of(self.state.run(handle)) {
            self.arm(due, Timer::Deadline(handle));
        }
    }

    /// Removes the timer of [`Change::watch_run`], because the run is over. A run that begins again is not watched
    /// again, because somebody looks after it.
    pub(super) fn forget_deadline(&mut self, handle: RunHandle) {
        if let Some(due) = self.state.deadline_of(self.state.run(handle)) {
            self.disarm(due, Timer::Deadline(handle));
        }
    }

    /// Tells people that a run is not over at its deadline. Cancels the run if its job says so.
    pub(super) fn deadline_passed(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        let (Some(deadline), Some(due)) = (self.state.spec(run.spec).deadline, self.state.deadline_of(run))
        else {
            return;
        };
        let begun = match run.state {
            RunState::Waiting(_) => false,
            RunState::Active => run.step_handles().any(|step| self.state.step(step).opened > 0),
            // Somebody wanted this end.
            RunState::Cancelling { .. } | RunState::Ended { .. } => return,
        };
        let (job, id, nominal) = (run.job, run.id, run.nominal);
        let news = match begun {
            true => News::Late { run: id, nominal, due },
            false => News::NeverStarted { run: Some(id), nominal, due, skipped: None },
        };
        self.tell(job, &news);
        if deadline.cancel {
            self.cancel_run(handle, DEADLINE);
        }
    }

    /// Sets the timer for the deadline of an instant that got no run. Of several such instants in a row, only the
    /// first is watched: the cause is most often the same.
    pub(super) fn watch_instant(&mut self, job: JobHandle, nominal: Timestamp, kind: OutcomeKind) {
        let Some(deadline) = self.state.spec(self.state.job(job).spec).deadline else { return };
        let earlier = self.state.tables.outcomes.range((job, Timestamp(0))..(job, nominal)).next_back();
        if is_missing(kind) && !earlier.is_some_and(|(_, outcome)| is_missing(outcome.kind)) {
            self.arm(nominal + deadline.after, Timer::Missing { job, nominal });
        }
    }

    /// Tells people that nothing has run for an instant, unless a later run has made up for it.
    pub(super) fn instant_missed(&mut self, job: JobHandle, nominal: Timestamp) {
        if let Some((due, reason)) = self.state.missed(job, nominal) {
            self.tell(job, &News::NeverStarted { run: None, nominal, due, skipped: Some(reason) });
        }
    }
}

impl State {
    /// When a run should have succeeded. `None` if its job has no deadline, or the run is one of a backfill.
    fn deadline_of(&self, run: &Run) -> Option<Timestamp> {
        let deadline = self.spec(run.spec).deadline?;
        let from = match run.cause {
            RunCause::Schedule { .. } | RunCause::After => run.nominal,
            // Such a run may be for an instant long ago.
            RunCause::Manual(_) | RunCause::Inputs { .. } | RunCause::Arrivals { .. } => run.created,
            RunCause::Backfill { .. } | RunCause::Repair { .. } => return None,
        };
        Some(from + deadline.after)
    }

    /// The deadline of an instant for which nothing has run and no later run has made up, and why it was skipped.
    fn missed(&self, job: JobHandle, nominal: Timestamp) -> Option<(Timestamp, SkipReason)> {
        let record = self.tables.jobs.get(job).filter(|job| job.enabled)?;
        let deadline = self.spec(record.spec).deadline?;
        // A backfill may have run the instant since.
        let OutcomeKind::Skipped(reason) = self.tables.outcomes.get(&(job, nominal))?.kind else {
            return None;
        };
        let mut since = self.tables.outcomes.range((job, nominal)..=(job, Timestamp::FAR));
        let made_up = since.any(|(_, outcome)| outcome.succeeded);
        (!made_up).then_some((nominal + deadline.after, reason))
    }
}

/// True if an instant should have had a run and got none.
fn is_missing(kind: OutcomeKind) -> bool {
    match kind {
        OutcomeKind::Skipped(
            SkipReason::Overlap | SkipReason::CatchUp | SkipReason::Full | SkipReason::Upstream,
        ) => true,
        // Somebody wanted this.
        OutcomeKind::Skipped(SkipReason::Paused | SkipReason::Superseded) | OutcomeKind::Run(_) => false,
    }
}
