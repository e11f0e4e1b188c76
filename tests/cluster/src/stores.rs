//! Transfers between real stores, run as jobs.

mod cluster_backups;
mod connections;
mod examples;
mod file_backups;
mod file_triggers;
mod node_policy;
mod report;
mod text_pipeline;
pub(crate) mod transfers;
mod values;
