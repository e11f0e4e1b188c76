//! Subcommands for data: lineage, repairs, transfers, connections and volumes.

pub(crate) mod connection;
#[cfg(feature = "daemons")]
pub(crate) mod cp;
pub(crate) mod lineage;
pub(crate) mod one_off_job;
pub(crate) mod repair;
pub(crate) mod transfer;
pub(crate) mod volume;

#[cfg(not(feature = "daemons"))]
pub(crate) use super::omitted::cp;
