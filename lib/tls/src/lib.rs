//! mTLS connections and peer identities.
//!
//! Each cluster has its own CA. Every server holds the CA key and uses it to sign server and agent
//! certificates. Berth's clients pin the CA by its fingerprint, which is embedded in every token. Stock clients
//! trust its certificate, and get a server certificate for the name that they dialed.
//!
//! ```text
//!   CA ── signs ──> server and node certificates     (keys/ in the data directory)
//!    ├ cross-signs ──> the next CA, in a rotation
//!    └ fingerprint ──> embedded in tokens, pinned by clients
//! ```
//! This crate only generates and stores credentials and opens connections with them.

mod ca;
mod certificate;
mod incoming;
mod keyring;
mod keys;
mod names;
mod node;
mod peering;
mod public;
mod servers_secret;
mod signed_epoch;
mod trust;

pub use berth_api::tls::{Connector, Dialer, Duplex, Fingerprint, ParseFingerprintError, Stream};
pub use ca::CertificateAuthority;
pub use certificate::{Certificate, CertificateRequest, Identity};
pub use incoming::{AcceptPolicy, Accepted, PeerInfo, incoming};
pub use keyring::{Exposure, Keyring, SecretsKey};
pub use keys::{CredentialBundle, Credentials, Error, HostKey, LiveKeys};
pub use names::ServerNames;
pub use node::NodeTls;
pub use peering::{Peering, dialer, is_unknown_issuer};
pub use public::{CertificateFiles, PublicCertificate};
pub use servers_secret::ServersSecret;
pub use signed_epoch::{FIRST_EPOCH, SignedEpoch};

#[cfg(test)]
mod tests;
