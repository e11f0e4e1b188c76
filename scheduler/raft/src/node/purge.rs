//! Removes every trace of a member's past from its two files: the applied entries, and the snapshots before them.
//!
//! It takes a snapshot, and then copies what is left of each file to a new one, which replaces it by a rename. The
//! entries in memory are compacted as usual, so no follower needs a snapshot because of this.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use redb::backends::FileBackend;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::log_file::LogFile;
use super::{LOG, SNAPSHOTS, StartError, open_backend};
use crate::entry::EntryId;
use crate::storage::log::{self, LogStore};
use crate::storage::replaceable::Files;
use crate::storage::snapshots::{self, SnapshotStore};

/// The free space that is needed besides that for a new snapshot and its copy. The log must be able to grow meanwhile.
const RESERVE_BYTES: u64 = 64 << 20;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member's files still contain what was to be removed.
#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    #[error("no snapshot was written in time")]
    NoSnapshot,
    #[error("that needs {} MiB of free space in the data directory", .needed >> 20)]
    NoSpace { needed: u64 },
    #[error("cannot prepare a copy")]
    Prepare(#[from] io::Error),
    #[error(transparent)]
    Create(#[from] Box<StartError>),
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error(transparent)]
    Snapshots(#[from] snapshots::Error),
    #[error("this server is shutting down")]
    Stopped,
}

pub(super) struct Purger {
    /// Locked while a copy exists.
    pub(super) directory: Mutex<PathBuf>,
    pub(super) log: Arc<LogStore>,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) snapshot_requested: Arc<AtomicBool>,
    /// Set while a follower fetches the last snapshot, which a new one would delete.
    pub(super) defer_snapshots: Arc<AtomicBool>,
}

impl Purger {
    /// `through` must have been applied before the member's term was read as `term`.
    pub(super) async fn purge(self: &Arc<Self>, through: EntryId, term: u64) -> Result<(), PurgeError> {
        self.blocking(Purger::check_space).await?;

        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        let mut is_requested = false;
        while !self.blocking(move |purger| purger.is_covered(through, term)).await? {
            if !is_requested && !self.defer_snapshots.load(Ordering::Relaxed) {
                is_requested = true;
                self.snapshot_requested.store(true, Ordering::Relaxed);
            }
            if Instant::now() > deadline {
                return Err(PurgeError::NoSnapshot);
            }
            sleep(POLL_INTERVAL).await;
        }

        self.blocking(move |purger| purger.rewrite(through)).await
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Purger) -> Result<T, PurgeError> + Send + 'static,
    ) -> Result<T, PurgeError> {
        let purger = Arc::clone(self);
        spawn_blocking(move || work(&purger)).await.map_err(|_| PurgeError::Stopped)?
    }

    /// A member stops if its disk is full, and all members purge at about the same time.
    fn check_space(&self) -> Result<(), PurgeError> {
        let needed = RESERVE_BYTES + 3 * self.snapshots.latest()?.map_or(0, |snapshot| snapshot.bytes);
        let directory = self.directory.lock().unwrap_or_else(PoisonError::into_inner);
        let disk = rustix::fs::statvfs(&*directory).map_err(io::Error::from)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < needed {
            return Err(PurgeError::NoSpace { needed });
        }
        Ok(())
    }

    /// An entry can be applied before it is durable here, if other members have committed it.
    fn is_covered(&self, through: EntryId, term: u64) -> Result<bool, PurgeError> {
        let snapshot = self.snapshots.latest()?;
        let has_snapshot = snapshot.is_some_and(|snapshot| snapshot.header.entry.index >= through.index);
        Ok(has_snapshot && self.log.has_stored(through, term)?)
    }

    fn rewrite(&self, through: EntryId) -> Result<(), PurgeError> {
        let directory = self.directory.lock().unwrap_or_else(PoisonError::into_inner);
        with_copy(&Files::of(&directory.join(LOG))?, |files| {
            let backend = open_backend(&files.copy, LogFile::new).map_err(Box::new)?;
            Ok(self.log.purge(through, backend, files)?)
        })?;
        with_copy(&Files::of(&directory.join(SNAPSHOTS))?, |files| {
            let backend = open_backend(&files.copy, |file| Ok(FileBackend::new(file))).map_err(Box::new)?;
            Ok(self.snapshots.purge(backend, files)?)
        })
    }
}

/// Deletes the copy that a crash has left before calling `rewrite`, and the one that a failure has left afterwards.
fn with_copy(
    files: &Files,
    rewrite: impl FnOnce(&Files) -> Result<(), PurgeError>,
) -> Result<(), PurgeError> {
    berth_durable::remove_file(&files.copy)?;
    let result = rewrite(files);
    berth_durable::remove_file(&files.copy)?;
    result
}
