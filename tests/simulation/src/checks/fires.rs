//! Checks that every scheduled time is decided exactly once.

use std::collections::BTreeSet;

use berth_calendar::Plans;
use berth_state::State;
use berth_types::command::event::Event;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, Owner};
use berth_types::model::{Job, OutcomeKind, RunCause, Superseded};
use berth_types::time::Timestamp;

/// What was decided so far.
#[derive(Debug, Default)]
pub(crate) struct Fires {
    decided: BTreeSet<(JobHandle, Timestamp)>,
    runs: BTreeSet<(JobHandle, Timestamp)>,
    plans: Plans,
}

impl Fires {
    /// Checks the decisions of one command.
    pub(crate) fn look(&mut self, before: &State, after: &State, events: &[Event]) -> Result<(), String> {
        for event in events {
            match *event {
                Event::FireDecided { job, nominal } => {
                    if nominal > after.time() {
                        return Err(format!("{job:?} decides {nominal:?} at {:?}", after.time()));
                    }
                    if !self.decided.insert((job, nominal)) {
                        return Err(format!("{job:?} decides {nominal:?} twice"));
                    }
                }
                Event::RunCreated { run, .. } => self.one_run_an_instant(after, run)?,
                _ => {}
            }
        }
        for (handle, job) in before.tables().jobs.unshared(&after.tables().jobs) {
            for schedule in schedules(before, job) {
                self.in_order(after, handle, &schedule)?;
            }
        }
        Ok(())
    }

    fn one_run_an_instant(&mut self, after: &State, run: berth_types::id::RunHandle) -> Result<(), String> {
        let Some(run) = after.tables().runs.get(run) else { return Ok(()) };
        match run.cause {
            RunCause::Schedule { .. } if !self.runs.insert((run.job, run.nominal)) => {
                Err(format!("{:?} runs twice for {:?}", run.job, run.nominal))
            }
            RunCause::Schedule { .. }
            | RunCause::Manual(_)
            | RunCause::After
            | RunCause::Backfill { .. }
            | RunCause::Inputs { .. }
            | RunCause::Repair { .. }
            | RunCause::Arrivals { .. } => Ok(()),
        }
    }

    /// Checks that the decisions about one schedule follow each other, instant after instant, up to the end
    /// of the schedule.
    fn in_order(&mut self, after: &State, handle: JobHandle, was: &Superseded) -> Result<(), String> {
        let when = &was.when;
        let owner =
            Owner { tenant: &after.tenant(after.job(handle).tenant).name, job: &after.job(handle).name };
        let mut last = was.last;
        for (_, nominal) in self.decided.range((handle, Timestamp(was.last.0 + 1))..=(handle, was.until)) {
            let outcome = after.tables().outcomes.get(&(handle, *nominal));
            let Some(outcome) = outcome else {
                return Err(format!("{handle:?} keeps no outcome of {nominal:?}"));
            };
            for _ in 0..outcome.count {
                let next = self.plans.next_after(when, owner, last);
                last =
                    next.ok_or_else(|| format!("{handle:?} decides {nominal:?}, past its last instant"))?;
            }
            if last != *nominal {
                return Err(format!("{handle:?} decides {nominal:?}; {last:?} was due ({when:?})"));
            }
            if let OutcomeKind::Run(id) = outcome.kind {
                let made = after.run_with_id(id).map(|run| after.run(run).nominal);
                if made.is_some_and(|nominal_of_run| nominal_of_run != *nominal) {
                    return Err(format!("the run {id} of {nominal:?} is of another instant"));
                }
            }
        }
        let next = self.plans.next_after(when, owner, last);
        let job = after.job(handle);
        let left = job.superseded.iter().find(|left| left.generation == was.generation);
        let holds = match (job.cursor.filter(|is| is.generation == was.generation), left) {
            // The next instant of a new schedule may not be found yet.
            (Some(is), _) => {
                is.last == last && (is.next == next || (last == was.last && is.next == Some(last)))
            }
            (None, Some(left)) => left.last == last,
            // A schedule that is over leaves no instant undecided.
            (None, None) => next.is_none_or(|next| next > was.until.min(after.time())),
        };
        match holds {
            true => Ok(()),
            false => Err(format!("{handle:?} does not follow on {last:?} ({when:?}): {job:?}")),
        }
    }
}

/// All schedules of a job that may still have instants to decide. The present one has an end that never
/// comes.
fn schedules(state: &State, job: &Job) -> Vec<Superseded> {
    let schedule = state.spec(job.spec).schedule.as_ref();
    let current = schedule.zip(job.cursor).map(|(schedule, cursor)| Superseded {
        generation: cursor.generation,
        when: schedule.when.clone(),
        last: cursor.last,
        until: Timestamp::FAR,
    });
    job.superseded.iter().cloned().chain(current).collect()
}
