//! How attempts run: as processes, as containers, or simulated.
//!
//! ```text
//! agent --Launch--> Executor: exec | docker | fake --Started, Ended--> agent
//!                     exec: control groups + one shim per task (crate berth-shim)
//!                     docker: a local engine, one container per task
//! ```
//!
//! All executors implement one trait and pass one contract suite. What an executor knows about an attempt, it
//! can find again after a restart: on disk, in the kernel, or at the engine.
//!
//! An executor never knows gRPC, decides what runs or when it is tried again, or forks inside the agent.
#![forbid(unsafe_code)]

pub mod cgroups;
#[cfg(any(test, feature = "contract"))]
pub mod contract;
pub mod devices;
pub mod docker;
pub mod exec;
pub mod executor;
pub mod fake;
pub mod inspect;
pub mod networks;
pub mod policy;
pub mod secrets;
mod staging;
