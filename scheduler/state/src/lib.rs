//! Berth's replicated state machine, as a pure library.
//!
//! ```text
//!   Command + log entry ──> apply ──> Reply + Events
//!                             │
//!                             v
//!                           State (replicated tables + derived index)
//!                             │
//!                             v
//!        queries: admission, due, outcomes, assignment, outputs, event_queue, lineage, metering, quota, shares, forecast
//! ```
//!
//! [`apply`] maps `(state, command)` to `(state, reply, events)`, and [`invariants`] lists what must hold afterwards.
//! The crate does no I/O, reads no clock, uses no randomness and never iterates in hash order, so every member computes
//! the same state. `clippy.toml` enforces that. Placement and scaling decisions are in `berth-planner`.

mod state;
pub mod table;

pub mod apply;
pub mod invariants;

pub mod admission;
pub mod assignment;
pub mod blobs;
pub mod conditions;
pub mod control;
pub mod discovery;
pub mod due;
pub mod forecast;
mod groups;
pub mod event_queue;
pub mod kv;
pub mod lineage;
pub mod metering;
pub mod outcomes;
pub mod outputs;
pub mod quota;
mod results;
pub mod run_services;
pub mod semaphores;
pub mod services;
pub mod shares;
pub mod templates;

pub mod injected_bugs;
pub mod testing;

pub use state::{
    Account, Affinity, Balance, CertificateStatus, Details, History, Index, NodeAllocation, Party, QueueKey,
    QuotaTree, State, Tables, snapshot,
};
