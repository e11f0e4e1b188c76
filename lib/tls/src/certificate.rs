//! The X.509 certificates of servers and nodes. Everything that Berth reads from one is a URI in its subject
//! alternative names (RFC 5280, section 4.2.1.6).

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_api::tls::{Fingerprint, SERVER_NAME};
use rcgen::{CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, KeyUsagePurpose, SanType};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

const NODE_PREFIX: &str = "berth:node/";
const SERVER_PREFIX: &str = "berth:server/";
/// Repeats the expiry in Unix seconds, because `webpki` does not expose `notAfter`.
const EXPIRY_PREFIX: &str = "berth:until/";
const CLAIMS_PREFIX: &str = "berth:claims/";
/// The lifetime of a certificate. It is renewed when a third of it remains.
const VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(3600);

/// The subject of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// The cluster member with this ID.
    Server(u64),
    /// The agent of the node with this name.
    Node(String),
}

/// A certificate to be issued.
#[derive(Debug, Clone, Copy)]
pub struct CertificateRequest<'a> {
    pub identity: &'a Identity,
    /// A 65-byte uncompressed P-256 point.
    pub public_key: &'a [u8],
    /// See [`Certificate::claims`].
    pub claims: &'a [u8],
    pub issued: SystemTime,
}

impl CertificateRequest<'_> {
    pub(crate) fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        let expires = Certificate::expiry_if_issued(self.issued);
        let subject = match self.identity {
            Identity::Server(member) => format!("{SERVER_PREFIX}{member}"),
            Identity::Node(name) => format!("{NODE_PREFIX}{name}"),
        };

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.not_before = (self.issued - BACKDATE).into();
        params.not_after = expires.into();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        let expiry = format!("{EXPIRY_PREFIX}{}", unix_seconds(expires));
        let claims = format!("{CLAIMS_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.claims));
        params.subject_alt_names = vec![
            SanType::URI(subject.try_into()?),
            SanType::URI(expiry.try_into()?),
            SanType::URI(claims.try_into()?),
        ];

        if let Identity::Server(_) = self.identity {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            params.subject_alt_names.push(SanType::DnsName(SERVER_NAME.try_into()?));
        }

        Ok(params)
    }
}

/// The contents of a certificate whose signature has been verified. It may be expired or revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    pub identity: Identity,
    pub issuer: Fingerprint,
    pub expires: SystemTime,
    /// What the issuer recorded about the subject. This crate does not interpret it.
    pub claims: Vec<u8>,
}

impl Certificate {
    /// Reads a certificate in DER. Returns `None` unless the CA with the certificate `authority` issued it.
    pub(crate) fn verify(der: &[u8], authority: &[u8]) -> Option<Certificate> {
        let der = CertificateDer::from(der);
        let authority = CertificateDer::from(authority);
        let parsed = EndEntityCert::try_from(&der).ok()?;
        let value = |prefix: &str| parsed.valid_uri_names().find_map(|name| name.strip_prefix(prefix));
        let expires = Duration::from_secs(value(EXPIRY_PREFIX)?.parse().ok()?);

        // Verify as of the certificate's own last second. The caller checks the time, so that it can explain a
        // rejection to the peer, which a failed handshake cannot.
        let time = UnixTime::since_unix_epoch(expires);
        let anchors = [webpki::anchor_from_trusted_cert(&authority).ok()?];
        let algorithms = [webpki::ring::ECDSA_P256_SHA256];
        let usage = KeyUsage::client_auth();
        parsed.verify_for_usage(&algorithms, &anchors, &[], time, usage, None, None).ok()?;

        let identity = match value(NODE_PREFIX) {
            Some(name) => Identity::Node(name.to_owned()),
            None => Identity::Server(value(SERVER_PREFIX)?.parse().ok()?),
        };
        Some(Certificate {
            identity,
            issuer: Fingerprint::of(&authority),
            expires: SystemTime::UNIX_EPOCH.checked_add(expires)?,
            claims: URL_SAFE_NO_PAD.decode(value(CLAIMS_PREFIX)?).ok()?,
        })
    }

    /// Returns the expiry of a certificate that is issued at this time.
    pub fn expiry_if_issued(issued: SystemTime) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(unix_seconds(issued)) + VALIDITY
    }

    /// Returns the expiry in seconds since the Unix epoch.
    pub fn expiry_seconds(&self) -> u64 {
        unix_seconds(self.expires)
    }

    pub(crate) fn not_before(&self) -> SystemTime {
        self.expires - VALIDITY - BACKDATE
    }

    pub fn is_expired(&self, now: SystemTime) -> bool {
        self.expires <= now
    }

    /// Returns whether the certificate was issued by a clock that was ahead of `now`.
    pub fn is_not_yet_valid(&self, now: SystemTime) -> bool {
        self.remaining(now) > VALIDITY + BACKDATE
    }

    /// Returns whether less than a third of the certificate's lifetime remains.
    pub(crate) fn expires_soon(&self, now: SystemTime) -> bool {
        self.remaining(now) < VALIDITY / 3
    }

    fn remaining(&self, now: SystemTime) -> Duration {
        self.expires.duration_since(now).unwrap_or_default()
    }
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}
