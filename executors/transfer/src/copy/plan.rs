//! What a copy would do, and how long it would take.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use super::{Look, Transfer};
use crate::error::Error;
use crate::store::Entry;

/// The most files that a plan names, to be copied and to be deleted.
const PLANNED_MAX: usize = 100;
/// What stands before their names.
const DELETE: &str = "delete  ";
const COPY: &str = "copy    ";
/// How long a plan reads the largest files, to say how long a copy takes, and how many of them.
const TRIED_FOR: Duration = Duration::from_secs(1);
const TRIED_MAX: usize = 32;

/// What a copy would do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The files of the source.
    pub files: u64,
    /// Those that the destination does not have, or has from another version of the source, and their bytes.
    pub missing: u64,
    pub bytes: u64,
    /// Files that only the destination has, if they are to be deleted.
    pub surplus: u64,
    /// Why they would not be deleted, and the copy would fail.
    pub refusal: Option<String>,
    /// The first files by their names, and how many others there are.
    pub named: Vec<String>,
    /// How many bytes of the source can and may be read in a second, if there was something to try it with.
    pub rate: Option<u64>,
}

impl Transfer<'_> {
    /// Compares both ends, and says what a copy would do.
    pub fn plan(&self) -> Result<Plan, Error> {
        let (mut found, mut missing, mut bytes) = (Look::default(), 0, 0);
        let (mut named, mut given) = (Vec::new(), 0);
        let mut largest: Vec<Entry> = Vec::new();
        let mut give = |source: Entry, _| {
            let counts = self.share_of(&source).0;
            (missing, bytes) = (missing + u64::from(counts), bytes + self.own_bytes(&source));
            given += 1;
            if named.len() < PLANNED_MAX {
                named.push(format!("{COPY}{}", source.path));
            }
            let place = largest.partition_point(|other| other.size >= source.size);
            if place < TRIED_MAX {
                largest.insert(place, source);
                largest.truncate(TRIED_MAX);
            }
            true
        };
        self.compare(true, &mut found, &mut give)?;
        let surplus = found.surplus.len() as u64;
        let others = |word: &str, count: u64| {
            let more = count.saturating_sub(PLANNED_MAX as u64);
            (more > 0).then(|| format!("{word}{more} more"))
        };
        // What is deleted comes first, because nobody can copy it again.
        let deleted = found.surplus.iter().take(PLANNED_MAX).map(|entry| format!("{DELETE}{}", entry.path));
        let named = deleted.chain(others(DELETE, surplus)).chain(named).chain(others(COPY, given)).collect();
        let (files, refusal, rate) = (found.files, self.too_many(&found), self.try_reading(&largest)?);
        let most = Some(self.options.own_rate()).filter(|most| *most > 0).unwrap_or(u64::MAX);
        let rate = rate.map(|rate| rate.min(most));
        Ok(Plan { files, missing, bytes, surplus, refusal, named, rate })
    }

    /// Reads some files for a moment, as a copy would. Returns how many bytes came in a second.
    fn try_reading(&self, files: &[Entry]) -> Result<Option<u64>, Error> {
        let (next, bytes, began) = (AtomicUsize::new(0), AtomicU64::new(0), Instant::now());
        let work = || -> Result<(), Error> {
            let mut buffer = Vec::new();
            while let Some(file) = files.get(next.fetch_add(1, Relaxed)) {
                let mut at = 0;
                while at < file.size && began.elapsed() < TRIED_FOR {
                    let length = self.part.min(file.size - at);
                    buffer.resize(usize::try_from(length).expect("parts fit into memory"), 0);
                    self.ends.source.read(file, at, &mut buffer)?;
                    bytes.fetch_add(length, Relaxed);
                    at += length;
                }
            }
            Ok(())
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..self.workers()).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().unwrap_or(Ok(())))
        })?;
        let (bytes, took) = (bytes.load(Relaxed), began.elapsed().as_millis().max(1));
        Ok((bytes > 0).then(|| u64::try_from(u128::from(bytes) * 1000 / took).unwrap_or(u64::MAX).max(1)))
    }
}
