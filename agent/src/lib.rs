//! The node agent: runs the attempts that the leader assigns to this host and reports their results.
//!
//! ```text
//! leader <── session ──> Supervisor ──effects──> EffectRunner ──> executors ──> attempts
//!                        │       ▲                   │                │
//!              reconcile ┘       └───── events ──────│────────────────┘
//!                                                 journal (survives agent restarts)
//! logs: read from the attempt directories and sent on a separate stream
//! ```
//!
//! [`supervisor`] makes all decisions. It is sans-I/O (no sockets, clocks, disks or threads), so the daemon
//! ([`runtime`]) and the simulation run the same code. So is [`locks::leader_fence`], which decides when the leader
//! of a service is killed.
//!
//! The runtime also starts [`network`] (service discovery), `services` (health and load), `staging` (inputs and
//! outputs) and `cleanup` (disk space). None of them imports it. [`locks`] runs in the proxy process.
//!
//! The agent never schedules work itself, never starts an attempt twice, never obeys a stale leader, and
//! never drops a result.
#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]

mod cleanup;
pub mod clock;
pub mod disk;
pub mod effect;
pub mod inventory;
pub mod journal;
pub mod locks;
pub mod logs;
pub mod network;
pub mod protocol;
pub mod runtime;
pub mod servers;
mod services;
mod staging;
pub mod supervisor;

pub use runtime::{Config, Deps, executor_events, start};
pub use supervisor::handle::AgentHandle;

#[cfg(test)]
mod fixtures;
