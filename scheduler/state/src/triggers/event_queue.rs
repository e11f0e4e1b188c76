//! Queries over per-job event queues, and batching of events into runs. `triggers/event_queue/commands.rs`
//! modifies the queues.

pub(super) mod commands;

use std::ops::Range;

use berth_types::command::reply::Rejection;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Events, JobSpec, PARAM_BYTES_MAX, POLLER_SUFFIXES};
use berth_types::model::{EventQueue, TriggerEvent};
use berth_types::name::pluralize;
use berth_types::time::Timestamp;

use crate::{State, hooks, runs};

/// The events that a job's next run will consume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub numbers: Range<u64>,
    /// The time at which the run starts, unless more events arrive.
    pub due: Timestamp,
    /// The end of the data window that the events belong to.
    pub window_end: Option<Timestamp>,
}

/// The reason no run starts even though events are pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockReason {
    Stopped,
    Paused,
    /// The job is at its concurrency limit.
    Busy,
}

impl BlockReason {
    pub fn describe(self) -> &'static str {
        match self {
            BlockReason::Stopped => "the job is stopped; run `berth job resume` to start it again",
            BlockReason::Paused => "the job is paused; run `berth job resume` to resume it",
            BlockReason::Busy => {
                "earlier runs have not finished; raise `concurrency` to allow more concurrent runs"
            }
        }
    }
}

impl State {
    pub fn event_queue(&self, job: JobHandle) -> Option<EventQueue> {
        let event_queues = self.tables.event_queues();
        if event_queues.is_empty() {
            return None;
        }

        let tenant = self.tables.jobs().get(job)?.tenant;
        event_queues.get(&(tenant, job)).copied()
    }

    pub fn trigger_events(
        &self,
        job: JobHandle,
        numbers: Range<u64>,
    ) -> impl DoubleEndedIterator<Item = &TriggerEvent> {
        self.tables.trigger_events().range((job, numbers.start)..(job, numbers.end)).map(|(_, event)| event)
    }

    /// Returns the batch of events for the job's next run, or `None` if no events are pending.
    pub fn next_batch(&self, job: JobHandle) -> Option<Batch> {
        let waiting = self.event_queue(job)?.waiting();
        let events = events_of(self, job)?;
        let first = self.trigger_events(job, waiting.clone()).next()?;
        let last = self.trigger_events(job, waiting.clone()).next_back()?;

        // The events of a batch belong to one window, and their data fits into one parameter.
        let window_end = window_end_of(self, job, first);
        let mut bytes = 0;
        let taken = self.trigger_events(job, waiting.clone()).take(events.max as usize).take_while(|event| {
            bytes += event.data.len() + 1;
            bytes <= PARAM_BYTES_MAX && window_end_of(self, job, event) == window_end
        });
        let numbers = waiting.start..waiting.start + taken.count() as u64;

        // A batch that cannot grow is due at once. Any other waits for a quiet period, up to `max_wait`.
        let is_full = numbers.end < waiting.end || numbers.end - numbers.start == u64::from(events.max);
        let due = if is_full {
            first.received
        } else {
            (last.received + events.quiet).min(first.received + events.max_wait)
        };
        Some(Batch { numbers, due, window_end })
    }

    /// Checks that applying `spec` to a job leaves none of its events without a run.
    ///
    /// # Errors
    /// Fails if the spec has no `events`, and some are pending.
    pub fn check_pending_events(&self, job: JobHandle, spec: &JobSpec) -> Result<(), Rejection> {
        let waiting = self.event_queue(job).map_or(0..0, |queue| queue.waiting());
        if waiting.is_empty() || (spec.events.is_some() && !spec.is_template()) {
            return Ok(());
        }

        let name = &self.job(job).name;
        let events = pluralize(waiting.end - waiting.start, "pending event");
        Err(Rejection::Invalid(format!(
            "cannot remove `events` from job `{name}`: it has {events}; `berth event list {name}` shows what keeps \
             a run from starting, and deleting the job discards its events"
        )))
    }

    pub fn event_queue_blocker(&self, handle: JobHandle) -> Option<BlockReason> {
        let job = self.job(handle);
        if !job.enabled {
            return Some(BlockReason::Stopped);
        }
        if job.pause.is_some() {
            return Some(BlockReason::Paused);
        }

        runs::is_busy(self, handle).then_some(BlockReason::Busy)
    }
}

fn events_of(state: &State, job: JobHandle) -> Option<&Events> {
    state.spec(state.job(job).spec).events.as_ref()
}

pub(crate) fn poller_of(state: &State, job: JobHandle) -> Option<JobHandle> {
    let job = state.job(job);
    let named = |suffix| state.job_named(job.tenant, &format!("{}{suffix}", job.name));
    POLLER_SUFFIXES
        .into_iter()
        .filter_map(named)
        .find(|poller| state.spec(state.job(*poller).spec).is_poller())
}

/// Returns the job for which a poller watches for events. Returns `None` if the handle refers to
/// a regular job or a deleted poller.
pub(crate) fn owner_of_poller(state: &State, poller: JobHandle) -> Option<JobHandle> {
    let record = state.job(poller);
    let name = POLLER_SUFFIXES.iter().find_map(|suffix| record.name.strip_suffix(suffix))?;
    let owner = state.job_named(record.tenant, name)?;
    (poller_of(state, owner) == Some(poller)).then_some(owner)
}

/// Returns the hashes of the files that a poller has already reported.
pub(crate) fn known_files(state: &State, poller: JobHandle) -> &[u64] {
    let listed = owner_of_poller(state, poller).and_then(|owner| state.tables.known_files().get(&owner));
    listed.map_or(&[], |listed| listed)
}

/// Returns the checkpoint that a queue poller reported with the last events that were accepted.
pub(crate) fn poller_checkpoint(state: &State, poller: JobHandle) -> Option<&str> {
    Some(state.tables.poller_checkpoints().get(&owner_of_poller(state, poller)?)?)
}

/// Returns the end of the time window that an event refers to. Returns `None` unless the event's data is
/// a URI that matches a time-partitioned input of the job.
fn window_end_of(state: &State, job: JobHandle, event: &TriggerEvent) -> Option<Timestamp> {
    let dataset = state.dataset_of(job)?;
    let reads = state.current_revision(dataset).reads.iter();
    let numbers = reads.filter_map(|read| hooks::windows_at(state, dataset, read, &event.data)).next()?;
    Some(state.grid(dataset).range(numbers.start).end)
}
