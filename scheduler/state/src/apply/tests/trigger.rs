//! Tests of automatic run creation.

mod backfill;
mod downstream;
mod event_queue;
mod schedules;
