//! Transfers between real stores, run as jobs.

mod connections;
mod examples;
mod node_policy;
pub(crate) mod transfers;
