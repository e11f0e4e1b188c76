//! What the workers of a copy have to do.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::PART;
use super::multipart::Large;
use crate::error::{Error, Kind, Refusals};
use crate::store::Entry;
use crate::task::shutdown;

/// The most files that wait for a worker.
const JOBS_MAX: usize = 50_000;

/// Something to do for a worker.
#[derive(Debug)]
pub(super) enum Job<'a> {
    Whole { source: Entry, there: Option<Entry> },
    Part(Arc<Large<'a>>, u32),
}

impl Job<'_> {
    /// How many bytes are in memory meanwhile.
    pub(super) fn size(&self) -> u64 {
        match self {
            // Of a large one, there are only parts.
            Job::Whole { source, .. } => source.size.min(PART),
            Job::Part(large, number) => large.range(*number).1 as u64,
        }
    }
}

/// What a job has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Done {
    /// Some of a file.
    Part,
    /// The last of a file.
    File,
    /// The last of its own parts. So many others are still to be copied by other tasks.
    Own(u64),
    /// Nothing that counts: something has changed meanwhile.
    Changed,
}

#[derive(Debug, Default)]
pub(super) struct Queue<'a> {
    pub(super) jobs: VecDeque<Job<'a>>,
    /// Workers that may add jobs.
    pub(super) busy: usize,
    pub(super) is_listed: bool,
    /// How many bytes the workers hold.
    pub(super) held: u64,
    pub(super) copied: u64,
    /// Files that were not copied, because something has changed meanwhile.
    pub(super) changed: u64,
    /// Parts that other tasks have to copy.
    pub(super) of_others: u64,
    /// Why everybody stops.
    pub(super) fault: Option<Error>,
    /// Files that cannot be copied, while all others can.
    pub(super) refused: Refusals,
}

/// Where workers find their jobs.
#[derive(Debug, Default)]
pub(super) struct WorkQueue<'a> {
    pub(super) queue: Mutex<Queue<'a>>,
    pub(super) changed: Condvar,
    /// How many bytes the workers may hold together.
    pub(super) memory_max: u64,
}

impl<'a> WorkQueue<'a> {
    pub(super) fn queue(&self) -> MutexGuard<'_, Queue<'a>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a job, when not too many wait. False if everybody stops.
    pub(super) fn add(&self, job: Job<'a>) -> bool {
        let mut queue = self.queue();
        while queue.jobs.len() >= JOBS_MAX && queue.fault.is_none() {
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        if queue.fault.is_some() {
            return false;
        }
        queue.jobs.push_back(job);
        self.changed.notify_one();
        true
    }

    /// Adds parts of a file that was begun, so that few files are unfinished at a time.
    pub(super) fn add_first(&self, jobs: impl DoubleEndedIterator<Item = Job<'a>>) {
        let mut queue = self.queue();
        jobs.rev().for_each(|job| queue.jobs.push_front(job));
        self.changed.notify_all();
    }

    /// The next job; `None` when there will be none.
    pub(super) fn next(&self) -> Option<Job<'a>> {
        let mut queue = self.queue();
        loop {
            if shutdown::is_asked() {
                queue.fault.get_or_insert_with(Error::stopped);
                self.changed.notify_all();
            }
            if queue.fault.is_some() {
                return None;
            }
            let fits = |job: &Job<'_>| queue.held == 0 || queue.held + job.size() <= self.memory_max;
            if queue.jobs.front().is_some_and(fits) {
                let job = queue.jobs.pop_front()?;
                queue.busy += 1;
                queue.held += job.size();
                return Some(job);
            }
            if queue.is_listed && queue.busy == 0 {
                return None;
            }
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    pub(super) fn done(&self, done: Result<Done, Error>, size: u64) {
        let mut queue = self.queue();
        queue.busy -= 1;
        queue.held -= size;
        match done {
            Ok(Done::Part) => {}
            Ok(Done::File) => queue.copied += 1,
            Ok(Done::Own(missing)) => queue.of_others += missing,
            Ok(Done::Changed) => queue.changed += 1,
            Err(fault) if fault.kind == Kind::Refused => {
                // The parts of a file say the same.
                queue.refused.add(fault.text);
            }
            Err(fault) => {
                queue.fault.get_or_insert(fault);
            }
        }
        self.changed.notify_all();
    }
}
