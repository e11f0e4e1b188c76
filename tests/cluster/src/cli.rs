//! The command line, and the guides in `docs/` run as written.

pub(crate) mod command_line;
pub(crate) mod dev;
mod guides;
mod inspect;
