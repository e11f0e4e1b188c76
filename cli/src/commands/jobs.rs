//! Subcommands that define jobs: specs, services, schedules, batches, trigger events and imports.
#![allow(clippy::disallowed_methods, reason = "this is not a daemon, and its user sees the outcome")]

pub(crate) mod batch;
pub(crate) mod calendar;
pub(crate) mod event;
pub(crate) mod explain;
pub(crate) mod import;
pub(crate) mod job;
pub(crate) mod poller;
pub(crate) mod schedule;
pub(crate) mod semaphore;
pub(crate) mod service;
pub(crate) mod variable;
