//! Berth's replicated state machine, as a pure library.
//!
//! ```text
//!   Command ──> apply ──> Reply + Events
//!                 │
//!                 v
//!   recovery > health > services > lineage > triggers > notifications > runs > cluster > store
//! ```
//!
//! [`apply`] passes each command, timer and work item to a subsystem. A subsystem writes only the tables that its `tables.rs`
//! declares, and its root file lists its interface. It calls those to its right directly, and those to its left only through
//! `hooks.rs`. Anyone may read through the methods of [`State`]. [`invariants`] lists what must always hold.
//!
//! The crate does no I/O, reads no clock, uses no randomness and never iterates in hash order, so every member computes
//! the same state. `clippy.toml` enforces that. Placement and scaling decisions are in `berth-planner`.

mod cluster;
pub mod health;
pub mod lineage;
mod notifications;
mod recovery;
mod runs;
pub mod services;
mod store;
mod triggers;

pub mod apply;
mod hooks;
pub mod invariants;
mod state;

pub mod injected_bugs;
pub mod testing;

pub use cluster::{CertificateStatus, Shortage, blobs, quota};
pub use recovery::{adoption, forecast};
pub use runs::{
    Affinity, Details, Location, NodeAllocation, QueueKey, admission, assignment, conditions, control,
    metering, outcomes, outputs, semaphores, templates,
};
pub use services::{discovery, kv, run_scoped};
pub use state::{Index, State, Tables};
pub use store::{Account, Balance, Party, QuotaTree, shares, snapshot, table};
pub use triggers::due::timetable;
pub use triggers::{due, event_queue};
