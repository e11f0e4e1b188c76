//! Copies what the destination does not have yet.
//!
//! ```text
//! source ──list──┐
//!                ├─ compare ──> what is missing ──> workers: read, digest, write
//! sink ────list──┘
//! ```
//! A copy keeps no notes. After a crash, the next attempt compares again and finds what is done. So it does after the last file,
//! too: a copy is complete when another look finds nothing to do.

use std::iter::Peekable;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location::{self, Ends};
use crate::spec::options::{Options, Verify};
use crate::store::{Entries, Entry, in_order};
use crate::task::progress::Counts;
use crate::task::shutdown;
pub use plan::Plan;
use queue::{Job, WorkQueue};
pub(crate) use rate_limit::RateLimiter;
use shard::Others;
pub use verify::Proof;

mod multipart;
mod rate_limit;
mod plan;
mod verify;
mod queue;
mod shard;
mod worker;
pub(crate) mod digest;
#[cfg(test)]
mod tests;

/// How often a copy looks again because something has changed meanwhile.
const LOOKS_MAX: u32 = 5;
/// The length of the parts of large files. Files up to this length are copied as a whole.
const PART: u64 = 8 << 20;
/// What a process needs beside its buffers.
const OWN_MEMORY: u64 = 64 << 20;

/// What a copy has done.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    pub files: u64,
    pub bytes: u64,
    /// Files that this attempt has copied.
    pub copied: u64,
    pub deleted: u64,
    /// The rows that came, if it was a table, and those that were left out.
    pub rows: Option<u64>,
    pub bad: u64,
    /// No rows came, because this run has added them before.
    pub is_repeated: bool,
    /// Whether the destination was read once more, and what stands for all of its contents.
    pub is_proved: bool,
    pub seal: Option<String>,
}

/// Copies the files of an order.
pub(crate) fn files(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    Transfer::new(&location::open(spec)?, &spec.options, counts)?.run()
}

/// Takes a file that is missing, and what is there in its place. False if it wants no more.
type Give<'g> = &'g mut dyn FnMut(Entry, Option<Entry>) -> bool;

#[derive(Debug)]
pub struct Transfer<'a> {
    ends: &'a Ends,
    options: &'a Options,
    select: Filter,
    counts: &'a Counts,
    part: u64,
    pace: RateLimiter,
    others: Others,
}

/// What a look at both ends has found.
#[derive(Debug, Default)]
struct Look {
    copied: u64,
    changed: u64,
    of_others: u64,
    files: u64,
    bytes: u64,
    /// Files that only the destination has, if they are to be deleted, and how many it has in all.
    surplus: Vec<Entry>,
    there: u64,
}

impl<'a> Transfer<'a> {
    /// # Errors
    /// The patterns make no sense.
    pub fn new(ends: &'a Ends, options: &'a Options, counts: &'a Counts) -> Result<Transfer<'a>, Error> {
        let (pace, others) = (RateLimiter::new(options.own_rate()), Others::default());
        Ok(Transfer { ends, options, select: Filter::new(options)?, counts, part: PART, pace, others })
    }

    /// Copies until nothing is left to do.
    pub fn run(&self) -> Result<Summary, Error> {
        let mut summary = Summary::default();
        let (mut looks, mut is_first) = (0, true);
        while looks < LOOKS_MAX {
            let found = self.look(std::mem::take(&mut is_first))?;
            summary.copied += found.copied;
            (summary.files, summary.bytes) = (found.files, found.bytes);
            if found.of_others > 0 && self.options.share.is_some_and(|share| share.index == 0) {
                self.others.wait(found.of_others)?;
                continue;
            }
            looks += 1;
            if found.changed == 0 && (found.copied == 0 || self.options.verify == Verify::None) {
                // What was copied again because it had changed, or together with others, counts once.
                summary.copied = summary.copied.min(summary.files);
                summary.deleted = self.mirror(&found)?;
                self.ends.sink.settle()?;
                return Ok(summary);
            }
        }
        Err(Error::new(
            Kind::Conflict,
            format!(
                "after {LOOKS_MAX} looks the destination still differs: somebody writes to it, or to the source, all the time"
            ),
        ))
    }

    /// How many bytes the workers may hold together.
    fn memory_max(&self) -> u64 {
        self.options.memory.saturating_sub(OWN_MEMORY)
    }

    fn workers(&self) -> usize {
        let buffers = (self.memory_max() / self.part).max(1);
        self.options.at_once.min(usize::try_from(buffers).unwrap_or(usize::MAX))
    }

    /// Compares both ends, and copies what is missing.
    fn look(&self, is_first: bool) -> Result<Look, Error> {
        let work = WorkQueue { memory_max: self.memory_max(), ..WorkQueue::default() };
        let mut found = Look::default();
        thread::scope(|scope| {
            for _ in 0..self.workers() {
                scope.spawn(|| self.work(&work));
            }
            let mut give = |source, there| work.add(Job::Whole { source, there });
            let compared = self.compare(is_first, &mut found, &mut give);
            let mut queue = work.queue();
            queue.is_listed = true;
            if let Err(fault) = compared {
                queue.fault.get_or_insert(fault);
            }
            if is_first {
                self.counts.is_listed.store(true, Relaxed);
            }
            work.changed.notify_all();
        });
        let queue = std::mem::take(&mut *work.queue());
        if let Some(fault) = queue.fault {
            return Err(fault);
        }
        if !queue.refused.is_empty() {
            let (count, named) = (queue.refused.count(), queue.refused.named());
            let text = match count.as_str() {
                "1" => named,
                _ => format!("{count} files could not be copied, all others are:\n  {named}"),
            };
            return Err(Error::new(Kind::Refused, text));
        }
        (found.copied, found.changed, found.of_others) = (queue.copied, queue.changed, queue.of_others);
        Ok(found)
    }

    /// Goes through both lists, which are in the same order, and hands out what differs.
    fn compare(&self, is_first: bool, found: &mut Look, give: Give<'_>) -> Result<(), Error> {
        let Ends { source, sink, renamed } = self.ends;
        let mut there = in_order(sink.list(), "the destination").peekable();
        for entry in in_order(source.list(), "the source") {
            let mut entry = entry?;
            if shutdown::is_asked() {
                return Err(Error::stopped());
            }
            if !self.select.takes(&entry.path) {
                continue;
            }
            let path = renamed.clone().unwrap_or_else(|| entry.path.clone());
            let existing = self.advance(&mut there, &path, found)?;
            let (has_file, share) = self.share_of(&entry);
            // What is there of it stays.
            if !self.select.wants(&entry) || (!has_file && share.is_none()) {
                continue;
            }
            let (file, bytes) = (u64::from(has_file), self.own_bytes(&entry));
            (found.files, found.bytes) = (found.files + file, found.bytes + bytes);
            if is_first {
                self.counts.files.fetch_add(file, Relaxed);
                self.counts.bytes.fetch_add(bytes, Relaxed);
            }
            let is_done =
                existing.as_ref().is_some_and(|there| !self.options.replace || sink.holds(there, &entry));
            // What is new counts as there, so that a plan and each look say the same of what is to be deleted.
            found.there += u64::from(has_file && existing.is_none());
            if !is_done {
                entry.copied_from.clear();
                if !give(entry, existing) {
                    return Ok(());
                }
            } else if is_first {
                self.counts.kept_files.fetch_add(file, Relaxed);
                self.count(bytes);
                self.counts.done_files.fetch_add(file, Relaxed);
            }
        }
        for rest in there {
            self.note_surplus(rest?, found);
        }
        Ok(())
    }

    /// What the destination has under this name. What it has before that is not in the source.
    fn advance(
        &self,
        there: &mut Peekable<Entries<'_>>,
        path: &str,
        found: &mut Look,
    ) -> Result<Option<Entry>, Error> {
        while let Some(next) = there.next_if(|next| !next.as_ref().is_ok_and(|next| *next.path > *path)) {
            let next = next?;
            if next.path == path {
                found.there += u64::from(self.options.share.is_none_or(|share| share.has_file(path)));
                return Ok(Some(next));
            }
            self.note_surplus(next, found);
        }
        Ok(None)
    }

    fn note_surplus(&self, entry: Entry, found: &mut Look) {
        if self.options.share.is_some_and(|share| !share.has_file(&entry.path)) {
            return;
        }
        found.there += 1;
        if self.options.mirror.is_some() && self.select.takes(&entry.path) {
            found.surplus.push(entry);
        }
    }

    /// Deletes what the source does not have.
    fn mirror(&self, found: &Look) -> Result<u64, Error> {
        if let Some(why) = self.too_many(found) {
            return Err(Error::new(Kind::Conflict, format!("{why}: nothing was deleted")));
        }
        found.surplus.iter().try_for_each(|entry| self.ends.sink.remove(entry))?;
        Ok(found.surplus.len() as u64)
    }

    /// Why nothing is deleted, if more would be than the order allows.
    fn too_many(&self, found: &Look) -> Option<String> {
        let (surplus, there, percent) = (found.surplus.len() as u64, found.there, self.options.mirror?);
        (surplus * 100 > there * percent).then(|| {
            format!("the source does not have {surplus} of the {there} files at the destination, which is more than {percent} %")
        })
    }

    fn name_there(&self, source: &Entry) -> String {
        self.ends.renamed.clone().unwrap_or_else(|| source.path.clone())
    }

    /// What was copied twice, because it has changed meanwhile, counts once.
    fn count(&self, bytes: u64) {
        let most = self.counts.bytes.load(Relaxed);
        let _ = self
            .counts
            .done_bytes
            .fetch_update(Relaxed, Relaxed, |done| Some((done + bytes).min(most.max(done))));
    }
}
