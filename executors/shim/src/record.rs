//! The small files in which shim and agent tell each other what happened. They also serve after a crash.

pub use crate::fields::{Error, Fields, Record};
pub use contact::Contact;
pub use container_leash::ContainerLeash;
pub use exit::{ExitRecord, Fault, LogEnds, Outcome};
pub use order::{FileOrder, FileSource, LeashOrder, LogSizes, ShimOrder};
pub use run::RunRecord;
pub use sandbox::{SandboxOrder, VolumeOrder};

mod contact;
mod container_leash;
mod exit;
mod order;
mod run;
mod sandbox;
#[cfg(test)]
mod tests;

/// The order of the agent, written before anything runs. Its lock shows that the shim lives.
pub const ORDER_FILE: &str = "order.rec";
/// Written by the shim when the task runs.
pub const RUN_FILE: &str = "run.rec";
/// Written by the shim when the task is over.
pub const EXIT_FILE: &str = "exit.rec";
