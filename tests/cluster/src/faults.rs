//! Fails the file system calls of a node, and checks that it never guesses (`docs/design/building.md#the-fault-sweep`).
//!
//! The [`injector`] fails a chosen call of the agent or a shim. A [`trial`] runs one of the [`workloads`] meanwhile,
//! and [`verdict`] compares what its tasks recorded with a run without faults. The [`sweep`] does that for every
//! call, and [`cases`] for those that once went wrong.

mod cases;
mod injector;
mod sweep;
mod trial;
mod verdict;
mod workloads;
