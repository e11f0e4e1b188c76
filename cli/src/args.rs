//! The value types of command-line options.

pub(crate) mod duration;
pub(crate) mod mask;
pub(crate) mod selector;
pub(crate) mod timestamp;
