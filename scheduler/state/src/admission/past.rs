//! `depends_on_past`: a run waits for the previous logical date in its job's history (`docs/adr/0106`).

use berth_types::id::JobHandle;
use berth_types::model::{OutcomeKind, Run};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use crate::State;
use crate::outcomes::DateStatus;

/// Returns true if a logical date can be a scheduled time. The ad hoc dates in a job's history are never whole seconds.
pub(crate) fn is_regular(date: &Timestamp) -> bool {
    date.0.is_multiple_of(1000)
}

impl State {
    pub(crate) fn depends_on_past(&self, job: JobHandle) -> bool {
        self.spec(self.job(job).spec).depends_on_past
    }

    /// Returns the earlier logical date that a run has to wait for, or its own if that date is no longer known.
    /// Adds the number of records visited to `reads`.
    pub(super) fn unmet_past_date(&self, run: &Run, reads: &mut usize) -> Option<Timestamp> {
        let Run { job, logical_date, .. } = *run;
        if !self.depends_on_past(job)
            || run.forced
            || run.ad_hoc
            || !is_regular(&logical_date)
            || logical_date.0 == 0
        {
            return None;
        }
        let evicted = self.job(job).evicted_until.filter(|evicted| *evicted < logical_date);
        let history = self.tables.outcomes.range((job, evicted.unwrap_or_default())..(job, logical_date));
        let previous = history
            .rev()
            .inspect(|_| *reads += 1)
            .find(|((_, date), outcome)| is_regular(date) && self.was_meant_to_run(job, outcome.kind));
        let since = match previous {
            Some(((_, date), outcome)) if outcome.succeeded => *date,
            Some(((_, date), _)) => return Some(*date),
            // The evicted outcome may have been a failure.
            None if self.job(job).evicted_until.is_some() => return evicted.or(Some(logical_date)),
            None => Timestamp(0),
        };
        // A date that has succeeded may be about to run again.
        let dates = since..=logical_date - Millis(1);
        let unfinished =
            self.index.running_runs_of(job).chain(self.index.waiting_runs_of(job, dates.clone()));
        unfinished
            .inspect(|_| *reads += 1)
            .map(|other| self.run(other).logical_date)
            .find(|date| dates.contains(date) && is_regular(date))
    }

    /// Returns false for a date that was skipped because a user or the job's own policies asked for that.
    fn was_meant_to_run(&self, job: JobHandle, outcome: OutcomeKind) -> bool {
        match outcome {
            OutcomeKind::Run(_) | OutcomeKind::Skipped(SkipReason::Full) => true,
            // With a schedule, this means that the run's interval was empty.
            OutcomeKind::Skipped(SkipReason::Upstream) => self.spec(self.job(job).spec).schedule.is_none(),
            OutcomeKind::Skipped(_) => false,
        }
    }

    pub(super) fn describe_past(&self, run: &Run, date: Timestamp) -> String {
        let run_for =
            |date: Timestamp| format!("berth job run {} --as-of {}", self.job(run.job).name, date.rfc3339());
        if date == run.logical_date {
            return format!(
                "`depends_on_past`: the previous run is no longer in the job's history; check it, then run `{} --force`",
                run_for(date)
            );
        }
        let remedy = match self.date_status(run.job, date) {
            DateStatus::Unfinished(_) | DateStatus::Succeeded => None,
            DateStatus::Failed(id) if self.run_with_id(id).is_some() => Some(format!("berth run retry {id}")),
            DateStatus::Failed(_) | DateStatus::Missing => Some(run_for(date)),
        };
        let status = remedy.map_or("has not finished".to_owned(), |remedy| {
            format!(
                "has not succeeded; run `{remedy}`, or continue without it with `{} --force`",
                run_for(run.logical_date)
            )
        });
        format!("`depends_on_past`: the run for {} {status}", date.rfc3339())
    }
}
