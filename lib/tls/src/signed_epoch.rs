//! Signed epochs: proof that a cluster was restored and has started a new epoch. Only this proof can fence
//! (permanently stop) the servers of earlier epochs.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::pki_types::CertificateDer;

use crate::ca::CertificateAuthority;

/// The epoch of a cluster that was never restored. It needs no signature.
pub const FIRST_EPOCH: u64 = 1;

/// A cluster epoch signed by the CA. Its text form is `EPOCH.SIGNATURE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedEpoch {
    pub epoch: u64,
    signature: Vec<u8>,
}

impl SignedEpoch {
    pub(crate) fn sign(ca: &CertificateAuthority, epoch: u64) -> Result<SignedEpoch, rcgen::Error> {
        Ok(SignedEpoch { epoch, signature: ca.sign_text(&signed_text(epoch))? })
    }

    /// Parses the text form without verifying the signature.
    pub fn parse(text: &str) -> Option<SignedEpoch> {
        let (epoch, signature) = text.trim().split_once('.')?;
        Some(SignedEpoch { epoch: epoch.parse().ok()?, signature: URL_SAFE_NO_PAD.decode(signature).ok()? })
    }

    pub(crate) fn is_signed_by(&self, ca: &[u8]) -> bool {
        let algorithm = webpki::ring::ECDSA_P256_SHA256;
        let text = signed_text(self.epoch);
        webpki::EndEntityCert::try_from(&CertificateDer::from(ca))
            .and_then(|ca| ca.verify_signature(algorithm, text.as_bytes(), &self.signature))
            .is_ok()
    }
}

impl fmt::Display for SignedEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, URL_SAFE_NO_PAD.encode(&self.signature))
    }
}

/// Returns the text that the CA signs for an epoch. The prefix provides domain separation: the CA otherwise
/// signs only certificates, which never start with it.
fn signed_text(epoch: u64) -> String {
    format!("berth: the cluster of this authority has begun epoch {epoch}")
}
