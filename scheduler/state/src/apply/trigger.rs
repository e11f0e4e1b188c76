//! Automatic run requests: from a schedule, a batch, the end of an upstream run, or an external event.

pub mod backfill;
mod batch;
mod calendar;
mod downstream;
mod event_queue;
mod schedule;

pub(crate) use downstream::joined_run_id;
