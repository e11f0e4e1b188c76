//! The journal's header, and the state of an attempt.

use berth_shim::record::Record;
use berth_types::id::JournalId;
use berth_types::model::Crashes;
use berth_types::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::clock::BootTime;
use crate::protocol::HighestFence;

/// Contents of the `journal` file: the journal's ID and the highest fencing token seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) id: JournalId,
    pub(super) fence: HighestFence,
}

impl Header {
    pub(super) fn new(id: JournalId) -> Header {
        Header { id, fence: HighestFence::default() }
    }
}

/// The progress of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct State {
    /// When the attempt's latest process started, as wall-clock time and as time since boot.
    pub started: Option<(Timestamp, BootTime)>,
    /// Set once the attempt has been asked to stop.
    pub stop: Option<StopCause>,
    /// Set once a process of a service has exited on its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartState>,
}

impl State {
    pub fn crashes(&self) -> Option<Crashes> {
        self.restart.map(|restart| restart.crashes)
    }

    pub fn restarts(&self) -> u32 {
        self.crashes().map_or(0, Crashes::restarts)
    }

    /// Returns false until the first start, and from each crash until the next start.
    pub fn has_process(&self) -> bool {
        self.started.is_some() && self.restart.is_none_or(|restart| restart.has_started)
    }

    /// Returns true if the attempt has no process, and waits for its restart.
    pub fn is_in_backoff(&self) -> bool {
        self.crashes().is_some_and(|crashes| crashes.in_backoff)
    }
}

/// The restarts of a service's attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartState {
    pub crashes: Crashes,
    /// The end of the latest backoff.
    pub due: BootTime,
    /// Whether the process after the latest crash has started.
    pub has_started: bool,
    /// Set while the restarted process passes its health check.
    pub ready_since: Option<BootTime>,
}

/// Why the agent asked an attempt to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StopCause {
    /// The server requested the stop, or removed the attempt from the desired state.
    Requested,
    /// The server requested the stop because the run was cancelled. The difference from `Requested` only
    /// matters after the cluster is restored from a backup.
    Cancelled,
    /// The server requested the stop because the run timed out. Otherwise the same as `Cancelled`.
    RunTimedOut,
    /// The attempt timed out.
    TimedOut,
    /// The attempt exceeded its disk limit.
    DiskExceeded,
    /// The attempt's disconnect timeout expired.
    Disconnected,
    /// The agent is stopping all attempts because it is shutting down.
    AgentShutdown,
}

impl Record for Header {
    const KIND: &'static str = "journal";
}
