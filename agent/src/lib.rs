//! The node agent: it makes a machine run what the leader wants, and reports the results.
//!
//! ```text
//! leader <── session ──> Supervisor ──effects──> EffectRunner ──> executors ──> attempts
//!                        │       ▲                   │                │
//!              reconcile ┘       └───── events ──────│────────────────┘
//!                                                 journal (what survives the process)
//! logs: read from the attempts' directories, on a stream of their own
//! ```
//!
//! [`supervisor`] makes all decisions. It has no sockets, clocks, disks or threads, so the daemon around it
//! ([`runtime`]) and the simulation run the same code.
//!
//! The agent never chooses what runs, never starts an attempt a second time, never obeys a leader that is
//! older than one it has heard of, and never drops the report of an end.
#![forbid(unsafe_code)]

pub mod clock;
pub mod disk;
pub mod effect;
pub mod inventory;
pub mod jitter;
pub mod journal;
pub mod logs;
pub mod protocol;
pub mod runtime;
pub mod session;
pub mod supervisor;
pub mod task_files;

pub use runtime::{AgentHandle, Config, Parts, executor_events, start};

#[cfg(test)]
mod fixtures;
