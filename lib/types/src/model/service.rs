//! Service records: the desired state of a service, its instances, and the health of their attempts (ADR 118).

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, NodeHandle, RunId, SpecHandle};
use crate::time::Timestamp;

/// What a service has in addition to its [`super::Job`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The desired number of instances while the service is not stopped. Zero with `per_node`.
    pub replicas: u32,
    /// When `replicas` was last set.
    pub scaled: Timestamp,
    /// The serial number of the next instance.
    pub next_serial: u64,
    /// The last version that was rolled out completely. It holds a reference to its spec.
    pub stable: Option<Release>,
    /// The last stable version whose task differed from that of `stable`.
    pub previous: Option<u64>,
    pub rollout: Rollout,
    /// The times of `recycle.cron` up to this one have been processed.
    pub recycled: Timestamp,
    /// Set from the notification about a crash loop until no instance is in one.
    pub crash_looping: bool,
    /// When the service's timer is due.
    pub due: Option<Timestamp>,
    pub leadership: Leadership,
    /// The order in which indexes get instances: the last leader, then those that scaling down has kept. It is a
    /// permutation of the lowest indexes, and the others follow in ascending order.
    pub index_order: Vec<u32>,
}

canonical!(Service {
    1: replicas,
    2: scaled,
    3: next_serial,
    4: stable,
    5: previous,
    6: rollout,
    7: recycled,
    8: crash_looping,
    9: due,
    10: leadership,
    11: index_order,
});

impl Service {
    /// Returns all indexes, in the order in which they get instances.
    pub fn all_indexes(&self) -> impl Iterator<Item = u32> {
        (0..u32::MAX).map(|position| self.index_order.get(position as usize).copied().unwrap_or(position))
    }

    /// Sorts the indexes that should have an instance, so that scaling down keeps those with the lowest keys.
    pub fn sort_indexes<K: Ord>(&mut self, key: impl FnMut(&u32) -> K) {
        let count = self.replicas as usize;
        let mut order: Vec<u32> = self.all_indexes().take(count.max(self.index_order.len())).collect();
        order[..count].sort_by_cached_key(key);
        while order.last().is_some_and(|last| *last as usize == order.len() - 1) {
            order.pop();
        }
        self.index_order = order;
    }

    /// Returns the indexes that should have an instance, unless the service is stopped or `per_node`.
    pub fn indexes(&self) -> impl Iterator<Item = u32> {
        self.all_indexes().take(self.replicas as usize)
    }
}

/// Who holds the lock that a service's `leader` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub holder: Option<AttemptHandle>,
    /// When `holder` last changed, or zero. It increases with every change, so proxies use it as the leader's term.
    /// A counter would start over after a restore.
    pub since: Timestamp,
    /// The number of times that an attempt has become the leader.
    pub elections: u64,
}

canonical!(Leadership { 1: holder, 2: since, 3: elections });

/// A version of a service, with its spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    pub version: u64,
    pub spec: SpecHandle,
}

canonical!(Release { 1: version, 2: spec });

/// The progress of a service's latest update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollout {
    pub state: RolloutState,
    /// The version that a user applied. After an automatic revert, the job has a higher one.
    pub version: u64,
    pub started: Timestamp,
    /// False while only the canaries may be updated.
    pub promoted: bool,
    pub failure: Option<RolloutFailure>,
}

canonical!(Rollout { 1: state, 2: version, 3: started, 4: promoted, 5: failure });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutState {
    Rolling,
    /// The canaries are healthy, and the update waits to be promoted.
    Canary,
    Done,
    /// The update failed, and instances are returning to the stable spec.
    Reverting,
    Reverted,
    /// The update failed and was not reverted, or a restore found instances that are newer than the backup.
    Paused,
}

canonical!(enum RolloutState { 1: Rolling, 2: Canary, 3: Done, 4: Reverting, 5: Reverted, 6: Paused });

impl RolloutState {
    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            RolloutState::Rolling => "rolling",
            RolloutState::Canary => "canary",
            RolloutState::Done => "done",
            RolloutState::Reverting => "reverting",
            RolloutState::Reverted => "reverted",
            RolloutState::Paused => "paused",
        }
    }
}

/// Why an update did not continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutFailure {
    /// The instance that caused it.
    pub run: RunId,
    pub reason: String,
}

canonical!(RolloutFailure { 1: run, 2: reason });

/// What an unfinished instance has in addition to its [`super::Run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServiceInstance {
    /// The only node on which an instance of a `per_node` service may run.
    pub node: Option<NodeHandle>,
    /// The node of the ready instance that Berth stops for this one. `None` if the index had no ready instance to lose.
    pub replaces_ready_on: Option<NodeHandle>,
    /// Whether the instance has ever been ready for `min_healthy`.
    pub proven: bool,
    /// Set once a user or a schedule has asked for the instance to be replaced.
    pub restart: Option<ReplaceCause>,
    /// Set if the instance was recovered after a restore, and the backup lacks its version.
    pub unknown_spec: bool,
}

canonical!(ServiceInstance { 1: node, 3: proven, 4: restart, 5: unknown_spec, 6: replaces_ready_on });

/// Why an instance is replaced or removed. Earlier variants get the disruption budget first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplaceCause {
    NodeLost,
    Unhealthy,
    Drain,
    Memory,
    Update,
    Restart,
    Schedule,
    Age,
    /// The instance's index is no longer wanted.
    ScaleDown,
    /// The instance was to replace another one, which can stay after all.
    Withdrawn,
}

canonical!(enum ReplaceCause {
    1: NodeLost,
    2: Unhealthy,
    3: Drain,
    4: Memory,
    5: Update,
    6: Restart,
    7: Schedule,
    8: Age,
    9: ScaleDown,
    10: Withdrawn,
});

impl ReplaceCause {
    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            ReplaceCause::NodeLost => "node_lost",
            ReplaceCause::Unhealthy => "unhealthy",
            ReplaceCause::Drain => "drain",
            ReplaceCause::Memory => "recycle.memory",
            ReplaceCause::Update => "update",
            ReplaceCause::Restart => "restart",
            ReplaceCause::Schedule => "recycle.cron",
            ReplaceCause::Age => "recycle.age",
            ReplaceCause::ScaleDown => "scale_down",
            ReplaceCause::Withdrawn => "withdrawal",
        }
    }
}

impl fmt::Display for ReplaceCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// What an agent has observed about the attempt of a service task. Every attempt begins with the default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HealthStatus {
    pub ready: bool,
    /// Whether the attempt has exceeded `recycle.memory`.
    pub over_memory: bool,
    /// Why the health check fails, in at most [`HealthStatus::MESSAGE_MAX`] bytes.
    pub message: String,
}

canonical!(HealthStatus { 1: ready, 2: over_memory, 3: message });

impl HealthStatus {
    pub const MESSAGE_MAX: usize = 256;
}

/// The health of a live attempt of a service task. It is not part of [`super::Attempt`], which must stay small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptHealth {
    pub status: HealthStatus,
    /// When `status.ready` last changed, or else when the attempt was placed.
    pub since: Timestamp,
    /// Whether the attempt has ever been ready.
    pub was_ready: bool,
}

canonical!(AttemptHealth { 1: status, 2: since, 3: was_ready });
