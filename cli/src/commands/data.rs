//! Subcommands for data: lineage, repairs, transfers, connections and volumes.

pub(crate) mod connection;
pub(crate) mod cp;
pub(crate) mod lineage;
pub(crate) mod one_off_job;
pub(crate) mod repair;
pub(crate) mod transfer;
pub(crate) mod volume;
