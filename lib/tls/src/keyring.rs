//! The keys that all servers share: every CA and every encryption key for secrets that the cluster has had.
//!
//! A key is rotated in steps, and every server must have installed one step before any installs the next:
//!
//! ```text
//!   staged (trusted) ──> active (also signs or encrypts) ──> superseded (trusted) ──> retired (CAs only)
//! ```
//!
//! That order ensures that no server meets a certificate or a secret whose key it does not have yet. A
//! `Keyring` is immutable: each step returns the next version, which the caller distributes. Keys are listed
//! oldest first, so those before the active index are superseded or retired, and those after it are staged.
//!
//! Clients pin the fingerprint of a CA. So that they can connect after a rotation, each CA signs the key of
//! its successor, and servers send those *cross-certificates* in the handshake.

use std::fmt;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_api::tls::{Fingerprint, provider};
use prost::Message;
use rustls::pki_types::CertificateDer;

use crate::ca::CertificateAuthority;
use crate::certificate::Certificate;
use crate::keys::{Error, invalid_key};

/// The number of CA rotations for which a client can keep an old fingerprint. Each adds two certificates to
/// every handshake.
const CROSS_CERTIFICATES_MAX: usize = 4;

/// The number of bytes that fill a PEM line of 64 characters.
const PEM_LINE_BYTES: usize = 48;

/// An encryption key for secrets.
pub type SecretsKey = [u8; 32];

/// One version of the cluster's keys. Agents get a copy without private keys.
#[derive(Clone, PartialEq)]
pub struct Keyring(Contents);

#[derive(Clone, PartialEq, Message)]
struct Contents {
    /// Incremented by each step of a rotation.
    #[prost(uint64, tag = "1")]
    version: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "2")]
    authorities: Vec<Authority>,
    #[prost(uint32, tag = "3")]
    active_authority: u32,
    /// Oldest first. Superseded keys are kept, because backups need them.
    #[prost(bytes = "vec", repeated, tag = "4")]
    secrets_keys: Vec<Vec<u8>>,
    #[prost(uint32, tag = "5")]
    active_secrets_key: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Authority {
    #[prost(bytes = "vec", tag = "1")]
    certificate: Vec<u8>,
    /// PKCS #8. Empty once the CA is retired, and on agents.
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    /// This CA's key, certified by the previous CA. Empty for the first.
    #[prost(bytes = "vec", tag = "3")]
    cross_certificate: Vec<u8>,
    #[prost(bool, tag = "4")]
    retired: bool,
}

impl Authority {
    fn new(authority: &CertificateAuthority, cross_certificate: Vec<u8>) -> Authority {
        let certificate = authority.certificate().to_vec();
        let key = authority.private_key();
        Authority { certificate, key, cross_certificate, retired: false }
    }
}

/// The keys that strangers could fetch while the cluster required no authentication: the oldest of each kind.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Exposure {
    #[prost(uint64, tag = "1")]
    authorities: u64,
    #[prost(uint64, tag = "2")]
    secrets_keys: u64,
}

impl Exposure {
    /// Returns the exposure of all keys in a keyring, including staged ones.
    pub fn of(keyring: &Keyring) -> Exposure {
        let Contents { authorities, secrets_keys, .. } = &keyring.0;
        Exposure { authorities: authorities.len() as u64, secrets_keys: secrets_keys.len() as u64 }
    }

    pub fn has_active_authority(self, keyring: &Keyring) -> bool {
        u64::from(keyring.0.active_authority) < self.authorities
    }

    pub fn has_trusted_authority(self, keyring: &Keyring) -> bool {
        (0..self.authorities).zip(&keyring.0.authorities).any(|(_, authority)| !authority.retired)
    }

    pub fn has_active_secrets_key(self, keyring: &Keyring) -> bool {
        u64::from(keyring.0.active_secrets_key) < self.secrets_keys
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("version", &self.0.version).finish_non_exhaustive()
    }
}

impl Keyring {
    /// Generates the keys of a new cluster.
    pub(crate) fn create() -> Result<Keyring, Error> {
        let secrets =
            Contents { secrets_keys: vec![random_bytes(size_of::<SecretsKey>())?], ..Contents::default() };
        Keyring(secrets).with_unrelated_authority()
    }

    /// Replaces all CAs with a new one that none of them vouches for.
    pub(crate) fn with_unrelated_authority(&self) -> Result<Keyring, Error> {
        let authority = Authority::new(&CertificateAuthority::create(0).map_err(invalid_key)?, Vec::new());
        Ok(self.next_version(|next| (next.authorities, next.active_authority) = (vec![authority], 0)))
    }

    /// Decodes the output of [`Keyring::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are not a complete keyring.
    pub fn decode(bytes: &[u8]) -> Result<Keyring, Error> {
        let contents = Contents::decode(bytes).map_err(invalid_key)?;

        // An agent's keyring has no keys for secrets and an active index of 0, which `max(1)` allows.
        let is_complete = (contents.active_authority as usize) < contents.authorities.len()
            && (contents.active_secrets_key as usize) < contents.secrets_keys.len().max(1)
            && contents.secrets_keys.iter().all(|key| key.len() == size_of::<SecretsKey>());
        if is_complete { Ok(Keyring(contents)) } else { Err(invalid_key("the keyring is incomplete")) }
    }

    /// Encodes the keyring, including its private keys.
    pub fn encode(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }

    /// Returns the keyring for an agent: it has no private keys and trusts only the active CA.
    #[must_use]
    pub fn public(&self) -> Keyring {
        let mut public = self.retire_authorities().0;
        public.authorities.iter_mut().for_each(|authority| authority.key.clear());
        Keyring(Contents { version: 0, secrets_keys: Vec::new(), active_secrets_key: 0, ..public })
    }

    pub fn version(&self) -> u64 {
        self.0.version
    }

    /// Returns the fingerprint of the active CA.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.0.authorities[self.active()].certificate)
    }

    /// Returns the certificate of the active CA in PEM (RFC 7468).
    pub fn ca_pem(&self) -> String {
        pem("CERTIFICATE", &self.0.authorities[self.active()].certificate)
    }

    /// Returns the CAs whose certificates are accepted, oldest first.
    pub fn trusted(&self) -> impl Iterator<Item = Fingerprint> {
        self.trusted_certificates().map(Fingerprint::of)
    }

    /// Returns whether this is or ever was one of the cluster's CAs.
    pub fn includes(&self, authority: Fingerprint) -> bool {
        self.0.authorities.iter().any(|known| Fingerprint::of(&known.certificate) == authority)
    }

    /// Returns the active CA, or `None` on an agent.
    pub fn signer(&self) -> Option<CertificateAuthority> {
        let Authority { certificate, key, .. } = &self.0.authorities[self.active()];
        CertificateAuthority::read(self.active(), certificate.clone().into(), key).ok()
    }

    /// Reads a certificate in DER. Returns `None` unless a trusted CA issued it. Does not check the time.
    pub fn verify(&self, der: &[u8]) -> Option<Certificate> {
        self.trusted_certificates().find_map(|authority| Certificate::verify(der, authority))
    }

    /// Returns whether a certificate is close to its expiry, not yet valid, or from a superseded CA.
    pub fn is_due_for_renewal(&self, certificate: &Certificate, now: SystemTime) -> bool {
        certificate.expires_soon(now)
            || certificate.is_not_yet_valid(now)
            || certificate.issuer != self.fingerprint()
    }

    /// Returns the key that encrypts new secrets, or `None` on an agent.
    pub fn secrets_key(&self) -> Option<&SecretsKey> {
        self.0.secrets_keys.get(self.0.active_secrets_key as usize)?.first_chunk()
    }

    /// Returns the number of the key that encrypts new secrets. The first key has the number 1.
    pub fn secrets_key_number(&self) -> u64 {
        u64::from(self.0.active_secrets_key) + 1
    }

    /// Returns all keys that may have encrypted a secret, newest first.
    pub fn secrets_keys(&self) -> impl Iterator<Item = &SecretsKey> {
        self.0.secrets_keys.iter().rev().filter_map(|key| key.first_chunk())
    }

    /// Adds a CA, unless an interrupted rotation has already staged one.
    ///
    /// # Errors
    /// Fails on an agent, or if the random number generator does.
    pub fn stage_authority(&self) -> Result<Keyring, Error> {
        let generation = self.active() + 1;
        let signer = self.signer().ok_or(Error::NotAServer)?;
        let next = CertificateAuthority::create(generation).map_err(invalid_key)?;
        let staged = Authority::new(&next, signer.cross_sign(&next).map_err(invalid_key)?);
        Ok(self.next_version(|next| {
            if next.authorities.len() == generation {
                next.authorities.push(staged);
            }
        }))
    }

    /// Makes the staged CA issue all new certificates.
    #[must_use]
    pub fn activate_authority(&self) -> Keyring {
        let is_staged = self.active() + 1 < self.0.authorities.len();
        self.next_version(|next| next.active_authority += u32::from(is_staged))
    }

    /// Stops trusting every CA but the active one, and erases their private keys.
    #[must_use]
    pub fn retire_authorities(&self) -> Keyring {
        self.next_version(|next| {
            next.authorities.truncate(self.active() + 1);
            for authority in &mut next.authorities[..self.active()] {
                (authority.key, authority.retired) = (Vec::new(), true);
            }
        })
    }

    /// Adds an encryption key for secrets.
    ///
    /// # Errors
    /// Fails if the random number generator does.
    pub fn stage_secrets_key(&self) -> Result<Keyring, Error> {
        let key = random_bytes(size_of::<SecretsKey>())?;
        Ok(self.next_version(|next| next.secrets_keys.push(key)))
    }

    /// Makes the newest key encrypt all new secrets.
    #[must_use]
    pub fn activate_secrets_key(&self) -> Keyring {
        let newest = u32::try_from(self.0.secrets_keys.len().saturating_sub(1)).unwrap_or(u32::MAX);
        self.next_version(|next| next.active_secrets_key = newest)
    }

    pub(crate) fn trusted_certificates(&self) -> impl Iterator<Item = &[u8]> {
        let trusted = self.0.authorities.iter().filter(|authority| !authority.retired);
        trusted.map(|authority| &authority.certificate[..])
    }

    /// Returns the certificates that a server sends after its own. Clients know only a CA's fingerprint, so
    /// the chain includes the recent CAs and the cross-certificates that lead from each to the active one.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        let (oldest, _) = self.oldest_in_chain();
        let recent = &self.0.authorities[oldest..=self.active()];
        // OpenSSL takes the first certificate with the issuer's name, so the cross-certificates come first.
        let links = recent[1..].iter().rev().map(|authority| &authority.cross_certificate);
        let roots = recent.iter().rev().map(|authority| &authority.certificate);
        links.chain(roots).map(|der| der.clone().into()).collect()
    }

    /// Returns the generation and the certificate of the CA at which [`Keyring::chain`] starts.
    pub(crate) fn oldest_in_chain(&self) -> (usize, &[u8]) {
        let generation = self.active().saturating_sub(CROSS_CERTIFICATES_MAX);
        (generation, &self.0.authorities[generation].certificate)
    }

    #[cfg(test)]
    pub(crate) fn with_first_authority(&self, certificate: &[u8], key: &[u8]) -> Keyring {
        let mut keyring = self.clone();
        keyring.0.authorities[0].certificate = certificate.to_vec();
        keyring.0.authorities[0].key = key.to_vec();
        keyring
    }

    fn active(&self) -> usize {
        self.0.active_authority as usize
    }

    fn next_version(&self, change: impl FnOnce(&mut Contents)) -> Keyring {
        let mut next = Contents { version: self.0.version.saturating_add(1), ..self.0.clone() };
        change(&mut next);
        Keyring(next)
    }
}

pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

pub(crate) fn random_bytes(count: usize) -> Result<Vec<u8>, Error> {
    let mut bytes = vec![0; count];
    provider()
        .secure_random
        .fill(&mut bytes)
        .map_err(|_| invalid_key("the random number generator failed"))?;
    Ok(bytes)
}
