//! Reads the inboxes of jobs, and decides which arrivals the next run takes. `apply/trigger/event_queue.rs` writes them.

use std::ops::Range;

use berth_types::id::JobHandle;
use berth_types::job_spec::{Events, LISTER_ENDING, PARAM_BYTES_MAX};
use berth_types::model::{Arrival, Inbox, RunCause};
use berth_types::time::Timestamp;

use crate::State;

/// The arrivals that the next run of a job takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub numbers: Range<u64>,
    /// The run starts at this instant, unless more arrivals come.
    pub due: Timestamp,
    /// The end of the window that they are data of.
    pub window_end: Option<Timestamp>,
}

/// Why no run starts although arrivals wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Stopped,
    Paused,
    /// The job has as many runs as it may have.
    Busy,
}

impl Hold {
    pub fn words(self) -> &'static str {
        match self {
            Hold::Stopped => "the job is stopped; `berth job apply` starts it again",
            Hold::Paused => "the job is paused; `berth job resume` lets it go on",
            Hold::Busy => "earlier runs are not over; `events.max_parallel` allows more",
        }
    }
}

impl State {
    pub fn inbox(&self, job: JobHandle) -> Option<Inbox> {
        let inboxes = Some(&self.tables.inboxes).filter(|inboxes| !inboxes.is_empty())?;
        inboxes.get(&(self.tables.jobs.get(job)?.tenant, job)).copied()
    }

    pub fn arrivals(&self, job: JobHandle, numbers: Range<u64>) -> impl DoubleEndedIterator<Item = &Arrival> {
        self.tables.arrivals.range((job, numbers.start)..(job, numbers.end)).map(|(_, arrival)| arrival)
    }

    pub fn events_of(&self, job: JobHandle) -> Option<&Events> {
        self.spec(self.job(job).spec).events.as_ref()
    }

    /// `None` if no arrival waits.
    pub fn next_batch(&self, job: JobHandle) -> Option<Batch> {
        let (waiting, events) = (self.inbox(job)?.waiting(), self.events_of(job)?);
        let first = self.arrivals(job, waiting.clone()).next()?;
        let last = self.arrivals(job, waiting.clone()).next_back()?;
        let (window_end, mut bytes) = (self.window_end_of(job, first), 0);
        let taken = self.arrivals(job, waiting.clone()).take(events.max as usize).take_while(|arrival| {
            bytes += arrival.data.len() + 1;
            bytes <= PARAM_BYTES_MAX && self.window_end_of(job, arrival) == window_end
        });
        let numbers = waiting.start..waiting.start + taken.count() as u64;
        let is_full = numbers.end < waiting.end || numbers.end - numbers.start == u64::from(events.max);
        let due = if is_full { first.at } else { (last.at + events.quiet).min(first.at + events.max_wait) };
        Some(Batch { numbers, due, window_end })
    }

    pub fn hold_of_inbox(&self, handle: JobHandle) -> Option<Hold> {
        let (job, most) = (self.job(handle), self.events_of(handle)?.max_parallel as usize);
        match (job.enabled, &job.pause) {
            (false, _) => Some(Hold::Stopped),
            (true, Some(_)) => Some(Hold::Paused),
            (true, None) => {
                // Runs that wait for their inputs count, too.
                let causes = self.index.active_runs_of(handle).map(|run| self.run(run).cause);
                let mut own = causes
                    .filter(|cause| !matches!(cause, RunCause::Backfill { .. } | RunCause::Repair { .. }));
                own.nth(most.saturating_sub(1)).map(|_| Hold::Busy)
            }
        }
    }

    pub(crate) fn lister_of(&self, job: JobHandle) -> Option<JobHandle> {
        let job = self.job(job);
        let lister = self.job_named(job.tenant, &format!("{}{LISTER_ENDING}", job.name))?;
        self.spec(self.job(lister).spec).is_lister().then_some(lister)
    }

    /// The job for which a lister looks. `None` for other jobs, and for a lister that was deleted.
    pub(crate) fn owner_of_lister(&self, lister: JobHandle) -> Option<JobHandle> {
        let record = self.job(lister);
        let owner = self.job_named(record.tenant, record.name.strip_suffix(LISTER_ENDING)?)?;
        (self.lister_of(owner) == Some(lister)).then_some(owner)
    }

    /// The files that a lister need not report.
    pub(crate) fn files_known_to(&self, lister: JobHandle) -> &[u64] {
        let listed = self.owner_of_lister(lister).and_then(|owner| self.tables.listed.get(&owner));
        listed.map_or(&[], |listed| listed)
    }

    /// `None` unless the data of the arrival is a URI of an input of the job, with a time in it.
    fn window_end_of(&self, job: JobHandle, arrival: &Arrival) -> Option<Timestamp> {
        let stage = self.stage_of(job)?;
        let reads = self.present_recipe(stage).reads.iter();
        let numbers = reads.filter_map(|read| self.windows_at(stage, read, &arrival.data)).next()?;
        Some(self.grid(stage).span(numbers.start).end)
    }
}
