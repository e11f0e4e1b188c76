//! The authority of a cluster, and the certificates that it signs.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm,
};
use rustls::pki_types::CertificateDer;

/// The name under which every server has its certificate. Clients ask for this name, whatever the address is.
pub(crate) const SERVER_NAME: &str = "server.berth.internal";
/// The name of every authority. They differ by their keys.
const AUTHORITY_NAME: &str = "Berth cluster authority";
/// Begins the identity of a node in its certificate.
const NODE: &str = "berth:node/";
/// Begins the identity of a server.
const SERVER: &str = "berth:server/";
/// Begins the name that tells when a certificate ends, in seconds since 1970. Its own field for that is not to be had from the
/// library that checks certificates.
const UNTIL: &str = "berth:until/";
/// How long a certificate is valid. It is renewed when a third of that is left.
pub(crate) const VALID: Duration = Duration::from_secs(90 * 24 * 3600);
/// The clocks of machines differ.
const BEFORE: Duration = Duration::from_secs(3600);

/// Whose certificate it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    /// The member of the cluster with this id.
    Server(u64),
    /// The agent of the node with this name.
    Node(String),
}

impl Who {
    /// Reads the identity in a certificate whose signature was checked.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Who> {
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        certificate.valid_uri_names().find_map(|name| match name.strip_prefix(NODE) {
            Some(node) => Some(Who::Node(node.to_owned())),
            None => name.strip_prefix(SERVER)?.parse().ok().map(Who::Server),
        })
    }

    /// Until when a certificate is valid.
    pub(crate) fn end_of(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        let second = certificate.valid_uri_names().find_map(|name| name.strip_prefix(UNTIL)?.parse().ok())?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(second))
    }

    fn uri(&self) -> String {
        match self {
            Who::Server(member) => format!("{SERVER}{member}"),
            Who::Node(name) => format!("{NODE}{name}"),
        }
    }
}

/// Identifies an authority: the first 16 bytes of the BLAKE3 hash of its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub u128);

impl Fingerprint {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Fingerprint {
        let hash = blake3::hash(certificate);
        let (first, _) = hash.as_bytes().split_at(16);
        Fingerprint(u128::from_be_bytes(first.try_into().expect("16 bytes")))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The text is no fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a fingerprint has 32 digits of 0-9 and a-f")]
pub struct NotAFingerprint;

impl FromStr for Fingerprint {
    type Err = NotAFingerprint;

    fn from_str(text: &str) -> Result<Fingerprint, NotAFingerprint> {
        let fits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = fits.then(|| u128::from_str_radix(text, 16).ok()).flatten();
        number.map(Fingerprint).ok_or(NotAFingerprint)
    }
}

/// The key that signs certificates. Each server has it.
pub struct Authority {
    key: KeyPair,
    certificate: CertificateDer<'static>,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({})", self.fingerprint())
    }
}

impl Authority {
    /// # Errors
    /// There are no random numbers.
    pub fn create() -> Result<Authority, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = params()?.self_signed(&key)?.der().clone();
        Ok(Authority { key, certificate })
    }

    /// The authority of a certificate and its key, in PKCS #8.
    ///
    /// # Errors
    /// The bytes are no key.
    pub fn read(certificate: CertificateDer<'static>, key: &[u8]) -> Result<Authority, rcgen::Error> {
        Ok(Authority { key: KeyPair::try_from(key)?, certificate })
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The secret key, in PKCS #8. Whoever has it can make servers and nodes.
    pub fn secret_key(&self) -> Vec<u8> {
        self.key.serialize_der()
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }

    pub(crate) fn sign_text(&self, text: &str) -> Result<Vec<u8>, rcgen::Error> {
        rcgen::SigningKey::sign(&self.key, text.as_bytes())
    }

    /// Signs a certificate for a public key: the 65 bytes of a point on P-256.
    ///
    /// # Errors
    /// The name cannot stand in a certificate.
    pub fn sign(
        &self,
        who: &Who,
        public_key: &[u8],
        now: SystemTime,
    ) -> Result<CertificateDer<'static>, rcgen::Error> {
        let mut wanted = CertificateParams::default();
        wanted.distinguished_name = DistinguishedName::new();
        wanted.not_before = (now - BEFORE).into();
        wanted.not_after = (now + VALID).into();
        wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let end = (now + VALID).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        wanted.subject_alt_names =
            vec![SanType::URI(who.uri().try_into()?), SanType::URI(format!("{UNTIL}{end}").try_into()?)];
        if let Who::Server(_) = who {
            wanted.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            wanted.subject_alt_names.push(SanType::DnsName(SERVER_NAME.try_into()?));
        }
        wanted.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(params()?, &self.key);
        Ok(wanted.signed_by(&Point(public_key), &issuer)?.der().clone())
    }
}

fn params() -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, AUTHORITY_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// A public key that somebody else has the secret of.
struct Point<'a>(&'a [u8]);

impl PublicKeyData for Point<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}
