//! End-to-end tests of job spec features.

mod admission;
mod arrays;
mod calendars;
mod control_flow;
mod lineage;
mod messages;
pub(crate) mod notifications;
mod outputs;
mod remote;
mod retries;
mod run_dirs;
mod scheduling;
mod spec_fields;
mod stopping;
mod templates;
mod uploads;
mod volumes;
