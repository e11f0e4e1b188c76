//! Cluster-wide records: the state header, ID counters, retention and user ID settings, restore progress, and cached
//! replies for idempotency keys.

use std::ops::Range;

use crate::command::reply::Reply;
use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, RequestId, RunHandle, TenantHandle};
use crate::time::{Millis, Timestamp};

/// The scalar fields of the state, which are not part of any table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Header {
    /// The cluster time of the latest applied command. Only [`crate::command::Command::ResetClock`] moves it back.
    pub time: Timestamp,
    pub clock: ClockHistory,
    /// Incremented when the cluster is restored from a backup.
    pub cluster_epoch: u64,
    /// The cluster's feature level. Every member supports it, and the log contains nothing that needs a
    /// higher level. See [`crate::encoding::level`].
    pub feature_level: u32,
    pub next: Counters,
    /// The default disconnect timeout in seconds. A change applies only to attempts placed afterwards.
    pub stop_after_s: u32,
    /// The most recent maintenance window.
    pub maintenance: Option<MaintenanceWindow>,
    /// Until when lost nodes get a longer grace period, because many became silent together (`docs/design/services.md`).
    pub grace_extended_until: Timestamp,
    /// When a node last returned while no other was connected.
    pub first_node_returned: Timestamp,
    /// The Raft term of the latest applied command.
    pub term: u64,
    /// The time from the last command of one leader to the first of the next. Changes in close succession count as one.
    pub leader_change: Option<TimeGap>,
    /// The retention of finished runs. `None` until an operator sets it.
    pub retention: Option<Retention>,
    /// The UID range for new runs. `None` until an operator sets it.
    pub user_ids: Option<UserIds>,
    /// Whether every request needs a certificate or token. This overrides the servers' own settings.
    pub auth_required: bool,
    pub restore: Option<Restore>,
    /// `None` until a leader has drawn the cluster's identity.
    pub backups: Option<BackupSeries>,
    /// The most recent timestamp that was assigned to a dataset's time window record or to a trigger event.
    /// These timestamps order changes, so a clock reset does not move them back.
    pub data_time: Timestamp,
    /// The most recent logical date that was assigned to an ad hoc run of a job with downstream jobs.
    pub ad_hoc_date: Timestamp,
    /// The memory in bytes that all tenants' jobs and unfinished runs may use on each server. `None` until an operator
    /// sets it.
    pub state_memory: Option<u64>,
    /// The disk space in bytes that all tenants' blobs may use on each server. `None` until an operator sets it.
    pub blob_space: Option<u64>,
}

canonical!(Header {
    1: time,
    2: cluster_epoch,
    3: feature_level,
    4: next,
    5: stop_after_s,
    6: maintenance,
    7: restore,
    8: clock,
    9: ad_hoc_date,
    10: grace_extended_until,
    11: first_node_returned,
    12: term,
    13: leader_change,
    14: backups,
    15: data_time,
    16: state_memory,
    17: blob_space,
    18: retention,
    19: user_ids,
    20: auth_required,
});

/// The identity and the scheduled backups of a cluster, and of the clusters that are restored from it
/// (`docs/design/recovery.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupSeries {
    /// Distinguishes clusters with the same ID, so that none deletes another's backups, or those of its tasks.
    pub id: u64,
    /// The newest stored backup has every change before this time.
    pub newest: Option<Timestamp>,
}

canonical!(BackupSeries { 1: id, 2: newest });

impl BackupSeries {
    /// The bit of `id` that marks a trial restore.
    const TRIAL: u64 = 1 << 63;

    /// Starts a series whose ID is taken from a random number.
    pub fn new(random: u128, is_trial: bool) -> BackupSeries {
        let id = u64::try_from(random % u128::from(Self::TRIAL)).expect("the remainder has 63 bits");
        BackupSeries { id: if is_trial { id | Self::TRIAL } else { id }, newest: None }
    }

    pub fn is_trial(self) -> bool {
        self.id & Self::TRIAL != 0
    }
}

/// The discontinuities of cluster time (`docs/design/replication.md#cluster-time`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClockHistory {
    /// The total by which resets have moved cluster time back. Log entries carry cluster time plus this value,
    /// so an entry that is in flight during a reset does not undo it.
    pub rewound: Millis,
    /// The latest long gap between two commands, unless an operator has reset the clock since.
    pub gap: Option<TimeGap>,
}

canonical!(ClockHistory { 1: rewound, 2: gap });

/// A span of cluster time without a command. Either there was no leader, or a clock was wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeGap {
    pub from: Timestamp,
    pub to: Timestamp,
}

canonical!(TimeGap { 1: from, 2: to });

impl TimeGap {
    /// Returns the time until which nothing is deleted because of its age, in case a clock was wrong.
    pub fn held_until(self) -> Timestamp {
        self.to + Millis::from_secs(7 * DAY)
    }
}

/// A planned outage, during which disconnected nodes are treated as connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MaintenanceWindow {
    /// The end of the window.
    pub until: Timestamp,
    /// The latest end time ever sent to agents. If the maintenance window is ended early, disconnected agents
    /// still go by this time.
    pub announced: Timestamp,
    /// When the maintenance window was first announced. Nodes that were already lost by then never received
    /// the announcement.
    pub started: Timestamp,
}

canonical!(MaintenanceWindow { 1: until, 2: announced, 3: started });

impl MaintenanceWindow {
    pub const LENGTH_MAX: Millis = Millis::from_secs(30 * 86_400);
}

/// The default disconnect timeout of a new cluster, in seconds. It is long enough to reboot a single server,
/// and short enough that overnight work can still finish on another node.
pub const STOP_AFTER_S: u32 = 600;

/// The next handle to allocate, per record type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    pub resource: u32,
    pub class: u32,
    pub tenant: u32,
    pub spec: u64,
    pub job: u64,
    pub run: u64,
    pub step: u64,
    /// The next task handle. A task is allocated a handle even before it has a record.
    pub task: u64,
    pub attempt: u64,
    pub node: u32,
    /// The ID of the latest batch. IDs start at 1.
    pub batch: u64,
    pub notification: u64,
    /// The revision of the latest change to the sessions or keys of any service.
    pub revision: u64,
    /// The offset of the next run's UID within the configured UID range.
    pub user: u32,
}

canonical!(Counters {
    1: resource,
    2: class,
    3: tenant,
    4: spec,
    5: job,
    6: run,
    7: step,
    8: task,
    9: attempt,
    10: node,
    11: batch,
    12: notification,
    13: revision,
    14: user,
});

/// The cached reply for an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestRecord {
    /// The fingerprint of the command. Reusing the key for another command is rejected.
    pub fingerprint: u128,
    pub reply: Reply,
    /// The state machine's time when the command was applied.
    pub at: Timestamp,
    /// The tenant whose share of the cache holds the record, or `None` for the operators' share.
    pub payer: Option<TenantHandle>,
}

canonical!(RequestRecord { 1: fingerprint, 2: reply, 3: at, 4: payer });

/// A log entry that an operator had the members skip because it crashed them. Commands like it are rejected for a
/// while, because its sender would otherwise repeat it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SkippedEntry {
    /// A hash that is equal for all commands that count as a repetition.
    pub fingerprint: u128,
    /// The entry's idempotency key.
    pub request: Option<RequestId>,
    /// How long repetitions are rejected after `confirmed`.
    pub hold: Millis,
    /// When the members were running again. Repetitions are also rejected until then.
    pub confirmed: Option<Timestamp>,
}

canonical!(SkippedEntry { 1: fingerprint, 2: request, 3: hold, 4: confirmed });

impl SkippedEntry {
    /// Returns true if repetitions of the entry are still rejected at the time `now`.
    pub fn is_held(&self, now: Timestamp) -> bool {
        self.confirmed.is_none_or(|confirmed| now < confirmed + self.hold)
    }
}

/// The cluster-wide retention policy for the details of finished runs: their steps, tasks, attempts, outputs
/// and parameters. Only a summary remains afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// The retention period for successful runs.
    pub succeeded: Millis,
    /// The retention period for unsuccessful runs.
    pub failed: Millis,
    /// The memory budget for the details of all finished runs, in bytes. Above it, runs of the tenant that uses
    /// the most are evicted: successful runs first, oldest first.
    pub bytes: u64,
}

canonical!(Retention { 1: succeeded, 2: failed, 3: bytes });

const DAY: u64 = 24 * 3600;

impl Retention {
    pub const DEFAULT: Retention = Retention {
        succeeded: Millis::from_secs(7 * DAY),
        failed: Millis::from_secs(30 * DAY),
        bytes: 256 << 20,
    };
}

/// The range from which each run is allocated a unique UID, which is also its GID. The run's tasks and files
/// have that ID on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserIds {
    pub first: u32,
    pub count: u32,
}

canonical!(UserIds { 1: first, 2: count });

impl UserIds {
    /// The default UID range. Common tools do not assign these IDs to users, services or containers.
    pub const DEFAULT: UserIds = UserIds { first: 0x7000_0000, count: 0x0E00_0000 };
    /// The minimum size of the UID range. Every retained run needs its own UID, and a cluster never holds
    /// this many runs.
    pub const COUNT_MIN: u32 = 10_000_000;
    /// The lowest UID at which the range may start. Lower IDs are reserved for system and regular login
    /// accounts.
    pub const FIRST_MIN: u32 = 10_000;
    /// The start of the IDs that nodes use for the users of containers, directly below the default range.
    const CONTAINERS: u32 = 0x6000_0000;

    /// The start of the UID range for tenants, directly above the default range for runs. A tenant's UID owns
    /// the files that its tasks leave on a node.
    const TENANTS: u32 = 0x7E00_0000;

    /// Returns the UID that owns a tenant's files. No process runs with this UID.
    pub fn of_tenant(tenant: TenantHandle) -> u32 {
        Self::TENANTS | tenant.0 & 0x01FF_FFFF
    }

    /// Returns whether the range is large enough and avoids reserved IDs.
    pub fn is_usable(self) -> bool {
        let limit = if self.first < Self::DEFAULT.first { Self::CONTAINERS } else { Self::TENANTS };
        self.first >= Self::FIRST_MIN
            && self.count >= Self::COUNT_MIN
            && self.first.saturating_add(self.count) <= limit
    }
}

/// The most recent restore from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    /// The time of the last command in the backup.
    pub as_of: Timestamp,
    /// The first attempt handle that is not in the backup.
    pub lost_from: AttemptHandle,
    /// The first attempt handle allocated after the restore.
    pub lost_until: AttemptHandle,
    pub phase: RestorePhase,
    pub resumed: Option<Timestamp>,
    /// The run whose conditions are evaluated before the next attempt is adopted.
    pub replayed: Option<ReplayedRun>,
    /// Set if the state comes from a standby.
    pub promotion: Option<Promotion>,
}

canonical!(Restore {
    1: as_of,
    2: lost_from,
    3: lost_until,
    4: phase,
    5: resumed,
    6: replayed,
    7: promotion
});

/// The promotion of a standby. Unlike after other restores, the former servers may still be running (`docs/design/recovery.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Promotion {
    /// How long the former servers keep serving without a standby. `None` if they do so indefinitely.
    pub fence_after: Option<Millis>,
    /// See [`crate::command::Command::Resume`].
    pub catch_up: bool,
}

canonical!(Promotion { 1: fence_after, 2: catch_up });

/// A run whose recovered attempts have all been adopted. A skipped task leaves no attempt, so only its condition can
/// show that the run had finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayedRun {
    pub run: RunHandle,
    /// The time of its last recovered report.
    pub at: Timestamp,
    /// Whether that report was acknowledged, so that its notifications were already sent.
    pub acknowledged: bool,
    /// The number of log entries that have resolved its conditions since.
    pub rounds: u32,
}

canonical!(ReplayedRun { 1: run, 2: at, 3: acknowledged, 4: rounds });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePhase {
    /// Nodes are reporting their attempts, and the cluster is waiting for an operator to resume it.
    Waiting,
    /// An operator resumed the cluster. Before doing anything else, the cluster adds the attempts that nodes
    /// reported to its state.
    Adopting,
    Resumed,
    /// The cluster is running normally, and is adding the attempts of a node that reconnected late to its
    /// state.
    AdoptingLate,
}

canonical!(enum RestorePhase { 1: Waiting, 2: Adopting, 3: Resumed, 4: AdoptingLate });

/// A node's recovery progress after a restore. Until the cluster has adopted the attempts that the node
/// reported, the node receives no assignments, so it neither starts nor stops attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryState {
    /// The node's attempts have been adopted. This is also the state of every node in a cluster that was
    /// never restored.
    Adopted,
    Missing,
    Received,
}

canonical!(enum RecoveryState { 0: Adopted, 1: Missing, 2: Received });

impl Restore {
    /// Returns whether an undecided scheduled time is skipped because the former servers may have fired it.
    pub fn skips(&self, logical_date: Timestamp) -> bool {
        self.promotion.is_some_and(|promotion| !promotion.catch_up) && Some(logical_date) <= self.resumed
    }

    /// Returns the attempt handles that may have been allocated between the backup and the restore.
    pub fn lost(&self) -> Range<AttemptHandle> {
        self.lost_from..self.lost_until
    }

    /// Returns whether the cluster is frozen: schedules, placement, timers and node timeouts are all
    /// suspended.
    pub fn is_frozen(&self) -> bool {
        matches!(self.phase, RestorePhase::Waiting | RestorePhase::Adopting)
    }

    /// Returns whether the cluster is adopting the attempts that nodes reported after a restore, that is,
    /// whether [`crate::command::Command::Adopt`] has work to do.
    pub fn is_adopting(&self) -> bool {
        matches!(self.phase, RestorePhase::Adopting | RestorePhase::AdoptingLate)
    }
}
