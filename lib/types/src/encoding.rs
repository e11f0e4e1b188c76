//! The binary format and the stable hashes of everything that is logged, snapshotted or journaled.
//!
//! Each type numbers its fields once, with the macro in [`canonical`]. That list defines its serialization ([`stored`]),
//! its digest ([`hash`]) and the feature level that each field requires ([`level`]).

mod bytes;
pub mod canonical;
pub mod hash;
pub mod level;
pub mod stored;

pub use bytes::Bytes;
