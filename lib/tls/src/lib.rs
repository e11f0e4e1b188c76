//! Encrypted connections, and who is at their ends.
//!
//! A cluster has an authority of its own: a key that each server has, and that signs the certificates of servers and agents.
//! Clients know the authority by its fingerprint, which is a part of every token.
//!
//! ```text
//!   authority ── signs ──> certificate of a server, of a node     keys/ in the data directory
//!       └ fingerprint ──> in tokens: whom to trust
//! ```
//! This crate knows no jobs and no servers: it makes keys, keeps them, and opens connections with them.

mod authority;
mod connect;
mod incoming;
mod keys;
mod public;
mod statement;
mod trust;

pub use authority::{Authority, Fingerprint, NotAFingerprint, Who};
pub use connect::{Connector, Dialer, Duplex, Peering, Stream};
pub use incoming::{Accepted, Admits, Newcomer, incoming};
pub use keys::storage::write_private_file;
pub use keys::{Error, Keys, Letter, OwnKey};
pub use public::PublicCertificate;
pub use statement::{FIRST_EPOCH, Statement};

#[cfg(test)]
mod tests;
