//! Tests of the run lifecycle.

mod admission;
mod queue;
mod retries;
mod trigger_rules;
