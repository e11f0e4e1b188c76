//! The signed statement that a cluster has begun a new epoch. It alone stops the servers of earlier epochs.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::pki_types::CertificateDer;

use crate::authority::Authority;

/// The epoch of a cluster that was never restored. It needs no statement.
pub const FIRST_EPOCH: u64 = 1;

/// Says that the cluster of an authority has reached an epoch. As text it is `EPOCH.SIGNATURE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    pub epoch: u64,
    signature: Vec<u8>,
}

impl Statement {
    pub(crate) fn sign(authority: &Authority, epoch: u64) -> Result<Statement, rcgen::Error> {
        Ok(Statement { epoch, signature: authority.sign_text(&signed_text(epoch))? })
    }

    /// Reads the text, and does not check the signature.
    pub fn parse(text: &str) -> Option<Statement> {
        let (epoch, signature) = text.trim().split_once('.')?;
        Some(Statement { epoch: epoch.parse().ok()?, signature: URL_SAFE_NO_PAD.decode(signature).ok()? })
    }

    pub(crate) fn is_signed_by(&self, authority: &CertificateDer<'_>) -> bool {
        let (algorithm, text) = (webpki::ring::ECDSA_P256_SHA256, signed_text(self.epoch));
        webpki::EndEntityCert::try_from(authority)
            .and_then(|authority| authority.verify_signature(algorithm, text.as_bytes(), &self.signature))
            .is_ok()
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, URL_SAFE_NO_PAD.encode(&self.signature))
    }
}

/// The authority signs only certificates beside this, and none of them begins with these words.
fn signed_text(epoch: u64) -> String {
    format!("berth: the cluster of this authority has begun epoch {epoch}")
}
