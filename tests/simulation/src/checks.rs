//! The invariants that a simulation checks.
//!
//! [`machine`] reports every applied entry to the [`history`], which checks it immediately, using [`fires`] for
//! schedules and [`services`] for services. [`final_state`] and [`overlap`] run when the cluster has become idle.
//! [`pipelines`] has checks of both kinds.

mod final_state;
mod fires;
pub(crate) mod history;
pub(crate) mod machine;
mod overlap;
mod pipelines;
pub(crate) mod services;
