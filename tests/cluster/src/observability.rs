//! Health endpoints, metrics, logs, tracing spans and log search.

pub(crate) mod endpoints;
mod failure_signals;
mod log_gaps;
mod monitoring;
mod search;
mod spans;
