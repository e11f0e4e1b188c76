//! The journal's small text files.

use berth_shim::record::{Error, Fields, Record};
use berth_types::id::{AttemptHandle, ClusterId, JournalId, NodeEpoch};
use berth_types::time::Timestamp;

use crate::clock::BootTime;
use crate::protocol::HighestFence;

/// Contents of the `journal` file: the journal's ID, the highest fencing token seen, and the watermark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: JournalId,
    pub(super) fence: HighestFence,
    pub(super) watermark: Option<Watermark>,
}

impl Header {
    pub(super) fn new(id: JournalId) -> Header {
        Header { id, fence: HighestFence::default(), watermark: None }
    }
}

/// The highest attempts whose specs were written without an fsync. Attempt handles only increase, even across restores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Watermark {
    /// The last host boot in which such a spec was written.
    pub(super) boot_id: String,
    pub(super) highest: AttemptHandle,
    /// The value of `highest` when that boot began.
    pub(super) highest_before_boot: Option<AttemptHandle>,
}

/// Contents of the `reported` file: the sequence number of the last acknowledged report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reported(pub(super) u64);

/// Contents of the `forgotten` file: when the server stopped tracking the attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Forgotten(pub(super) Timestamp);

/// Contents of the `state` file: the progress of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct State {
    /// When the attempt's process started, as wall-clock time and as time since boot.
    pub started: Option<(Timestamp, BootTime)>,
    /// Set once the attempt has been asked to stop.
    pub stop: Option<StopCause>,
}

/// Why the agent asked an attempt to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

impl StopCause {
    const ALL: [StopCause; 7] = [
        StopCause::Cancelled,
        StopCause::RunTimedOut,
        StopCause::Requested,
        StopCause::TimedOut,
        StopCause::DiskExceeded,
        StopCause::Disconnected,
        StopCause::AgentShutdown,
    ];

    fn as_str(self) -> &'static str {
        match self {
            StopCause::Requested => "ordered",
            StopCause::Cancelled => "cancelled",
            StopCause::RunTimedOut => "run_timed_out",
            StopCause::TimedOut => "timed_out",
            StopCause::DiskExceeded => "disk_exceeded",
            StopCause::Disconnected => "disconnected",
            StopCause::AgentShutdown => "agent_ends",
        }
    }
}

impl Record for Header {
    const KIND: &'static str = "journal";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("id", self.id);
        fields.put_optional("cluster", self.fence.cluster);
        fields.put("cluster_epoch", self.fence.cluster_epoch);
        fields.put("term", self.fence.term);
        fields.put("epoch", self.fence.epoch.0);
        if let Some(watermark) = &self.watermark {
            fields.put("unsynced_boot", &watermark.boot_id);
            fields.put("unsynced", watermark.highest.0);
            fields
                .put_optional("unsynced_before_boot", watermark.highest_before_boot.map(|attempt| attempt.0));
        }
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let fence = HighestFence {
            cluster: fields.get::<ClusterId>("cluster")?,
            cluster_epoch: fields.require("cluster_epoch")?,
            term: fields.require("term")?,
            epoch: NodeEpoch(fields.require("epoch")?),
        };
        let watermark = match fields.get("unsynced_boot")? {
            Some(boot_id) => Some(Watermark {
                boot_id,
                highest: AttemptHandle(fields.require("unsynced")?),
                highest_before_boot: fields.get("unsynced_before_boot")?.map(AttemptHandle),
            }),
            None => None,
        };
        Ok(Header { id: fields.require("id")?, fence, watermark })
    }
}

impl Record for Reported {
    const KIND: &'static str = "reported";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("up_to", self.0);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        Ok(Reported(fields.require("up_to")?))
    }
}

impl Record for Forgotten {
    const KIND: &'static str = "forgotten";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("at", self.0.0);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        Ok(Forgotten(Timestamp(fields.require("at")?)))
    }
}

impl Record for State {
    const KIND: &'static str = "state";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        if let Some((wall, boot)) = self.started {
            fields.put("started", wall.0);
            fields.put("started_boot", boot.0);
        }
        fields.put_optional("stop", self.stop.map(StopCause::as_str));
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let started = match fields.get("started")? {
            Some(wall) => Some((Timestamp(wall), BootTime(fields.require("started_boot")?))),
            None => None,
        };
        let word = fields.get::<String>("stop")?;
        let stop = word.and_then(|word| StopCause::ALL.into_iter().find(|cause| cause.as_str() == word));
        Ok(State { started, stop })
    }
}
