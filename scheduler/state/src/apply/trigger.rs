//! Automatic run creation: by a schedule, a backfill, the end of an upstream run, or an external event.

pub mod backfill;
mod downstream;
mod event_queue;
mod schedule;
