//! Tests of the CLI, and tests that run the commands in the guides in `docs/` exactly as written.

pub(crate) mod command_line;
mod deploy;
pub(crate) mod dev;
mod guides;
mod imports;
mod inspect;
mod interpreter;
mod nodes;
mod run_values;
