//! The events: what a command has changed, by handle. Readers find the details in the state after the same
//! entry. An event's id is (log index, ordinal within the entry). It is the same on every member.

use crate::id::{
    AttemptHandle, JobHandle, NodeEpoch, NodeHandle, RunHandle, RunId, StepHandle, TaskHandle, TenantHandle,
};
use crate::time::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A tenant was added or changed.
    TenantApplied(TenantHandle),
    /// A job was registered or got a new version.
    JobApplied {
        job: JobHandle,
        version: u64,
    },
    /// A job's schedule was disabled.
    JobStopped(JobHandle),
    /// A job was paused, or goes on.
    JobPaused(JobHandle),
    JobDeleted(JobHandle),
    /// A due instant was decided. If it starts a run, the run has its own event.
    FireDecided {
        job: JobHandle,
        nominal: Timestamp,
    },
    /// A run was made.
    RunCreated {
        run: RunHandle,
        id: RunId,
    },
    /// A run was asked to end.
    RunCancelling(RunHandle),
    /// A run is over.
    RunEnded {
        run: RunHandle,
        id: RunId,
    },
    /// A step's tasks may be placed.
    StepOpened(StepHandle),
    /// A step is over.
    StepEnded(StepHandle),
    /// A task waits for a node again.
    TaskReady(TaskHandle),
    /// A task will be tried again at `until`.
    TaskBackoff {
        task: TaskHandle,
        until: Timestamp,
    },
    /// A task is over.
    TaskEnded(TaskHandle),
    /// An attempt was given to a node.
    AttemptPlaced {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// An attempt's program runs.
    AttemptStarted {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// An attempt's node should stop it.
    AttemptStopping {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// An attempt is over.
    AttemptEnded {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// A node's agent came up, or said that its machine has changed.
    NodeRegistered {
        node: NodeHandle,
        epoch: NodeEpoch,
    },
    /// A node's lease ran out, or another machine took over its name.
    NodeLost(NodeHandle),
    /// A node's drain began, changed or ended.
    NodeDrain(NodeHandle),
    /// A node was set aside, or takes work again.
    NodeTrouble(NodeHandle),
    /// A node was forgotten.
    NodeRemoved(NodeHandle),
    /// A pool was added, changed or deleted.
    PoolApplied,
    /// A volume of a node was removed.
    VolumeRemoved(NodeHandle),
    /// The steps and tasks of a run were replaced by its summary.
    RunCollapsed {
        run: RunHandle,
        id: RunId,
    },
    /// A run that was over has begun again.
    RunRetried {
        run: RunHandle,
        id: RunId,
    },
}

/// Identifies an event. Ids rise in the order of the events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct EventId {
    /// The log index of the entry that caused the event.
    pub index: u64,
    /// The event's number within the entry, counted from 0.
    pub ordinal: u32,
}
