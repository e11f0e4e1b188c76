//! The invariants that a simulation checks.
//!
//! [`machine`] reports every applied entry to the [`history`], which checks it immediately, using [`fires`] for
//! schedules, [`services`] for services, [`abandonment`] for lost nodes and [`usage`] for metering.
//! [`final_state`] and [`overlap`] run when the cluster has become idle.
//! [`pipelines`] has checks of both kinds.

mod abandonment;
mod erased;
mod final_state;
mod fires;
pub(crate) mod history;
pub(crate) mod machine;
mod overlap;
mod pipelines;
pub(crate) mod services;
mod usage;
