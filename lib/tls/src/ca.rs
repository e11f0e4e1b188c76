//! The cluster CA, which issues the X.509 certificates of servers and nodes.

use std::fmt;

use berth_api::tls::Fingerprint;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};
use rustls::pki_types::CertificateDer;
use x509_cert::der::Decode as _;

use crate::certificate::CertificateRequest;

/// A CA's signing key and certificate. Every server has a copy.
pub struct CertificateAuthority {
    /// The number of rotations that preceded this CA.
    generation: usize,
    key: KeyPair,
    certificate: CertificateDer<'static>,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CertificateAuthority({})", self.fingerprint())
    }
}

impl CertificateAuthority {
    /// Generates a new self-signed CA.
    pub(crate) fn create(generation: usize) -> Result<CertificateAuthority, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca_params(generation).self_signed(&key)?.der().clone();
        Ok(CertificateAuthority { generation, key, certificate })
    }

    /// Loads a CA from its certificate and PKCS #8 key.
    pub(crate) fn read(
        generation: usize,
        certificate: CertificateDer<'static>,
        key: &[u8],
    ) -> Result<CertificateAuthority, rcgen::Error> {
        Ok(CertificateAuthority { generation, key: KeyPair::try_from(key)?, certificate })
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns whether the private key is the one that the certificate names.
    pub(crate) fn has_matching_key(&self) -> bool {
        let Ok(parsed) = x509_cert::Certificate::from_der(&self.certificate) else { return false };
        parsed.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes()
            == self.key.der_bytes()
    }

    /// Returns the private key as PKCS #8. Anyone who has it can issue server and node certificates.
    pub(crate) fn private_key(&self) -> Vec<u8> {
        self.key.serialize_der()
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }

    pub(crate) fn sign_text(&self, text: &str) -> Result<Vec<u8>, rcgen::Error> {
        rcgen::SigningKey::sign(&self.key, text.as_bytes())
    }

    /// Issues a certificate, in DER.
    ///
    /// # Errors
    /// Fails if the identity cannot be encoded in a certificate.
    pub fn sign(&self, request: &CertificateRequest<'_>) -> Result<Vec<u8>, rcgen::Error> {
        self.issue(request.params()?, request.public_key)
    }

    /// Certifies the key of the next CA, so that clients that have pinned this CA accept its certificates.
    pub(crate) fn cross_sign(&self, next: &CertificateAuthority) -> Result<Vec<u8>, rcgen::Error> {
        self.issue(ca_params(next.generation), next.key.public_key_raw())
    }

    pub(crate) fn issue(
        &self,
        mut params: CertificateParams,
        public_key: &[u8],
    ) -> Result<Vec<u8>, rcgen::Error> {
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(ca_params(self.generation), &self.key);
        Ok(params.signed_by(&PublicKey(public_key), &issuer)?.der().to_vec())
    }
}

pub(crate) fn ca_params(generation: usize) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // Verifiers build a path by name, so each CA in a chain needs its own.
    params.distinguished_name.push(DnType::CommonName, format!("Berth cluster authority {generation}"));
    // A path length constraint would forbid cross-signing the CA's successors.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// A peer's raw P-256 public key.
pub(crate) struct PublicKey<'a>(pub(crate) &'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}
