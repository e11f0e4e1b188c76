//! Checks that every scheduled time is decided (run or skipped) exactly once.
//!
//! After each log entry, `Fires::check` adds the entry's decisions to its own record, and rejects any that is
//! early or repeated. For each job that the entry has changed, it then recomputes the scheduled times from
//! the calendar, to verify that the decisions leave no gap and that the schedule's cursor (its last decided
//! time) ends where they do.
//!
//! One decision can skip several times. It is recorded at the last of them, with their count: for an hourly
//! schedule whose cursor was at 09:00, a decision for 12:00 must have a count of 3.

use std::collections::BTreeSet;

use berth_calendar::ScheduleCache;
use berth_state::State;
use berth_types::command::event::StateEvent;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, ScheduleOwner};
use berth_types::model::{Job, OutcomeKind, RunCause, Superseded};
use berth_types::time::Timestamp;

/// The scheduled times decided so far.
#[derive(Debug, Default)]
pub(crate) struct Fires {
    decided: BTreeSet<(JobHandle, Timestamp)>,
    /// The scheduled times that have had a run. Unlike `decided`, this is not cut back when the clock is
    /// reset.
    pub(crate) runs: BTreeSet<(JobHandle, Timestamp)>,
    plans: ScheduleCache,
}

impl Fires {
    /// Returns a copy of the decisions so far.
    pub(crate) fn back_up(&self) -> Fires {
        Fires { decided: self.decided.clone(), runs: self.runs.clone(), plans: ScheduleCache::default() }
    }

    /// Checks the decisions of one command.
    pub(crate) fn check(
        &mut self,
        before: &State,
        after: &State,
        events: &[StateEvent],
    ) -> Result<(), String> {
        if before.tables().header.clock.rewound != after.tables().header.clock.rewound {
            // The cluster's clock was reset, which has moved the cursors back. Times after the new present
            // may be decided again.
            self.decided.retain(|(_, at)| *at <= after.time());
            return Ok(());
        }

        for event in events {
            match *event {
                StateEvent::FireDecided { job, logical_date } => {
                    if logical_date > after.time() {
                        return Err(format!("{job:?} decided {logical_date:?} early, at {:?}", after.time()));
                    }
                    if !self.decided.insert((job, logical_date)) {
                        return Err(format!("{job:?} decided {logical_date:?} twice"));
                    }
                }
                StateEvent::RunCreated { run, .. } => self.check_unique_run(after, run)?,
                _ => {}
            }
        }

        for (handle, job) in before.tables().jobs().unshared(after.tables().jobs()) {
            // An erasure discards the undecided times.
            if after.tenant(job.tenant).is_deleted() {
                continue;
            }
            for schedule in schedules(before, job) {
                self.check_order(after, handle, &schedule)?;
            }
        }
        Ok(())
    }

    fn check_unique_run(&mut self, after: &State, run: berth_types::id::RunHandle) -> Result<(), String> {
        let Some(run) = after.tables().runs().get(run) else { return Ok(()) };
        match run.cause {
            RunCause::Schedule { .. } if !self.runs.insert((run.job, run.logical_date)) => {
                Err(format!("{:?} ran twice for {:?}", run.job, run.logical_date))
            }
            RunCause::Schedule { .. }
            | RunCause::Manual(_)
            | RunCause::After(_)
            | RunCause::Parent { .. }
            | RunCause::Backfill { .. }
            | RunCause::Inputs { .. }
            | RunCause::Repair { .. }
            | RunCause::TriggerEvents { .. }
            | RunCause::Instance { .. } => Ok(()),
        }
    }

    /// Checks that the decisions for one schedule cover its scheduled times in order, without gaps, until the
    /// schedule ends.
    fn check_order(&mut self, after: &State, handle: JobHandle, schedule: &Superseded) -> Result<(), String> {
        let when = &schedule.when;
        let owner = ScheduleOwner {
            calendar: None,
            tenant: &after.tenant(after.job(handle).tenant).name,
            job: &after.job(handle).name,
        };

        // A time that ran before a restore or a clock reset is passed without a decision.
        let ran_earlier =
            |at: &Timestamp| self.runs.contains(&(handle, *at)) && !self.decided.contains(&(handle, *at));
        let mut last = schedule.last;
        for (_, logical_date) in
            self.decided.range((handle, Timestamp(schedule.last.0 + 1))..=(handle, schedule.until))
        {
            let outcome = after.outcome(handle, *logical_date);
            let Some(outcome) = outcome else {
                return Err(format!("{handle:?} has no outcome for {logical_date:?}"));
            };

            // Advancing by the decision's count must arrive exactly at its date.
            for _ in 0..outcome.count {
                let mut next = self.plans.next_after(when, owner, last);
                while let Some(passed) = next.filter(ran_earlier) {
                    next = self.plans.next_after(when, owner, passed);
                }
                last = next.ok_or_else(|| {
                    format!("{handle:?} decided {logical_date:?}, past its last scheduled time")
                })?;
            }
            if last != *logical_date {
                return Err(format!("{handle:?} decided {logical_date:?}, but {last:?} was due ({when:?})"));
            }

            if let OutcomeKind::Run(id) = outcome.kind {
                let actual = after.run_with_id(id).map(|run| after.run(run).logical_date);
                if actual.is_some_and(|logical_date_of_run| logical_date_of_run != *logical_date) {
                    return Err(format!("run {id} for {logical_date:?} has a different logical date"));
                }
            }
        }

        // The schedule's cursor must continue where the decisions end.
        let job = after.job(handle);
        let superseded =
            job.superseded.iter().find(|superseded| superseded.generation == schedule.generation);
        let cursor = job.cursor.filter(|cursor| cursor.generation == schedule.generation);
        let reached = cursor
            .map(|cursor| cursor.last)
            .or(superseded.map(|superseded| superseded.last))
            .unwrap_or(Timestamp::MAX);
        let mut next = self.plans.next_after(when, owner, last);
        while let Some(passed) = next.filter(|at| *at <= reached && ran_earlier(at)) {
            last = passed;
            next = self.plans.next_after(when, owner, last);
        }

        let continues = match (cursor, superseded) {
            // The first scheduled time of a new schedule may not have been computed yet.
            (Some(cursor), _) => {
                let is_uncomputed = last == schedule.last && cursor.next == Some(last);
                cursor.last == last && (cursor.next == next || is_uncomputed)
            }
            (None, Some(superseded)) => superseded.last == last,
            // A schedule that has ended must have no undecided times.
            (None, None) => next.is_none_or(|next| next > schedule.until.min(after.time())),
        };
        if continues {
            Ok(())
        } else {
            Err(format!("the cursor of {handle:?} does not continue from {last:?} ({when:?}): {job:?}"))
        }
    }
}

/// Returns all schedules of a job that may have undecided times. The current one ends at `Timestamp::MAX`.
fn schedules(state: &State, job: &Job) -> Vec<Superseded> {
    let schedule = state.spec(job.spec).schedule.as_ref();
    let current = schedule.zip(job.cursor).map(|(schedule, cursor)| Superseded {
        generation: cursor.generation,
        when: schedule.when.clone(),
        last: cursor.last,
        until: Timestamp::MAX,
        shares_count: false,
    });
    job.superseded.iter().cloned().chain(current).collect()
}
