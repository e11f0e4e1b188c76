//! The small files through which shim and agent exchange an attempt's launch spec, start and exit. They survive a crash of either.
//!
//! `format` is their encoding, `preallocated` reserves their disk space, and [`fsync`] makes them durable.

pub use disconnect::{Contact, ContainerTimeout};
pub use exit::{ExitRecord, Fault, LogEnds, Outcome};
pub use format::{Error, Fields, Record};
pub use launch_spec::{DisconnectSpec, FileSource, FileSpec, LaunchSpec, LogSizes};
pub use run::RunRecord;
pub use sandbox_spec::{SandboxSpec, VolumeSpec};

mod disconnect;
mod exit;
pub(crate) mod format;
pub mod fsync;
mod launch_spec;
pub(crate) mod preallocated;
mod run;
mod sandbox_spec;
#[cfg(test)]
mod tests;

/// The order of the agent, written before anything runs. Its lock shows that the shim lives.
pub const ORDER_FILE: &str = "order.rec";
/// Written by the shim when the task runs.
pub const RUN_FILE: &str = "run.rec";
/// Written by the shim when the task is over.
pub const EXIT_FILE: &str = "exit.rec";
