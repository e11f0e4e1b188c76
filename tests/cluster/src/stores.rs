//! Transfers between real stores, run as jobs.

mod examples;
mod node_policy;
pub(crate) mod transfers;
