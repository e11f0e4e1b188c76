//! Job spec features, from the CLI to the node and back.

mod admission;
mod lineage;
mod notifications;
mod remote;
mod retries;
mod run_dirs;
mod spec_fields;
mod uploads;
mod volumes;
