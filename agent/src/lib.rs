//! The node agent: it makes a machine run what the leader wants, and reports the results.
//!
//! ```text
//! leader <── session ──> Supervisor ──effects──> Performer ──> executors ──> attempts
//!                        │       ▲                   │             │
//!              reconcile ┘       └───── events ──────│─────────────┘
//!                                                 journal (what survives the process)
//! logs: read from the attempts' directories, on a stream of their own
//! ```
//!
//! [`supervisor`] makes all decisions. It has no sockets, clocks, disks or threads, so the daemon around it
//! ([`agent`]) and the simulation run the same code.
//!
//! The agent never chooses what runs, never starts an attempt a second time, never obeys a leader that is
//! older than one it has heard of, and never drops the report of an end.
#![forbid(unsafe_code)]

pub mod clock;
pub mod jitter;

pub mod disk;

pub mod message;
pub mod wire;

pub mod fence;
pub mod journal;

pub mod attempts;
pub mod budget;
pub mod reconcile;
pub mod reports;
pub mod retention;
pub mod rogues;
pub mod trouble;

pub mod dialing;
pub mod election;
pub mod session;

pub mod effect;
pub mod performer;
pub mod supervisor;

pub mod inventory;
pub mod logs;
mod shipper;
pub mod task_files;

pub mod agent;

pub use agent::{AgentHandle, Config, Parts, executor_events, start};

#[cfg(test)]
mod planned;
