//! Makes a stopped server skip a poison entry when it replays its log.

use std::path::{Path, PathBuf};

use berth_daemon::datadir::{self, DataDir};
use berth_raft::node::{self, INITIALIZED_MARKER, offline};
use berth_types::command::Envelope;
use berth_types::encoding::canonical::VariantName as _;

use crate::raft_log::state_machine::ClusterStateMachine;

/// The evidence that [`Plan::new`] requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// This server has crashed at the entry.
    Crashed,
    /// The operator knows that other servers have. This one has stored the entry without crashing at it.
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
    /// Fails if the server is running, did not crash at the entry, does not have it, or can no longer undo it.
    pub fn new(data_dir: &Path, index: u64, evidence: Evidence) -> Result<Plan, Error> {
        let marker = data_dir.join(INITIALIZED_MARKER);
        if !berth_durable::exists(&marker).map_err(|source| Error::Read { path: marker, source })? {
            return Err(Error::NoState(data_dir.to_owned()));
        }

        let dir = DataDir::open(data_dir)?;
        let entry = offline::inspect(data_dir, ClusterStateMachine::new(), index)?;

        // An entry that is already skipped passes every check, so that the command can be repeated.
        if entry.is_in_snapshot && !entry.is_skipped {
            return Err(Error::InSnapshot(index));
        }
        if evidence == Evidence::Crashed && !entry.has_crashed && !entry.is_skipped {
            return Err(Error::NoCrash(index));
        }
        if entry.data.is_none() && !entry.is_skipped {
            return Err(Error::BeyondLog(index));
        }

        Ok(Plan { dir, index, command: entry.data.as_deref().map(describe) })
    }

    /// Records the skip durably. Idempotent.
    ///
    /// # Errors
    /// Fails if the data directory is not writable.
    pub fn execute(self) -> Result<(), Error> {
        Ok(offline::skip(self.dir.path(), self.index)?)
    }
}

/// Describes an entry without reading the state, which could crash for the same reason as applying it.
fn describe(data: &[u8]) -> String {
    match Envelope::decode(data) {
        Ok(envelope) => {
            berth_spec::escape(&format!("{} from {}", envelope.command.variant_name(), envelope.actor))
        }
        Err(_) => "not a known command".to_owned(),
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
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(
        "cannot skip log entry {0}: this server did not crash at it; check the index, and pass --force if a majority \
         of the servers did"
    )]
    NoCrash(u64),
    #[error(
        "cannot skip log entry {0}: this server's log ends before it; check the index, or start this server after the \
         others and repeat the command if it crashes"
    )]
    BeyondLog(u64),
    #[error(
        "cannot skip log entry {0}: this server's snapshot already includes it; if the other servers skip it, leave \
         this one stopped, run `berth operator remove` for it once they are up, and rejoin with an empty data directory"
    )]
    InSnapshot(u64),
}
