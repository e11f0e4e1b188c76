//! mTLS connections and peer identities.
//!
//! Each cluster has its own CA. Every server holds the CA key and uses it to sign server and agent
//! certificates. Clients pin the CA by its fingerprint, which is embedded in every token.
//!
//! ```text
//!   CA ── signs ──> server and node certificates     (keys/ in the data directory)
//!    ├ cross-signs ──> the next CA, in a rotation
//!    └ fingerprint ──> embedded in tokens, pinned by clients
//! ```
//! This crate only generates and stores credentials and opens connections with them.

mod ca;
mod certificate;
mod connect;
mod incoming;
mod keyring;
mod keys;
mod node;
mod public;
mod signed_epoch;
mod trust;

pub use ca::{CertificateAuthority, Fingerprint, ParseFingerprintError};
pub use certificate::{Certificate, CertificateRequest, Identity};
pub use connect::{Connector, Dialer, Duplex, Peering, Stream};
pub use incoming::{AcceptPolicy, Accepted, PeerInfo, incoming};
pub use keyring::{Keyring, SecretsKey};
pub use keys::{CredentialBundle, Credentials, Error, HostKey, LiveKeys};
pub use node::NodeTls;
pub use public::PublicCertificate;
pub use signed_epoch::{FIRST_EPOCH, SignedEpoch};

#[cfg(test)]
mod tests;
