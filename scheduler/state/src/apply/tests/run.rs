//! Tests of the run lifecycle.

mod admission;
mod arrays;
mod flow;
mod params;
mod queue;
mod retries;
mod stopping;
mod trigger_rules;
