//! Tests of the run lifecycle.

mod queue;
mod retries;
mod trigger_rules;
