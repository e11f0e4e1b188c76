//! Transfers between real stores, run as jobs.

mod examples;
pub(crate) mod transfers;
