//! Replicated Raft log: a deterministic, sans-I/O driver for raft-rs, and a node that runs it.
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
//! All consensus logic is in [`driver::Driver`] and [`machine::applier::Applier`]. [`node`] runs them on
//! threads, with real files and sockets. The simulation runs the same types on one thread, with a virtual
//! clock, a fake network and the disks of the `sim` module. Entries are opaque to everything but the
//! [`machine::StateMachine`].
//!
//! This crate is independent of Berth's domain types. It never reads the wall clock, never responds to a
//! proposal before its entry is applied, and never retries after an I/O error.

/// The peer protocol as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Generated types for the peer protocol and snapshot manifests.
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
pub mod sim;
pub mod storage;
pub mod transport;
