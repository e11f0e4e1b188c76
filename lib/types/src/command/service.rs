//! Commands for services. `Submit`, `StopJob` and `DeleteJob` apply, stop and delete them.

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, JobHandle, NodeEpoch, NodeHandle};
use crate::model::HealthStatus;
use crate::time::Timestamp;

/// A user's request to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceAction {
    Scale {
        replicas: u32,
    },
    /// Replaces one instance, or all of them, within the disruption budget.
    Restart {
        index: Option<u32>,
    },
    /// Continues an update beyond its canaries, or after a pause. With `version`, fails unless the update is to that one.
    Promote {
        version: Option<u64>,
    },
    /// Creates a new version from an earlier one. The default is the last stable version with a different task.
    Rollback {
        version: Option<u64>,
    },
}

canonical!(enum ServiceAction {
    1: Scale { 1: replicas },
    2: Restart { 1: index },
    3: Promote { 1: version },
    4: Rollback { 1: version },
});

/// A decision of the leader about a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceDecision {
    /// Sets the replica count of an autoscaled service within its range, if the count is still `from`.
    Scale { job: JobHandle, from: u32, to: u32 },
    /// Replaces the instances that were created before `at`, a time of `recycle.cron`, unless that was done already.
    Recycle { job: JobHandle, at: Timestamp },
}

canonical!(enum ServiceDecision { 1: Scale { 1: job, 2: from, 3: to }, 2: Recycle { 1: job, 2: at } });

/// The current health of some attempts on one node. Repeating a status has no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReport {
    pub node: NodeHandle,
    pub epoch: NodeEpoch,
    pub attempts: Vec<(AttemptHandle, HealthStatus)>,
}

canonical!(HealthReport { 1: node, 2: epoch, 3: attempts });
