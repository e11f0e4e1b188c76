//! Tests of automatic run creation.

mod backfill;
mod calendars;
mod downstream;
mod event_queue;
mod schedules;
