//! Tests of the run lifecycle.

mod admission;
mod arrays;
mod flow;
mod params;
pub(super) mod control;
mod queue;
mod retries;
mod semaphores;
mod services;
mod setup;
mod stopping;
mod trigger_rules;
