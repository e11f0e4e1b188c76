//! Subcommands that inspect and control runs and their tasks.

pub(crate) mod exec;
pub(crate) mod logs;
pub(crate) mod notify;
#[cfg(feature = "daemons")]
pub(crate) mod progress;
pub(crate) mod queue;
pub(crate) mod run;
pub(crate) mod search;
mod task_name;
pub(crate) mod top;
pub(crate) mod why;

#[cfg(not(feature = "daemons"))]
pub(crate) use super::omitted::progress;
