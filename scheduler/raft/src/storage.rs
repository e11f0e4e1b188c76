//! A member's durable state, in two redb databases.
//!
//! [`log`] holds the Raft log, the hard state and the member's identity. [`snapshots`] holds snapshots of the state
//! machine. [`recovery`] opens both at startup and rebuilds the state from them.

pub mod log;
pub mod recovery;
pub(crate) mod replaceable;
pub mod snapshots;
