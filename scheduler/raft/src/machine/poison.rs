//! Detects and skips poison entries: entries that end the process whenever they are applied (`docs/design/replication.md`).
//!
//! A process that overflows its stack or is killed for lack of memory cannot report the cause. A marker file therefore
//! holds the index of the entry that is being applied. It is never fsynced, because the page cache outlives the
//! process. A process can also be killed at any entry by chance, so only a repeated crash at one index is reported as
//! a poison entry. Even then the member tries again, so a wrong diagnosis never keeps it down.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Holds three little-endian `u64`s: the index being applied or 0, and the fields of a [`Suspect`].
pub(crate) const MARKER: &str = "raft-applying";
/// Holds the indexes of the entries to skip, one per line.
pub(crate) const SKIP_LIST: &str = "raft-skip-list";
/// Number of consecutive crashes after which an entry is reported as a poison entry.
const POISON_CRASHES: u64 = 2;

/// An entry that the last process was applying when it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Suspect {
    pub index: u64,
    /// The number of consecutive processes that ended at this entry.
    pub crashes: u64,
}

impl Suspect {
    /// Reads the marker of a member that is not running. A missing or damaged marker names no entry.
    ///
    /// # Errors
    /// Fails if the marker is unreadable.
    pub fn read(directory: &Path) -> io::Result<Option<Suspect>> {
        let bytes = berth_durable::if_exists(fs::read(directory.join(MARKER)))?;
        Ok(bytes.as_deref().and_then(Suspect::decode))
    }

    fn decode(bytes: &[u8]) -> Option<Suspect> {
        let &[applying, index, crashes] = bytes.as_chunks::<8>().0 else { return None };
        match [applying, index, crashes].map(u64::from_le_bytes) {
            [0, 0, _] => None,
            [0, index, crashes] => Some(Suspect { index, crashes }),
            [applying, index, crashes] if applying == index => {
                Some(Suspect { index, crashes: crashes.saturating_add(1) })
            }
            // Being killed while replaying an earlier entry does not clear a poison entry at once.
            [_, index, crashes] if crashes >= POISON_CRASHES => Some(Suspect { index, crashes: crashes - 1 }),
            [index, ..] => Some(Suspect { index, crashes: 1 }),
        }
    }

    /// Logs the entry, which `command` describes.
    pub(crate) fn report(self, command: &str) {
        let Suspect { index, crashes } = self;
        if crashes < POISON_CRASHES {
            tracing::info!(
                "the previous process ended while it was applying log entry {index} ({command}); applying it again"
            );
        } else {
            tracing::error!(
                "cannot apply log entry {index} ({command}): it is a poison entry that has crashed this server \
                 {crashes} times in a row; if it also crashes the other servers, stop them all and run `berth operator \
                 skip-entry {index}` on each (see \"Skip a poison entry\" in the documentation)"
            );
        }
    }
}

/// Reads the indexes of the entries that this member skips.
pub(crate) fn read_skip_list(directory: &Path) -> io::Result<BTreeSet<u64>> {
    match fs::read_to_string(directory.join(SKIP_LIST)) {
        Ok(text) => text.lines().map(|line| line.parse().map_err(io::Error::other)).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}

/// Replaces the skip list atomically and durably.
pub(crate) fn write_skip_list(directory: &Path, indexes: &BTreeSet<u64>) -> io::Result<()> {
    let lines: Vec<String> = indexes.iter().map(|index| format!("{index}\n")).collect();
    berth_durable::write_private_file(&directory.join(SKIP_LIST), lines.concat().as_bytes())
}

/// Tracks which entry a member is applying, and which ones it skips. The default does neither.
#[derive(Debug, Default)]
pub struct PoisonGuard {
    marker: Option<File>,
    suspect: Option<Suspect>,
    skip_list: BTreeSet<u64>,
}

impl PoisonGuard {
    /// Opens the files in a member's directory. The member runs without a marker if it cannot be created.
    ///
    /// # Errors
    /// Fails if the skip list is unreadable.
    pub(crate) fn open(directory: &Path) -> io::Result<PoisonGuard> {
        let skip_list = read_skip_list(directory)?;

        // The marker is only a diagnostic aid, so it must not keep the member down.
        let suspect = Suspect::read(directory).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read `{MARKER}`; earlier crashes are not counted");
            None
        });
        let suspect = suspect.filter(|suspect| !skip_list.contains(&suspect.index));
        let marker = File::options().write(true).create(true).truncate(false).open(directory.join(MARKER));
        let marker = marker.inspect_err(|error| tracing::warn!(%error, "cannot create `{MARKER}`")).ok();
        let guard = PoisonGuard { marker, suspect, skip_list };
        guard.mark(0);
        Ok(guard)
    }

    pub(crate) fn suspect(&self) -> Option<Suspect> {
        self.suspect
    }

    pub(crate) fn skips(&self, index: u64) -> bool {
        self.skip_list.contains(&index)
    }

    pub(crate) fn skip_list_length(&self) -> u64 {
        self.skip_list.len() as u64
    }

    /// Records that all entries before `index` have been applied, and that this one is next.
    pub(crate) fn begin(&mut self, index: u64) {
        self.suspect.take_if(|suspect| suspect.index < index);
        self.mark(index);
    }

    /// Records that all entries up to `applied` have been applied, and that no other is in progress.
    pub(crate) fn end(&mut self, applied: u64) {
        self.suspect.take_if(|suspect| suspect.index <= applied);
        self.mark(0);
    }

    fn mark(&self, applying: u64) {
        let Some(marker) = &self.marker else { return };
        let Suspect { index, crashes } = self.suspect.unwrap_or(Suspect { index: 0, crashes: 0 });
        // The marker is only a diagnostic aid, so a full disk must not stop the member here.
        let _ = marker.write_all_at([applying, index, crashes].map(u64::to_le_bytes).as_flattened(), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a process that replays the log from entry 1, and ends while applying `last` or, if that is `None`,
    /// after applying 9 entries. Returns what the next process finds.
    fn run_until(directory: &Path, last: Option<u64>) -> Option<(u64, u64)> {
        let mut guard = PoisonGuard::open(directory).unwrap();
        (1..=last.unwrap_or(9)).for_each(|index| guard.begin(index));
        if last.is_none() {
            guard.end(9);
        }
        Suspect::read(directory).unwrap().map(|suspect| (suspect.index, suspect.crashes))
    }

    #[test]
    fn only_consecutive_crashes_at_one_entry_add_up() {
        let directory = tempfile::tempdir().unwrap();
        let found = [None, Some(5), Some(7), None, Some(7), Some(7), Some(7)]
            .map(|last| run_until(directory.path(), last));
        assert_eq!(found, [None, Some((5, 1)), Some((7, 1)), None, Some((7, 1)), Some((7, 2)), Some((7, 3))]);
    }

    #[test]
    fn suspect_is_remembered_by_a_process_that_never_reaches_it() {
        let directory = tempfile::tempdir().unwrap();
        run_until(directory.path(), Some(7));
        PoisonGuard::open(directory.path()).unwrap().end(6);
        assert_eq!(run_until(directory.path(), Some(7)), Some((7, 2)));
    }

    #[test]
    fn one_kill_during_replay_does_not_hide_a_poison_entry() {
        let directory = tempfile::tempdir().unwrap();
        let found = [7, 7, 3, 3].map(|last| run_until(directory.path(), Some(last)));
        assert_eq!(found[2..], [Some((7, 1)), Some((3, 1))]);
    }

    #[test]
    fn unreadable_marker_is_an_error_but_does_not_keep_the_member_down() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join(MARKER)).unwrap();
        assert!(Suspect::read(directory.path()).is_err());
        assert_eq!(PoisonGuard::open(directory.path()).unwrap().suspect(), None);
    }

    #[test]
    fn damaged_marker_is_ignored_but_damaged_skip_list_is_not() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(MARKER), "torn").unwrap();
        assert_eq!(PoisonGuard::open(directory.path()).unwrap().suspect(), None);
        fs::write(directory.path().join(SKIP_LIST), "seven").unwrap();
        assert!(PoisonGuard::open(directory.path()).is_err());
    }
}
