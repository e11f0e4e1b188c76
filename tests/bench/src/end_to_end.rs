//! Benchmarks with real server and agent processes.
//!
//! [`cluster`] starts the processes, [`nodes`] simulates thousands of agents, and [`specs`] prepares jobs.
//! Each other module is one benchmark.

pub(crate) mod array;
pub(crate) mod cluster;
pub(crate) mod container;
pub(crate) mod fires;
pub(crate) mod footprint;
pub(crate) mod group;
pub(crate) mod large_cluster;
pub(crate) mod launch;
pub(crate) mod nodes;
pub(crate) mod python;
pub(crate) mod soak;
mod specs;
