//! Why a member does not start, or ends.

use std::path::PathBuf;

use crate::driver;
use crate::machine::TooOld;
use crate::membership::MemberId;
use crate::recovery;
use crate::transport::Refusal;
use crate::{snapshots, store};

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot open {path}")]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The files do not hold a valid member.
    #[error(transparent)]
    Recovery(#[from] recovery::Error),
    #[error(transparent)]
    TooOld(#[from] TooOld),
    /// Raft refuses the recovered state.
    #[error(transparent)]
    Driver(#[from] driver::StartError),
    #[error("cannot start a thread")]
    Thread(#[source] std::io::Error),
    #[error("the keys for connections to other servers cannot be used")]
    Keys(#[source] std::io::Error),
}

/// Why a running member ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The log could not be written. The member has confirmed only what was durable.
    #[error("the log could not be written; this member stops and may be started again")]
    Log(#[source] store::Error),
    #[error("a snapshot could not be written or read; this member stops")]
    Snapshots(#[source] snapshots::Error),
    #[error(transparent)]
    TooOld(TooOld),
    /// The log says that this member was removed from the cluster.
    #[error(
        "member {member} was removed from the cluster; to bring this machine back empty its data directory, and \
         let it join anew: `berth operator join-token server`"
    )]
    Removed { member: MemberId },
    /// A peer says that this member may no longer act under its id.
    #[error("member {by} refuses this member")]
    Refused {
        by: MemberId,
        #[source]
        refusal: Refusal,
    },
}
