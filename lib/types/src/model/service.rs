//! Service records: the desired state of a service, its instances, and the health of their attempts (`docs/design/services.md`).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, NodeHandle, RunId, SpecHandle, TenantHandle};
use crate::reason::EndReason;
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

canonical!(ServiceInstance { 1: node, 2: proven, 3: restart, 4: unknown_spec, 5: replaces_ready_on });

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
    /// `None` until the first process of the attempt has exited.
    pub crashes: Option<Crashes>,
}

canonical!(HealthStatus { 1: ready, 2: over_memory, 3: message, 4: crashes });

impl HealthStatus {
    pub const MESSAGE_MAX: usize = 256;

    /// Returns how many processes of the attempt have exited, which also identifies the current or next one.
    pub fn exits(&self) -> u32 {
        self.crashes.map_or(0, |crashes| crashes.total)
    }

    pub fn is_in_backoff(&self) -> bool {
        self.crashes.is_some_and(|crashes| crashes.in_backoff)
    }
}

/// The exits of an attempt's processes, after each of which its node restarts it (`docs/design/services.md#restarts`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crashes {
    #[serde(rename = "total")]
    pub total: u32,
    /// Those since a process was last ready for [`Restart::RESET_AFTER`](crate::job_spec::Restart::RESET_AFTER).
    #[serde(rename = "consecutive")]
    pub consecutive: u32,
    #[serde(rename = "last")]
    pub last: ProcessExit,
    /// Whether the attempt has no process, and waits for its restart.
    #[serde(rename = "in_backoff")]
    pub in_backoff: bool,
}

canonical!(Crashes { 1: total, 2: consecutive, 3: last, 4: in_backoff });

impl Crashes {
    /// Returns the counts after one more exit.
    pub fn after(earlier: Option<Crashes>, last: ProcessExit) -> Crashes {
        Crashes {
            total: earlier.map_or(1, |earlier| earlier.total.saturating_add(1)),
            consecutive: earlier.map_or(1, |earlier| earlier.consecutive.saturating_add(1)),
            last,
            in_backoff: true,
        }
    }

    pub fn restarts(self) -> u32 {
        self.total.saturating_sub(self.in_backoff.into())
    }
}

/// How a process has ended on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessExit {
    #[serde(rename = "Code")]
    Code(i32),
    #[serde(rename = "Signal")]
    Signal(i32),
    #[serde(rename = "OutOfMemory")]
    OutOfMemory,
}

canonical!(enum ProcessExit { 1: Code(code), 2: Signal(signal), 3: OutOfMemory });

impl ProcessExit {
    /// Returns `None` if the process never ran, or if Berth has ended it.
    pub fn of(reason: &EndReason) -> Option<ProcessExit> {
        match *reason {
            EndReason::Succeeded | EndReason::InvalidOutput(_) => Some(ProcessExit::Code(0)),
            EndReason::FailedExit(code) => Some(ProcessExit::Code(code)),
            EndReason::FailedSignal(signal) => Some(ProcessExit::Signal(signal)),
            EndReason::OomKilled => Some(ProcessExit::OutOfMemory),
            _ => None,
        }
    }

    pub fn reason(self) -> EndReason {
        match self {
            ProcessExit::Code(0) => EndReason::Succeeded,
            ProcessExit::Code(code) => EndReason::FailedExit(code),
            ProcessExit::Signal(signal) => EndReason::FailedSignal(signal),
            ProcessExit::OutOfMemory => EndReason::OomKilled,
        }
    }
}

/// The sum of the [`Crashes`] of a service task's attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskCrashes {
    /// The tenant that is charged for this record.
    pub tenant: TenantHandle,
    pub restarts: u32,
    pub consecutive: u32,
    pub last_attempt: AttemptHandle,
    pub last_reason: EndReason,
}

canonical!(TaskCrashes { 1: tenant, 2: restarts, 3: consecutive, 4: last_attempt, 5: last_reason });

/// The health of a live attempt of a service task. It is not part of [`super::Attempt`], which must stay small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptHealth {
    pub status: HealthStatus,
    /// When `status.ready` last changed, or else when the attempt last crashed, restarted or was placed.
    pub since: Timestamp,
    /// Whether the attempt's current process has ever been ready.
    pub was_ready: bool,
}

canonical!(AttemptHealth { 1: status, 2: since, 3: was_ready });
