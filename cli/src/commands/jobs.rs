//! Subcommands that define jobs: specs, services, schedules, batches, trigger events and imports.

pub(crate) mod batch;
pub(crate) mod calendar;
pub(crate) mod event;
pub(crate) mod explain;
pub(crate) mod import;
pub(crate) mod job;
pub(crate) mod schedule;
pub(crate) mod semaphore;
pub(crate) mod service;
