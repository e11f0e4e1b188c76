//! Infrastructure shared by Berth's long-running processes: configuration, startup, metrics, health and
//! shutdown.
//!
//! ```text
//!   flags, BERTH_*, file --> config --> telemetry --> datadir --> listen --> tasks --> shutdown
//!                                                                   |          |
//!                                              metrics, health <----+----------+
//! ```
//!
//! A daemon loads its configuration, locks its data directory, opens its listeners, and spawns its background
//! work through [`tasks`]. It then runs until a signal or a failed task cancels the shared token.
//!
//! Nothing in this crate is specific to jobs, nodes or servers.

pub mod config;
pub mod datadir;
pub mod listen;
pub mod metrics;
pub mod open_files;
pub mod panics;
pub mod shutdown;
pub mod suggest;
pub mod tasks;
pub mod telemetry;
