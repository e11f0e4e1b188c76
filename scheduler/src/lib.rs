//! The Berth server: it replicates the cluster state with Raft, serves clients and agents, and schedules work while it
//! is the leader.
//!
//! ```text
//!   server                                          starts and stops everything below
//!   api                                             gRPC services
//!   autoscaler ──> notifier    config ──> recovery    standby    erasure
//!   leader    logs, metrics ──> auth    health    blobs    formation
//!   raft_log ──> clock                              proposals, the state machine, views of the state
//! ```
//! A module imports only from the rows below it and along the arrows, so there are no cycles.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]

pub mod api;
pub mod auth;
pub mod autoscaler;
pub mod blobs;
pub mod clock;
pub mod config;
mod erasure;
pub mod formation;
pub mod health;
pub mod leader;
pub mod logs;
pub mod metrics;
pub mod notifier;
pub mod raft_log;
pub mod recovery;
pub mod server;
mod shared_rate;
pub mod standby;
