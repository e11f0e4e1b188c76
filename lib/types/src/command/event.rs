//! State change events. An event carries only handles; consumers look up the details in the state as of the
//! log entry that caused the event. An event's ID consists of the log index and an ordinal, and is the same
//! on every member.

use crate::id::{
    AttemptHandle, JobHandle, NodeEpoch, NodeHandle, RunHandle, RunId, StepHandle, TaskHandle, TenantHandle,
};
use crate::time::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateEvent {
    /// A tenant was created or updated.
    TenantApplied(TenantHandle),
    /// A job was registered or updated.
    JobApplied {
        job: JobHandle,
        version: u64,
    },
    /// A job's schedule was disabled.
    JobStopped(JobHandle),
    /// A job was paused or resumed.
    JobPaused(JobHandle),
    JobDeleted(JobHandle),
    /// A scheduled time either started a run or was skipped. A new run is announced by a separate event.
    FireDecided {
        job: JobHandle,
        logical_date: Timestamp,
    },
    RunCreated {
        run: RunHandle,
        id: RunId,
    },
    /// Cancellation of a run was requested.
    RunCancelling(RunHandle),
    RunEnded {
        run: RunHandle,
        id: RunId,
    },
    /// A step's tasks became eligible for placement.
    StepOpened(StepHandle),
    StepEnded(StepHandle),
    /// A control task of the step started or finished.
    StepUpdated(StepHandle),
    /// A task was requeued for placement.
    TaskReady(TaskHandle),
    /// A task will be retried at `until`.
    TaskBackoff {
        task: TaskHandle,
        until: Timestamp,
    },
    TaskEnded(TaskHandle),
    /// An attempt was assigned to a node.
    AttemptPlaced {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// An attempt's process started.
    AttemptStarted {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// An attempt should be stopped by its node.
    AttemptStopping {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    AttemptEnded {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// A node's agent started, or reported a change to its host.
    NodeRegistered {
        node: NodeHandle,
        epoch: NodeEpoch,
    },
    /// A node's lease expired, or another host registered under its name.
    NodeLost(NodeHandle),
    /// A node's drain started, changed or ended.
    NodeDrainChanged(NodeHandle),
    /// A node became unhealthy or recovered.
    NodeHealthChanged(NodeHandle),
    NodeRemoved(NodeHandle),
    /// A pool was created, updated or deleted.
    PoolApplied,
    /// A service's replica count, update or pending restarts changed.
    ServiceChanged(JobHandle),
    /// The instance with this index became the leader of a service, or the service lost its leader.
    LeaderChanged {
        job: JobHandle,
        index: Option<u32>,
    },
    /// The health of a service task's attempt changed.
    HealthChanged {
        attempt: AttemptHandle,
        node: NodeHandle,
    },
    /// A semaphore was created, updated or deleted.
    SemaphoreChanged,
    /// A volume on this node was deleted.
    VolumeRemoved(NodeHandle),
    /// The steps and tasks of a run were replaced by its summary.
    RunCompacted {
        run: RunHandle,
        id: RunId,
    },
    /// A waiting run switched to the latest version of its job, which replaced its steps.
    RunUpdated(RunHandle),
    /// A finished run was retried.
    RunRetried {
        run: RunHandle,
        id: RunId,
    },
}

/// Identifies an event. IDs increase in event order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct EventId {
    /// The log index of the entry that caused the event.
    pub index: u64,
    /// The zero-based position of the event within the entry.
    pub ordinal: u32,
}
