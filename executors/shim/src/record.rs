//! Records: the small files through which the shim and the agent exchange an attempt's launch spec, start and
//! exit. They survive a crash of either process.
//!
//! `format` defines the encoding, `preallocated` reserves disk space, and [`fsync`] makes them durable.

pub use crate::fault::FailureSource;
pub use container_spec::{ContainerSpec, FileMount, PortForward};
pub use disconnect::{Contact, ContainerTimeout};
pub use exit::{ExitRecord, LogEnds, Outcome};
pub use format::{Error, Record, is_unsupported};
pub use launch_spec::{
    BuildSpec, DisconnectSpec, FileSource, FileSpec, LaunchSpec, LogSizes, Part, StopSpec,
};
pub use run::RunRecord;
pub use sandbox_spec::{SandboxSpec, VolumeSpec};
pub use secrets::{SecretDir, SecretValues};

mod container_spec;
mod disconnect;
mod exit;
pub(crate) mod format;
pub mod fsync;
mod launch_spec;
pub(crate) mod preallocated;
mod run;
mod sandbox_spec;
pub(crate) mod secrets;
#[cfg(test)]
pub(crate) mod tests;

/// The launch spec, written by the agent before anything runs. The shim holds a lock on it while it
/// supervises the attempt.
pub const LAUNCH_SPEC_FILE: &str = "order.rec";
/// The record that the shim writes once the task has started.
pub const RUN_FILE: &str = "run.rec";
/// The record that the shim writes once the task has finished.
pub const EXIT_FILE: &str = "exit.rec";
