//! Rolling upgrades, and data directories written by earlier releases.

pub(crate) mod next_release;
mod releases;
mod rolling;
