//! Executors run attempts as sandboxed processes, Docker containers or simulations.
//!
//! ```text
//! agent --Launch--> Executor: runtimes | fake --Started, Ended--> agent
//!                     runtimes: passes each attempt to exec or docker
//!                     exec: cgroups + one shim per task (crate berth-shim)
//!                     docker: a local engine, one container per task
//! ```
//!
//! All executors implement one trait and pass the same contract test suite. After a restart, an executor
//! recovers its state from disk, the kernel or the Docker engine.
//!
//! Executors do not use gRPC, make scheduling or retry decisions, or fork inside the agent.
#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]

pub mod api_access;
pub mod cgroups;
mod cleanup;
mod container;
pub mod devices;
pub mod discovery;
pub mod docker;
pub mod exec;
pub mod executor;
pub mod fake;
pub mod images;
pub mod inspect;
pub mod networks;
pub mod policy;
pub mod runtimes;
pub mod secrets;
mod staging;
pub mod volumes;

pub use staging::upload_dir;
