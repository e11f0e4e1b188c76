//! Tests of the run lifecycle.

mod admission;
mod arrays;
pub(crate) mod control;
mod flow;
mod images;
pub(crate) mod job_control;
mod jobs;
mod kept_results;
mod marked_outputs;
mod params;

mod queue;
mod remote_jobs;
mod retries;
mod semaphores;
mod setup;
mod stopping;
pub(crate) mod templates;
mod trigger_rules;
mod values;
