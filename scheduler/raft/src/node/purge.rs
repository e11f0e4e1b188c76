//! Removes every trace of a member's past from its two files: the applied entries, and the snapshots before them.
//!
//! It takes a snapshot, and then copies what is left of each file to a new one, which replaces it by a rename. The
//! entries in memory are compacted as usual, so no follower needs a snapshot because of this.

use std::io;
use std::path::{Path, PathBuf};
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
use crate::storage::snapshots::{self, SnapshotStore};

/// The name of a copy until it replaces its original.
const COPY: &str = "raft-copy.redb";
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member's files still contain what was to be removed.
#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    #[error("no snapshot was written in time")]
    NoSnapshot,
    #[error("cannot delete an unfinished copy")]
    Leftover(#[source] io::Error),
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
}

impl Purger {
    /// `through` must have been applied.
    pub(super) async fn purge(self: &Arc<Self>, through: EntryId) -> Result<(), PurgeError> {
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        let mut is_requested = false;
        while !self.blocking(move |purger| purger.is_covered(through)).await? {
            if !std::mem::replace(&mut is_requested, true) {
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

    /// An entry can be applied before it is durable here, if other members have committed it.
    fn is_covered(&self, through: EntryId) -> Result<bool, PurgeError> {
        let snapshot = self.snapshots.latest()?;
        let has_snapshot = snapshot.is_some_and(|snapshot| snapshot.header.entry.index >= through.index);
        Ok(has_snapshot && self.log.has_stored(through)?)
    }

    fn rewrite(&self, through: EntryId) -> Result<(), PurgeError> {
        let directory = self.directory.lock().unwrap_or_else(PoisonError::into_inner);
        let copy = directory.join(COPY);
        let remove_copy = || berth_durable::remove_file(&copy).map_err(PurgeError::Leftover);
        let rewrite_both = || -> Result<(), PurgeError> {
            let backend = open_backend(&copy, LogFile::new).map_err(Box::new)?;
            self.log.purge(through, backend, || install(&copy, &directory.join(LOG)))?;

            let backend = open_backend(&copy, |file| Ok(FileBackend::new(file))).map_err(Box::new)?;
            Ok(self.snapshots.purge(backend, || install(&copy, &directory.join(SNAPSHOTS)))?)
        };

        // A copy that has filled the disk must not stay.
        remove_copy()?;
        rewrite_both().and(remove_copy())
    }
}

fn install(copy: &Path, original: &Path) -> io::Result<()> {
    std::fs::rename(copy, original)?;
    berth_durable::sync_parent(original)
}
