//! The replicated log: a driver for raft-rs without threads, clocks or randomness, and a node that runs it.
//!
//! ```text
//!            peers (gRPC)                     proposals, reads, membership changes
//!                |                                            |
//!                v                                            v
//!   transport --> [ node thread: Driver = RawNode + Tail ] <-- NodeHandle
//!                   |  WriteBatch       |  Work       ^ Persisted, Applied
//!                   v                   v             |
//!             [ writer: LogStore ]  [ apply: Applier<StateMachine> ] --> views, events, outcomes
//!                                       |  view
//!                                       v
//!                                  [ builder: SnapshotStore ]
//! ```
//!
//! [`driver::Driver`] and [`machine::applier::Applier`] hold all rules. [`node`] runs them on threads, with files and
//! sockets. The simulation runs the same types on one thread, with a virtual clock, a fake network and
//! the disks of the module `sim`. Only the [`machine::StateMachine`] knows the meaning of an entry.
//!
//! This crate knows nothing about jobs and depends on no other crate of Berth. It never uses wall time, never
//! answers a proposer before the entry is applied, and never retries after an I/O error.

/// The messages and services between members, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The messages between members, and the manifests of snapshots. This is generated code, so the workspace's
/// lints do not apply.
#[allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    unused_qualifications,
    missing_debug_implementations,
    unreachable_pub,
    reason = "generated code"
)]
pub mod peer {
    tonic::include_proto!("berth.peer.v1");
}

pub mod config;
pub mod driver;
pub mod entry;
pub mod identity;
pub mod machine;
pub mod membership;
pub mod metrics;
pub mod node;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod storage;
pub mod transport;
