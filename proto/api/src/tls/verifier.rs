//! Verifies a server's certificate against CAs that are chosen for each handshake, such as a pinned one.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

/// Identifies a CA: the first 16 bytes of the SHA-256 hash of its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub u128);

impl Fingerprint {
    /// Returns the fingerprint of a certificate in DER.
    pub fn of(certificate: &[u8]) -> Fingerprint {
        let hash = digest(&SHA256, certificate);
        let (first, _) = hash.as_ref().split_at(16);
        Fingerprint(u128::from_be_bytes(first.try_into().expect("16 bytes")))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The error returned when parsing an invalid fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid fingerprint: expected 32 hexadecimal digits")]
pub struct ParseFingerprintError;

impl FromStr for Fingerprint {
    type Err = ParseFingerprintError;

    fn from_str(text: &str) -> Result<Fingerprint, ParseFingerprintError> {
        let is_valid = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = is_valid.then(|| u128::from_str_radix(text, 16).ok()).flatten();
        number.map(Fingerprint).ok_or(ParseFingerprintError)
    }
}

/// The CAs that may have issued a server's certificate.
pub trait Roots: fmt::Debug + Send + Sync {
    /// Returns the CAs to trust. `chain` has the unverified certificates that the server sent after its own.
    fn roots(&self, chain: &[CertificateDer<'_>]) -> RootCertStore;
}

/// A server includes its CA's certificate in the chain, so a client needs only the fingerprint.
impl Roots for Fingerprint {
    fn roots(&self, chain: &[CertificateDer<'_>]) -> RootCertStore {
        let pinned = chain.iter().find(|ca| Fingerprint::of(ca) == *self);

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned.cloned());
        roots
    }
}

#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) trusted: Arc<dyn Roots>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let unknown_issuer = || Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let roots = Arc::new(self.trusted.roots(intermediates));
        // The builder fails only if there are no roots.
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
            .build()
            .map_err(|_| unknown_issuer())?;
        verifier.verify_server_cert(end_entity, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The vector is from FIPS 180-2, appendix B.1.
    #[test]
    fn fingerprint_is_the_first_half_of_sha_256() {
        assert_eq!(Fingerprint::of(b"abc").to_string(), "ba7816bf8f01cfea414140de5dae2223");
    }
}
