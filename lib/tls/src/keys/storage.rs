//! This host's private key and certificate on disk. Files are replaced atomically and are readable only by their owner.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

use super::{Error, unusable};

/// A secret key of this machine whose certificate is not there yet.
pub struct OwnKey(pub(super) KeyPair);

impl fmt::Debug for OwnKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnKey")
    }
}

impl OwnKey {
    /// # Errors
    /// There are no random numbers.
    pub fn create() -> Result<OwnKey, Error> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(OwnKey).map_err(unusable)
    }

    /// For the authority, which signs it.
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }
}

/// The bytes of the file `own`.
pub(super) fn pair(key: &[u8], certificate: &[u8]) -> Vec<u8> {
    let length = u32::try_from(key.len()).expect("a key has some hundred bytes");
    [&length.to_be_bytes()[..], key, certificate].concat()
}

pub(super) fn parts(own: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = own.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
}

pub(super) fn certified(
    authority: &CertificateDer<'static>,
    certificate: Vec<u8>,
    key: Vec<u8>,
) -> Result<CertifiedKey, Error> {
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key));
    let key = ring::sign::any_supported_type(&key).map_err(unusable)?;
    // Clients that know only the fingerprint need the certificate of the authority, too.
    let certified = CertifiedKey::new(vec![certificate.into(), authority.clone()], key);
    certified.keys_match().map_err(unusable)?;
    Ok(certified)
}

/// Writes such a file, or replaces one. Its directory must be there.
///
/// # Errors
/// The file system does not take it. What was there before is still there.
pub fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Two processes of one user can write the same file at the same time.
    let new = path.with_extension(format!("{}.new", std::process::id()));
    let written = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        fs::File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    };
    written().inspect_err(|_| {
        let _ = fs::remove_file(&new);
    })
}
