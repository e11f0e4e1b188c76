//! Cluster-wide records: the state header, ID counters, retention and user ID settings, restore progress, and cached
//! replies for idempotency keys.

use std::ops::Range;

use crate::command::reply::Reply;
use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, TenantHandle};
use crate::time::{Millis, Timestamp};

/// The single values of the state, outside its tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Header {
    /// The latest time of all applied commands.
    pub time: Timestamp,
    /// Rises when the cluster is restored from a backup.
    pub cluster_epoch: u64,
    /// Every member knows this level, and the log holds nothing above it. See [`crate::encoding::level`].
    pub feature_level: u32,
    pub next: Counters,
    /// How many seconds an attempt goes on without contact if its spec does not say. This applies to attempts
    /// that are placed from now on.
    pub stop_after_s: u32,
    /// The last planned outage that was announced.
    pub hold: Option<Hold>,
    /// How much is kept of runs that are over. `None` until an operator has set it.
    pub keep: Option<Keep>,
    /// The range of user ids for new runs. `None` until an operator has set it.
    pub user_ids: Option<UserIds>,
    /// True once nobody gets in any more without a certificate or token, whatever the servers' own settings say.
    pub closed: bool,
    pub restore: Option<Restore>,
    /// The latest instant in the records of windows and arrivals.
    pub data_time: Timestamp,
}

canonical!(Header {
    1: time,
    2: cluster_epoch,
    3: feature_level,
    4: next,
    5: stop_after_s,
    6: hold,
    7: restore,
    40: data_time,
    50: keep,
    60: user_ids,
    61: closed,
});

/// A planned outage. Until it is over, silence counts as contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// When the outage is over.
    pub until: Timestamp,
    /// The latest end that agents were told. If the outage is ended early, agents without contact still use
    /// this one.
    pub announced: Timestamp,
    /// When it was announced first. The agents of nodes that were lost before do not know of it.
    pub begun: Timestamp,
}

canonical!(Hold { 1: until, 2: announced, 3: begun });

/// How many seconds attempts go on without contact in a new cluster. This is enough time to reboot a single
/// server, and short enough that a night's work can still be done elsewhere.
pub const STOP_AFTER_S: u32 = 600;

/// The next handle of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    pub resource: u32,
    pub class: u32,
    pub tenant: u32,
    pub spec: u64,
    pub job: u64,
    pub run: u64,
    pub step: u64,
    /// Counts tasks with and without a record.
    pub task: u64,
    pub attempt: u64,
    pub node: u32,
    pub backfill: u64,
    pub notice: u64,
    /// The last repair. The first one has the number 1.
    pub repair: u64,
    /// The place of the next user id in its range.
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
    11: backfill,
    30: notice,
    40: repair,
    60: user,
});

/// The reply to a request with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestRecord {
    /// The hash of the command. A request with the same key and another hash is refused.
    pub fingerprint: u128,
    pub reply: Reply,
    /// When the command was applied, in the state's time.
    pub at: Timestamp,
}

canonical!(RequestRecord { 1: fingerprint, 2: reply, 3: at });

/// What runs that are over keep beside a summary: their steps, tasks, attempts, outputs and parameters. These are
/// their details. One setting holds for the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keep {
    /// How long a run that succeeded keeps its details.
    pub succeeded: Millis,
    /// How long a run that did not succeed keeps them.
    pub failed: Millis,
    /// The most memory for the details of all these runs, in bytes. When they need more, those that succeeded
    /// lose theirs first, and then those that ended first.
    pub bytes: u64,
}

canonical!(Keep { 1: succeeded, 2: failed, 3: bytes });

const DAY: u64 = 24 * 3600;

impl Keep {
    /// What holds until an operator has set it.
    pub const DEFAULT: Keep =
        Keep { succeeded: Millis::from_secs(7 * DAY), failed: Millis::from_secs(30 * DAY), bytes: 1 << 30 };
}

/// The range from which each run gets a user id of its own. Its tasks have it on every node, and so do the run's files.
/// The same number is the id of their group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserIds {
    pub first: u32,
    pub count: u32,
}

canonical!(UserIds { 1: first, 2: count });

impl UserIds {
    /// What holds until an operator has set another range. No usual tool gives these ids to people, services or
    /// containers.
    pub const DEFAULT: UserIds = UserIds { first: 0x7000_0000, count: 0x0E00_0000 };
    /// The smallest range. Every run that has its details needs an id, and a cluster has room for fewer runs than this.
    pub const COUNT_MIN: u32 = 10_000_000;
    /// Smaller numbers belong to the system and to the first people on a machine.
    pub const FIRST_MIN: u32 = 10_000;
    /// The numbers above have a meaning of their own.
    const END_MAX: u32 = u32::MAX - 1;

    /// The first user of tenants, behind those of runs. Files that tasks leave on their node belong to it on the disk.
    const TENANTS: u32 = 0x7E00_0000;

    /// The user of a tenant. Nothing runs as this user.
    pub fn of_tenant(tenant: TenantHandle) -> u32 {
        Self::TENANTS | tenant.0 & 0x01FF_FFFF
    }

    /// Whether runs can have these ids.
    pub fn is_usable(self) -> bool {
        let end = self.first.checked_add(self.count);
        self.first >= Self::FIRST_MIN
            && self.count >= Self::COUNT_MIN
            && end.is_some_and(|end| end <= Self::END_MAX)
            && (self.first > Self::TENANTS | 0x01FF_FFFF || end.is_some_and(|end| end <= Self::TENANTS))
    }
}

/// The last restore of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    /// The time of the last command in the backup.
    pub as_of: Timestamp,
    /// The first attempt that the backup does not have.
    pub lost_from: AttemptHandle,
    /// The first attempt of the restored cluster.
    pub lost_until: AttemptHandle,
    pub stage: RestorePhase,
    pub resumed: Option<Timestamp>,
}

canonical!(Restore { 1: as_of, 2: lost_from, 3: lost_until, 4: stage, 5: resumed });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePhase {
    /// Nodes send their traces, and the cluster waits for an operator.
    Waiting,
    /// An operator has resumed the cluster. It adopts all traces before it does anything else.
    Adopting,
    Resumed,
    /// The cluster works, and adopts the traces of a node that came late.
    AdoptingLate,
}

canonical!(enum RestorePhase { 1: Waiting, 2: Adopting, 3: Resumed, 4: AdoptingLate });

/// How far a node is with its traces. It gets no orders before they are adopted, so it starts and stops nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeTraces {
    /// This is also the state of all nodes of a cluster that was never restored.
    Adopted,
    Missing,
    Received,
}

canonical!(enum NodeTraces { 0: Adopted, 1: Missing, 2: Received });

impl Restore {
    /// The handles that the former servers may have given out after the backup.
    pub fn lost(&self) -> Range<AttemptHandle> {
        self.lost_from..self.lost_until
    }

    /// True while no schedule fires, no task is placed, no timer ends and no node is given up.
    pub fn stands_still(&self) -> bool {
        matches!(self.stage, RestorePhase::Waiting | RestorePhase::Adopting)
    }

    /// True if [`crate::command::Command::Adopt`] has work to do.
    pub fn adopts(&self) -> bool {
        matches!(self.stage, RestorePhase::Adopting | RestorePhase::AdoptingLate)
    }
}
