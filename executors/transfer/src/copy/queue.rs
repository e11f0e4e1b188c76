//! The work queue of a transfer, bounded by length and by buffer memory.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::PART_SIZE;
use super::multipart::MultipartFile;
use crate::error::{Error, Kind, Rejections};
use crate::store::Entry;
use crate::task::shutdown;

/// Maximum number of queued files.
const MAX_QUEUED_JOBS: usize = 50_000;

/// A unit of work: a whole file, or one part of a large file.
#[derive(Debug)]
pub(super) enum Job<'a> {
    Whole { source: Box<Entry>, existing: Option<Box<Entry>> },
    Part(Arc<MultipartFile<'a>>, u32),
}

impl Job<'_> {
    /// Returns the buffer memory that the job needs, in bytes.
    pub(super) fn size(&self) -> u64 {
        match self {
            // A large file is only ever buffered in parts.
            Job::Whole { source, .. } => source.size.min(PART_SIZE),
            Job::Part(file, number) => file.range(*number).1 as u64,
        }
    }
}

/// The outcome of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// Part of a file was copied.
    Part,
    /// A file was completed.
    File,
    /// This shard's parts are done. Contains the number of parts that other shards have yet to copy.
    ShardDone(u64),
    /// The source or destination changed, so the work was discarded.
    Changed,
}

#[derive(Debug, Default)]
pub(super) struct QueueState<'a> {
    pub(super) jobs: VecDeque<Job<'a>>,
    /// Number of active workers, which may still add jobs.
    pub(super) busy: usize,
    pub(super) is_listed: bool,
    /// Buffer memory in use, in bytes.
    pub(super) buffered: u64,
    pub(super) copied: u64,
    /// Number of files that were not copied because they changed during the transfer.
    pub(super) changed: u64,
    /// Number of parts that other shards have yet to copy.
    pub(super) pending_parts: u64,
    /// The error that stops all workers.
    pub(super) error: Option<Error>,
    /// Per-file failures, which do not stop the other files.
    pub(super) rejected: Rejections,
}

/// The queue shared by all workers.
#[derive(Debug, Default)]
pub(super) struct WorkQueue<'a> {
    pub(super) queue: Mutex<QueueState<'a>>,
    pub(super) changed: Condvar,
    /// Total buffer memory for all workers, in bytes.
    pub(super) memory_max: u64,
}

impl<'a> WorkQueue<'a> {
    pub(super) fn queue(&self) -> MutexGuard<'_, QueueState<'a>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a job, blocking while the queue is full. Returns `false` if the transfer has failed.
    pub(super) fn add(&self, job: Job<'a>) -> bool {
        let mut queue = self.queue();
        while queue.jobs.len() >= MAX_QUEUED_JOBS && queue.error.is_none() {
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        if queue.error.is_some() {
            return false;
        }
        queue.jobs.push_back(job);
        self.changed.notify_one();
        true
    }

    /// Queues the parts of a file that is already in progress ahead of other jobs, so that few files are
    /// incomplete at any time.
    pub(super) fn push_front(&self, jobs: impl DoubleEndedIterator<Item = Job<'a>>) {
        let mut queue = self.queue();
        jobs.rev().for_each(|job| queue.jobs.push_front(job));
        self.changed.notify_all();
    }

    /// Blocks until a job is available. Returns `None` when there will be no more.
    pub(super) fn next(&self) -> Option<Job<'a>> {
        let mut queue = self.queue();
        loop {
            if shutdown::is_requested() {
                queue.error.get_or_insert_with(Error::stopped);
                self.changed.notify_all();
            }
            if queue.error.is_some() {
                return None;
            }
            let fits = |job: &Job<'_>| queue.buffered == 0 || queue.buffered + job.size() <= self.memory_max;
            if queue.jobs.front().is_some_and(fits) {
                let job = queue.jobs.pop_front()?;
                queue.busy += 1;
                queue.buffered += job.size();
                return Some(job);
            }
            if queue.is_listed && queue.busy == 0 {
                return None;
            }
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    pub(super) fn done(&self, done: Result<JobOutcome, Error>, size: u64) {
        let mut queue = self.queue();
        queue.busy -= 1;
        queue.buffered -= size;
        match done {
            Ok(JobOutcome::Part) => {}
            Ok(JobOutcome::File) => queue.copied += 1,
            Ok(JobOutcome::ShardDone(missing)) => queue.pending_parts += missing,
            Ok(JobOutcome::Changed) => queue.changed += 1,
            Err(error) if error.kind == Kind::Rejected => {
                // The parts of one file report the same error, which is deduplicated.
                queue.rejected.add(error.message);
            }
            Err(error) => {
                queue.error.get_or_insert(error);
            }
        }
        self.changed.notify_all();
    }
}
