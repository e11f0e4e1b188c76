//! Berth's replicated state machine, as a pure library.
//!
//! ```text
//!   Command ──> apply ──> Reply + Events
//!                 │
//!                 v
//!   recovery > services > lineage > triggers > notifications > runs > cluster > store
//! ```
//!
//! [`apply`] passes each command, timer and work item to a subsystem. A subsystem writes only the tables that its `tables.rs`
//! declares, and its root file lists its interface. It calls those to its right directly, and those to its left only through
//! `hooks.rs`. Anyone may read through the methods of [`State`]. [`invariants`] lists what must always hold.
//!
//! The crate does no I/O, reads no clock, uses no randomness and never iterates in hash order, so every member computes
//! the same state. `clippy.toml` enforces that. What only the leader computes is in `berth-planner`.

mod cluster;
pub mod lineage;
pub mod notifications;
mod recovery;
pub mod runs;
pub mod services;
pub mod store;
pub mod triggers;

pub mod apply;
mod hooks;
pub mod invariants;
mod state;

pub mod injected_bugs;
pub mod testing;

pub use cluster::{CertificateStatus, Shortage, UsePeriod, blobs, quota};
pub use recovery::forecast;
pub use runs::{
    Affinity, Details, Location, NodeAllocation, QueueKey, admission, assignment, conditions, control,
    metering, outcomes, outputs, semaphores, templates,
};
pub use services::{discovery, kv, run_scoped};
pub use state::{Index, State, Tables};
pub use store::{Account, Balance, Party, QuotaTree, shares, snapshot, table};
pub use triggers::{event_queue, timers};

// The unit tests play the leader. A dependency on `berth-planner` would link a second copy of this crate, with another
// type `State`, so they compile the modules that they need from its sources.
#[cfg(test)]
extern crate self as berth_state;
#[cfg(test)]
use planner::{backfill, due, health, resume};
#[cfg(test)]
#[path = "../../planner/src"]
#[allow(dead_code, unreachable_pub, unused_imports, reason = "the tests use only a part of the planner")]
mod planner {
    pub mod backfill;
    pub mod due;
    pub mod health;
    pub mod resume;
    pub mod testing;
}
