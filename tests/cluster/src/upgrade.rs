//! Rolling upgrades, and data directories written by earlier releases.

mod archives;
pub(crate) mod next_release;
mod rolling;
