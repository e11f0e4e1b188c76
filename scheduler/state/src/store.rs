//! What every subsystem builds on: tables and their indexes, snapshots, the context and the budget of a command, timers,
//! work queues, and tenants' shares.

mod budget;
mod change;
mod cluster_time;
mod derived;
mod limits;
mod quota_tree;
mod replies;
mod schema;
pub mod shares;
pub mod snapshot;
pub mod table;
mod tables;
mod timers;
mod violation;
mod work;

pub use self::quota_tree::{Account, Balance, Party, QuotaTree};
pub use self::shares::has_memory;
pub use self::violation::Violation;
pub use self::work::next_work_item;

pub(crate) use self::budget::Budget;
pub(crate) use self::change::Change;
pub(crate) use self::cluster_time::{Shift, gap_holding, is_gap_until, unique_timestamp};
pub(crate) use self::derived::{Counter, Derived};
pub(crate) use self::limits::Limits;
pub(crate) use self::replies::{
    REPLY_RETENTION, cache_reply, delete_cached_reply, erase_cached_reply, rewind_replies,
};
pub(crate) use self::schema::{NextRecord, tables};
pub(crate) use self::shares::cache::{EVICTIONS_PER_INSERT, FairCache};
pub(crate) use self::shares::ledger::Ledger;
pub(crate) use self::shares::memory::{
    HEALTH_BYTES, INSTANCE_BYTES, Memory, SERVICE_BYTES, USAGE_WEEK_BYTES, checkpoint_memory, store_memory,
    unknown_volumes_memory,
};
pub(crate) use self::shares::tally::{CHILD_FACTOR, Holder};
pub(crate) use self::shares::{
    NODE_CAPACITY_MIN, SharedResource, TENANTS_MAX, VOLUMES_MAX, cache_capacity, check_overdraft,
    check_room_for_nodes, check_share, materialization_capacity, set_state_memory,
};
pub(crate) use self::table::handle_set::HandleSet;
pub(crate) use self::table::{ColdTable, HotTable, next_free};
pub(crate) use self::tables::{OwnIndexes, OwnTables};
pub(crate) use self::violation::{Check, ensure};
pub(crate) use self::work::{dequeue_work, is_queue_full};
