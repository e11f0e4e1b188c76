//! The work queue of a pass, bounded by length and by buffer memory, and the tally of its results.
//!
//! A *pass* is one round of comparing a transfer's source with its destination and copying what differs. The
//! comparing thread calls `add` for each file, and then `close`. Worker threads loop over `next`, which
//! reserves a job's buffer memory, and `done`, which releases it. A worker that gets a large file queues its
//! parts as further jobs, so the pass ends only when the queue is closed and empty, and no worker is busy.
//!
//! An error that concerns just one entry is tallied, and the work continues. Any other error stops all
//! threads.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::PART_SIZE;
use super::compare::is_unreadable;
use super::deliveries::Delivery;
use super::failures::{Failures, concerns_one_entry};
use super::multipart::MultipartFile;
use crate::error::{Error, Rejections};
use crate::store::Entry;
use crate::task::shutdown;

/// Maximum number of queued files. When the queue is full, the comparison waits until it is half empty.
const MAX_QUEUED_JOBS: usize = 4096;
/// Maximum size of the attributes of the queued files, in bytes. At that size, the comparison waits too.
const MAX_QUEUED_ATTRIBUTES: usize = 4 << 20;

/// A source entry, and the destination entry that it would replace.
#[derive(Debug, Clone)]
pub(super) struct FileJob {
    pub(super) source: Entry,
    pub(super) existing: Option<Entry>,
    pub(super) delivery: Delivery,
}

impl FileJob {
    /// Returns the job with a more complete description of its source.
    pub(super) fn with_source(&self, source: Entry) -> FileJob {
        FileJob { source, existing: self.existing.clone(), delivery: self.delivery }
    }

    pub(super) fn is_missing_after_delivery(&self) -> bool {
        self.existing.is_none() && self.delivery.has_arrived()
    }
}

/// A unit of work: a whole file, or the next part of a large file.
#[derive(Debug)]
pub(super) enum Job<'a> {
    Whole(Box<FileJob>),
    Part(Arc<MultipartFile<'a>>),
}

impl Job<'_> {
    pub(super) fn source(&self) -> &Entry {
        match self {
            Job::Whole(job) => &job.source,
            Job::Part(file) => &file.job.source,
        }
    }

    fn attributes_size(&self) -> usize {
        let Job::Whole(job) = self else { return 0 };
        job.source.attributes.size() + job.existing.as_ref().map_or(0, |existing| existing.attributes.size())
    }

    /// Returns the buffer memory that the job needs, in bytes.
    fn size(&self) -> u64 {
        match self {
            // A large file is only ever buffered in parts.
            Job::Whole(job) => job.source.size.min(PART_SIZE),
            Job::Part(file) => file.part_size(),
        }
    }
}

/// The outcome of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// Nothing was completed: the file needs no copying, or has more parts.
    Nothing,
    /// A file or symlink was completed.
    File,
    Directory,
    /// The file is divided among several tasks (shards), and this one has copied its parts. Contains the
    /// number of parts that the others have yet to copy.
    ShardDone(u64),
    /// The source or destination changed, so the work was discarded.
    Changed,
    /// The file has been delivered, and another program has taken it away since.
    Taken,
}

/// The results of the jobs of one pass.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) copied: u64,
    /// Number of files that were not copied because they changed during the transfer.
    pub(super) changed: u64,
    /// The paths that were written or that changed, so that only another pass can show that they match.
    pub(super) unsettled: Rejections,
    /// The delivered paths that the destination no longer has.
    pub(super) taken: Rejections,
    /// Number of parts that other shards have yet to copy.
    pub(super) pending_parts: u64,
    pub(super) failures: Failures,
}

#[derive(Debug, Default)]
struct State<'a> {
    jobs: VecDeque<Job<'a>>,
    /// The size of the attributes in `jobs`, in bytes.
    attributes_size: usize,
    /// Number of active workers, which may still add jobs.
    busy: usize,
    is_closed: bool,
    /// Buffer memory in use, in bytes.
    buffered: u64,
    /// The error that stops all workers.
    error: Option<Error>,
    tally: Tally,
}

impl State<'_> {
    fn record(&mut self, source: &Entry, outcome: Result<JobOutcome, Error>) {
        let tally = &mut self.tally;
        match outcome {
            Ok(JobOutcome::Nothing) => {}
            Ok(JobOutcome::Taken) if tally.taken.has_overflowed() => {}
            Ok(JobOutcome::Taken) => tally.taken.add(source.path.clone()),
            Ok(JobOutcome::ShardDone(missing)) => tally.pending_parts += missing,
            Ok(outcome @ (JobOutcome::File | JobOutcome::Directory | JobOutcome::Changed)) => {
                tally.copied += u64::from(outcome == JobOutcome::File);
                tally.changed += u64::from(outcome == JobOutcome::Changed);
                if !tally.unsettled.has_overflowed() {
                    tally.unsettled.add(source.path.clone());
                }
            }
            Err(error) => {
                // If nothing succeeds and the failures are systematic, the remaining entries would fail too.
                let is_hopeless = tally.copied == 0 && tally.failures.is_systematic();
                if concerns_one_entry(&error) && !is_hopeless {
                    tally.failures.add(&source.path, &error);
                    tally.failures.add_unwritten(source.path_bytes());
                } else {
                    self.error.get_or_insert(error);
                }
            }
        }
    }

    fn status(&self) -> Result<(), Error> {
        match &self.error {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

/// The queue shared by all workers.
#[derive(Debug)]
pub(super) struct WorkQueue<'a> {
    state: Mutex<State<'a>>,
    /// Wakes workers.
    has_work: Condvar,
    /// Wakes the comparison.
    has_room: Condvar,
    /// Total buffer memory for all workers, in bytes.
    memory_max: u64,
}

impl<'a> WorkQueue<'a> {
    pub(super) fn new(memory_max: u64) -> WorkQueue<'a> {
        WorkQueue { state: Mutex::default(), has_work: Condvar::new(), has_room: Condvar::new(), memory_max }
    }

    fn state(&self) -> MutexGuard<'_, State<'a>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a job, blocking while the queue is full.
    ///
    /// # Errors
    /// Returns the error that has stopped the workers.
    pub(super) fn add(&self, job: FileJob) -> Result<(), Error> {
        let job = Job::Whole(Box::new(job));
        let is_full = |state: &mut State<'_>| {
            (state.jobs.len() >= MAX_QUEUED_JOBS || state.attributes_size >= MAX_QUEUED_ATTRIBUTES)
                && state.error.is_none()
        };
        let mut state =
            self.has_room.wait_while(self.state(), is_full).unwrap_or_else(PoisonError::into_inner);

        state.attributes_size += job.attributes_size();
        state.jobs.push_back(job);
        self.has_work.notify_one();
        state.status()
    }

    /// Queues `count` parts of a file ahead of other jobs, so that few files are incomplete at any time.
    pub(super) fn add_parts(&self, file: &Arc<MultipartFile<'a>>, count: usize) {
        let mut state = self.state();
        for _ in 0..count {
            state.jobs.push_front(Job::Part(file.clone()));
        }
        self.has_work.notify_all();
    }

    /// Records the outcome of work that was done outside the queue. Fails like [`WorkQueue::add`].
    pub(super) fn record(&self, source: &Entry, outcome: Result<JobOutcome, Error>) -> Result<(), Error> {
        let mut state = self.state();
        state.record(source, outcome);
        state.status()
    }

    /// Records an entry that is not even tried. Fails like [`WorkQueue::add`].
    pub(super) fn reject(&self, entry: &Entry, error: &Error) -> Result<(), Error> {
        let mut state = self.state();
        state.tally.failures.add(&entry.path, error);
        state.tally.failures.has_unreadable |= is_unreadable(entry);
        state.status()
    }

    /// Ends the comparison. An error stops the workers.
    pub(super) fn close(&self, compared: Result<(), Error>) {
        let mut state = self.state();
        state.is_closed = true;
        if let Err(error) = compared {
            state.error.get_or_insert(error);
        }
        self.has_work.notify_all();
    }

    /// Blocks until a job is available. Returns `None` when there will be no more.
    pub(super) fn next(&self) -> Option<Job<'a>> {
        let mut state = self.state();
        loop {
            if shutdown::is_requested() {
                state.error.get_or_insert_with(Error::stopped);
            }

            let is_drained = state.is_closed && state.busy == 0 && state.jobs.is_empty();
            if state.error.is_some() || is_drained {
                self.has_work.notify_all();
                self.has_room.notify_all();
                return None;
            }

            // A job that exceeds the memory limit by itself runs alone.
            let fits = |job: &Job<'_>| state.buffered == 0 || state.buffered + job.size() <= self.memory_max;
            if state.jobs.front().is_some_and(fits) {
                let job = state.jobs.pop_front()?;
                state.busy += 1;
                state.buffered += job.size();
                let had_no_room = state.attributes_size >= MAX_QUEUED_ATTRIBUTES;
                state.attributes_size -= job.attributes_size();
                if state.jobs.len() == MAX_QUEUED_JOBS / 2 || had_no_room {
                    self.has_room.notify_one();
                }
                return Some(job);
            }

            state = self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    pub(super) fn done(&self, job: &Job<'a>, outcome: Result<JobOutcome, Error>) {
        let mut state = self.state();
        state.busy -= 1;
        state.buffered -= job.size();
        state.record(job.source(), outcome);

        // Idle workers may be waiting for the memory that this job has released.
        if !state.jobs.is_empty() && job.size() >= PART_SIZE {
            self.has_work.notify_all();
        }
    }

    pub(super) fn into_tally(self) -> Result<Tally, Error> {
        let state = self.state.into_inner().unwrap_or_else(PoisonError::into_inner);
        state.status()?;
        Ok(state.tally)
    }
}
