//! Makes a stopped server skip a poison entry when it replays its log.

use std::path::{Path, PathBuf};

use berth_daemon::datadir::{self, DataDir};
use berth_raft::node::{self, INITIALIZED_MARKER, offline};

use crate::raft_log::state_machine::ClusterStateMachine;

/// The evidence that [`Plan::new`] requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// This server has crashed at the entry.
    Crashed,
    /// The operator knows that other servers have. This one was down, or was able to apply the entry.
    Forced,
}

/// A skip that has been validated but not yet recorded. It holds the lock on the data directory.
#[derive(Debug)]
pub struct Plan {
    dir: DataDir,
    index: u64,
    /// Describes the entry, if it is in this server's log.
    pub command: Option<String>,
}

impl Plan {
    /// Plans to skip the entry at `index`.
    ///
    /// # Errors
    /// Fails if the server is running, did not crash at the entry, or can no longer undo it.
    pub fn new(data_dir: &Path, index: u64, evidence: Evidence) -> Result<Plan, Error> {
        if !data_dir.join(INITIALIZED_MARKER).exists() {
            return Err(Error::NoState(data_dir.to_owned()));
        }
        let dir = DataDir::open(data_dir)?;
        let entry = offline::inspect(data_dir, ClusterStateMachine::new(), index)?;
        if entry.is_in_snapshot && !entry.is_skipped {
            return Err(Error::InSnapshot(index));
        }
        if evidence == Evidence::Crashed && !entry.has_crashed && !entry.is_skipped {
            return Err(Error::NoCrash(index));
        }
        Ok(Plan { dir, index, command: entry.command })
    }

    /// Records the skip durably. Idempotent.
    ///
    /// # Errors
    /// Fails if the data directory is not writable.
    pub fn execute(self) -> Result<(), Error> {
        Ok(offline::skip(self.dir.path(), self.index)?)
    }
}

/// An entry cannot be skipped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Member(#[from] node::StartError),
    #[error("cannot skip an entry: {} contains no server state; pass the server's data directory with --data-dir", .0.display())]
    NoState(PathBuf),
    #[error(
        "cannot skip log entry {0}: this server did not crash at it; check the index, and pass --force if a majority \
         of the servers did"
    )]
    NoCrash(u64),
    #[error(
        "cannot skip log entry {0}: this server's snapshot already includes it; if the other servers skip it, leave \
         this one stopped, run `berth operator remove` for it once they are up, and rejoin with an empty data directory"
    )]
    InSnapshot(u64),
}
