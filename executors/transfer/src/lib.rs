//! Resumable transfers between stores: an interrupted transfer continues where it stopped, on any host.
//!
//! ```text
//!   spec ──> modes ──> copy (files) ──> store ──> http
//!              └─────> table (rows) ──────┘
//! ```
//! The binary reads a [`spec`] from a directory and runs as an ordinary [`task`], so a crash or a malicious
//! file affects only that task. [`copy`] describes the algorithm, and [`store`] the store interface. The same
//! binary also waits for conditions ([`wait`]), and runs statements ([`sql`]) and jobs in other systems
//! ([`remote_job`]).

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]

pub mod access;
mod canonical;
pub mod copy;
pub mod error;
mod format;
mod http;
pub mod modes;
mod privacy;
pub mod remote_job;
pub mod report;
pub mod spec;
pub mod sql;
pub mod store;
mod table;
pub mod task;
pub mod wait;
