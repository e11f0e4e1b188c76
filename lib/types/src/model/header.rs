//! Cluster-wide records: the state's header, its ID counters, and the cached reply for an idempotency key.

use crate::command::reply::Reply;
use crate::encoding::canonical::canonical;
use crate::model::{Keep, Restore, UserIds};
use crate::time::Timestamp;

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
