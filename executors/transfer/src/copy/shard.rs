//! Sharding of a transfer across the tasks of an array, so that several nodes work on it.
//!
//! Each file belongs to one task, and nobody talks to anybody. Of a large file each task sends some of the parts, if the store lets
//! several processes write one file. The first task sees to it that such files become whole.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::Transfer;
use super::multipart::Cut;
use crate::error::Error;
use crate::spec::options::Share;
use crate::store::Entry;
use crate::task::shutdown;

/// How often the first task looks whether the others have sent their parts.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// After this time without a new part, the first task sends the rest itself.
const PATIENCE: Duration = Duration::from_secs(60);

/// Files with more parts than this are divided between the tasks of an array.
const DIVIDED: u64 = 8;

impl Transfer<'_> {
    /// Whether a file counts as one of this task, and its share if several tasks send parts of the file.
    pub(super) fn share_of(&self, entry: &Entry) -> (bool, Option<Share>) {
        let Some(share) = self.options.share else { return (true, None) };
        let is_divided = self.ends.sink.is_divisible() && entry.size > self.part * DIVIDED;
        let is_left = self.others.are_given_up.load(Ordering::Relaxed);
        match (share.has_file(&entry.path), is_divided) {
            // Nobody else sends its parts any more.
            (has_file, true) if is_left => (has_file, Some(Share { index: 0, count: 1 })),
            (has_file, is_divided) => (has_file, is_divided.then_some(share)),
        }
    }

    /// How many bytes of a file this task copies.
    pub(super) fn own_bytes(&self, entry: &Entry) -> u64 {
        match self.options.share.filter(|_| self.share_of(entry).1.is_some()) {
            Some(share) => Cut::of(entry.size, self.part).bytes_of(Some(share)),
            None => entry.size,
        }
    }
}

impl Share {
    pub(super) fn has_file(self, path: &str) -> bool {
        let hash = blake3::hash(path.as_bytes());
        let number = u64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("eight bytes"));
        number % u64::from(self.count) == u64::from(self.index)
    }

    pub(super) fn has_part(self, number: u32) -> bool {
        number % self.count == self.index
    }
}

/// What the first task knows about the parts of others.
#[derive(Debug)]
pub(super) struct Others {
    /// How many parts were missing at the last look that has seen another number, and when that was.
    seen: Mutex<(u64, Instant)>,
    /// They do not come any more.
    pub(super) are_given_up: AtomicBool,
    patience: Duration,
}

impl Default for Others {
    fn default() -> Others {
        let seen = Mutex::new((0, Instant::now()));
        Others { seen, are_given_up: AtomicBool::new(false), patience: PATIENCE }
    }
}

impl Others {
    #[cfg(test)]
    pub(super) fn impatient() -> Others {
        Others { patience: Duration::ZERO, ..Others::default() }
    }

    /// Waits a little for parts that are missing.
    ///
    /// # Errors
    /// The copy is to stop.
    pub(super) fn wait(&self, missing: u64) -> Result<(), Error> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.0 != missing {
            *seen = (missing, Instant::now());
        }
        if seen.1.elapsed() >= self.patience {
            self.are_given_up.store(true, Ordering::Relaxed);
            return Ok(());
        }
        drop(seen);
        shutdown::pause(LOOK_EVERY)
    }
}
