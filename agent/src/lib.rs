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
//! ([`runtime`]) and the simulation run the same code. So is [`leader_fence`], which decides when the leader of a
//! service is killed.
//!
//! The agent never schedules work itself, never starts an attempt twice, never obeys a stale leader, and
//! never drops a result.
#![forbid(unsafe_code)]

pub mod clock;
pub mod disk;
pub mod effect;
pub mod inventory;
pub mod jitter;
pub mod journal;
pub mod leader_fence;
pub mod logs;
pub mod protocol;
pub mod runtime;
pub mod session;
pub mod supervisor;
pub mod task_files;

pub use runtime::{AgentHandle, Config, Deps, executor_events, start};

#[cfg(test)]
mod fixtures;
