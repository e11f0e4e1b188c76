//! Stands in for the crate of this name, through `[patch]` in the workspace's manifest.
//!
//! The `mysql` crate adds Mozilla's roots to the CAs that it is given, and has no option against that. Any public CA could
//! then vouch for a server whose connection names a private one. Berth passes the host's roots itself where they apply.

use rustls_pki_types::{Der, TrustAnchor};

/// An anchor without a name or a key, which verifies nothing. The driver fails without any, even if it verifies no server.
pub const TLS_SERVER_ROOTS: &[TrustAnchor<'static>] = &[TrustAnchor {
    subject: Der::from_slice(&[]),
    subject_public_key_info: Der::from_slice(&[]),
    name_constraints: None,
}];
