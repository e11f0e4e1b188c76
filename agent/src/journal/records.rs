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
    #[serde(rename = "id")]
    pub(super) id: JournalId,
    #[serde(rename = "fence")]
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
    #[serde(rename = "started")]
    pub started: Option<(Timestamp, BootTime)>,
    /// Set once the attempt has been asked to stop.
    #[serde(rename = "stop")]
    pub stop: Option<StopCause>,
    /// Set once a process of a service has exited on its own.
    #[serde(rename = "restart", default, skip_serializing_if = "Option::is_none")]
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
    #[serde(rename = "crashes")]
    pub crashes: Crashes,
    /// The end of the latest backoff.
    #[serde(rename = "due")]
    pub due: BootTime,
    /// Whether the process after the latest crash has started.
    #[serde(rename = "has_started")]
    pub has_started: bool,
    /// Set while the restarted process passes its health check.
    #[serde(rename = "ready_since")]
    pub ready_since: Option<BootTime>,
}

/// Why the agent asked an attempt to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StopCause {
    /// The server requested the stop, or removed the attempt from the desired state.
    #[serde(rename = "Requested")]
    Requested,
    /// The server requested the stop because the run was cancelled. The difference from `Requested` only
    /// matters after the cluster is restored from a backup.
    #[serde(rename = "Cancelled")]
    Cancelled,
    /// The server requested the stop because the run timed out. Otherwise the same as `Cancelled`.
    #[serde(rename = "RunTimedOut")]
    RunTimedOut,
    /// The attempt timed out.
    #[serde(rename = "TimedOut")]
    TimedOut,
    /// The attempt exceeded its disk limit.
    #[serde(rename = "DiskExceeded")]
    DiskExceeded,
    /// The attempt's disconnect timeout expired.
    #[serde(rename = "Disconnected")]
    Disconnected,
    /// The agent is stopping all attempts because it is shutting down.
    #[serde(rename = "AgentShutdown")]
    AgentShutdown,
}

impl Record for Header {
    const KIND: &'static str = "journal";
}
