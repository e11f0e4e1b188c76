//! The TLS credentials of a server or agent, stored in a directory that only its user can read.
//!
//! | file | contents | present on |
//! |---|---|---|
//! | `credentials` | this host's private key and certificate, and the [`Keyring`] | all hosts |
//! | `mixed` | nothing | servers whose peers may not have certificates yet |
//! | `exposed` | an [`Exposure`] | servers whose keys anyone could fetch, until those are replaced |
//! | `epoch` | the signed epoch of the last restore | servers of a restored cluster |
//! | `replaced` | a later signed epoch | fenced servers, which must never start again |

mod epoch;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;
use std::{fmt, fs, io};

use berth_api::tls::Fingerprint;
use prost::Message;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::ring;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::certificate::{Certificate, CertificateRequest, Identity};
use crate::keyring::{Exposure, Keyring};
use crate::servers_secret::ServersSecret;
use crate::signed_epoch::SignedEpoch;

const CREDENTIALS: &str = "credentials";
const MIXED: &str = "mixed";
const EXPOSED: &str = "exposed";

/// An error loading or storing credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("invalid TLS credentials: {0}")]
    Key(String),
    #[error("only servers have the cluster's private keys")]
    NotAServer,
    #[error(
        "the new certificate is expired or about to expire; check the clocks of this host and the leader"
    )]
    ExpiresSoon,
}

/// A newly generated private key that has no certificate yet.
pub struct HostKey(KeyPair);

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HostKey")
    }
}

impl HostKey {
    /// Generates a new P-256 key.
    ///
    /// # Errors
    /// Fails if the random number generator does.
    pub fn create() -> Result<HostKey, Error> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(HostKey).map_err(invalid_key)
    }

    /// Returns the public key for the CA to sign.
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key_raw()
    }
}

/// What a server or agent receives for its [`HostKey`].
#[derive(Debug, Clone)]
pub struct CredentialBundle {
    /// The host's certificate, in DER.
    pub certificate: Vec<u8>,
    pub keyring: Keyring,
    /// The cluster epoch, signed by the CA. Set only for the servers of a cluster that was restored from a
    /// backup.
    pub signed_epoch: Option<SignedEpoch>,
}

impl CredentialBundle {
    /// Issues a certificate to a server from its own copy of the CA.
    fn for_server(member: u64, key: &HostKey, keyring: Keyring) -> Result<CredentialBundle, Error> {
        let request = CertificateRequest {
            identity: &Identity::Server(member),
            public_key: key.public_key(),
            claims: &[],
            issued: SystemTime::now(),
        };
        let certificate = keyring.signer().ok_or(Error::NotAServer)?.sign(&request).map_err(invalid_key)?;
        Ok(CredentialBundle { certificate, keyring, signed_epoch: None })
    }
}

/// The contents of [`CREDENTIALS`]. They share one file so that they are replaced atomically.
#[derive(Message)]
struct CredentialsFile {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    certificate: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    keyring: Vec<u8>,
}

impl CredentialsFile {
    fn new(key: &HostKey, bundle: &CredentialBundle) -> CredentialsFile {
        let certificate = bundle.certificate.clone();
        let keyring = bundle.keyring.encode();
        CredentialsFile { key: key.0.serialize_der(), certificate, keyring }
    }

    /// Checks that the key, the certificate and the keyring belong together.
    fn parse(&self) -> Result<Current, Error> {
        let keyring = Keyring::decode(&self.keyring)?;
        let certificate = keyring
            .verify(&self.certificate)
            .ok_or_else(|| invalid_key("the certificate has an unknown issuer"))?;

        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(self.key.clone()));
        let key = ring::sign::any_supported_type(&key).map_err(invalid_key)?;
        let chain = [self.certificate.clone().into()].into_iter().chain(keyring.chain()).collect();
        let certified_key = CertifiedKey::new(chain, key);
        certified_key.keys_match().map_err(invalid_key)?;
        let key_pair = KeyPair::try_from(&self.key[..]).map_err(invalid_key)?;

        Ok(Current {
            public_key: key_pair.public_key_raw().to_vec(),
            trusted: keyring.trusted().collect(),
            keyring: Arc::new(keyring),
            certified_key: Arc::new(certified_key),
            certificate,
        })
    }
}

/// The part of the credentials that renewals and rotations replace.
#[derive(Debug)]
struct Current {
    keyring: Arc<Keyring>,
    /// A cache of [`Keyring::trusted`], which is consulted for every read and write on a connection.
    trusted: Vec<Fingerprint>,
    certified_key: Arc<CertifiedKey>,
    /// The public half of `certified_key`, as an uncompressed P-256 point.
    public_key: Vec<u8>,
    certificate: Certificate,
}

impl Current {
    /// Adds the certificates that lead from the servers' secret to the cluster's CAs.
    fn extend_chain(&mut self, secret: &ServersSecret) -> Result<(), Error> {
        let (generation, authority) = self.keyring.oldest_in_chain();
        let cross_certificate = secret.cross_sign(generation, authority)?;

        // OpenSSL takes the first certificate with the issuer's name, so this one precedes the CA's own.
        let mut chain = self.certified_key.cert.clone();
        chain.insert(1, cross_certificate);
        chain.push(secret.certificate().clone());
        self.certified_key = Arc::new(CertifiedKey::new(chain, Arc::clone(&self.certified_key.key)));
        Ok(())
    }
}

/// Follows a host's credentials through renewals and rotations. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LiveKeys(watch::Receiver<Current>);

impl LiveKeys {
    pub fn keyring(&self) -> Arc<Keyring> {
        Arc::clone(&self.0.borrow().keyring)
    }

    /// Waits until the credentials have changed since this handle was created or last waited.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // The credentials were dropped, so they never change again.
            std::future::pending().await
        }
    }

    pub(crate) fn trusts(&self, authority: Fingerprint) -> bool {
        self.0.borrow().trusted.contains(&authority)
    }

    pub(crate) fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.borrow().certified_key)
    }

    /// Issues another certificate for this server's key, with the validity and the chain of its own.
    pub(crate) fn certify(&self, mut params: CertificateParams) -> Result<CertifiedKey, Error> {
        // One borrow keeps the key and the CA consistent during a rotation.
        let current = self.0.borrow();
        let signer = current.keyring.signer().ok_or(Error::NotAServer)?;

        params.not_before = current.certificate.not_before().into();
        params.not_after = current.certificate.expires.into();
        let certificate = signer.issue(params, &current.public_key).map_err(invalid_key)?;

        let mut chain = current.keyring.chain();
        chain.insert(0, certificate.into());
        Ok(CertifiedKey::new(chain, Arc::clone(&current.certified_key.key)))
    }
}

/// A complete set of credentials, loaded from disk.
pub struct Credentials {
    dir: PathBuf,
    current: watch::Sender<Current>,
    /// Serializes replacements of `current`, without blocking its readers during the disk write.
    replacing: Mutex<()>,
    signed_epoch: Option<SignedEpoch>,
    /// A newer cluster epoch that this server has observed, if any. Observing one fences the server, which
    /// must then stop permanently.
    fenced_by: watch::Sender<Option<u64>>,
    /// See [`Credentials::cross_signed_by`].
    secret: Option<Arc<ServersSecret>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Credentials {
    /// Generates the keys of a new cluster and the credentials of its first server, `member`.
    ///
    /// # Errors
    /// Fails if a file cannot be written or the directory already contains credentials.
    pub fn bootstrap(dir: &Path, member: u64) -> Result<Credentials, Error> {
        Credentials::generate(dir, member, false)
    }

    /// Like [`Credentials::bootstrap`], but starts in mixed mode, for a cluster that has been running without TLS.
    ///
    /// # Errors
    /// See [`Credentials::bootstrap`].
    pub fn bootstrap_mixed(dir: &Path, member: u64) -> Result<Credentials, Error> {
        Credentials::generate(dir, member, true)
    }

    fn generate(dir: &Path, member: u64, mixed: bool) -> Result<Credentials, Error> {
        // Replacing the encryption key would make the existing secrets permanently unreadable.
        let path = dir.join(CREDENTIALS);
        if path.try_exists().map_err(|source| Error::File { path: path.clone(), source })? {
            return Err(Error::File { path, source: io::ErrorKind::AlreadyExists.into() });
        }

        let key = HostKey::create()?;
        let bundle = CredentialBundle::for_server(member, &key, Keyring::create()?)?;
        Credentials::store(dir, &key, &bundle, mixed)
    }

    /// Stores the credentials received from the cluster, with mixed mode off.
    ///
    /// # Errors
    /// Fails if a file cannot be written or a key is invalid.
    pub fn install(dir: &Path, key: &HostKey, bundle: &CredentialBundle) -> Result<Credentials, Error> {
        Credentials::store(dir, key, bundle, false)
    }

    /// Stores the cluster's keys on the new server `member`, which issues its own certificate with them.
    ///
    /// # Errors
    /// Fails if a file cannot be written or the keyring has no private keys.
    pub fn install_keyring(
        dir: &Path,
        member: u64,
        keyring: Keyring,
        signed_epoch: Option<SignedEpoch>,
    ) -> Result<Credentials, Error> {
        let key = HostKey::create()?;
        let bundle =
            CredentialBundle { signed_epoch, ..CredentialBundle::for_server(member, &key, keyring)? };
        Credentials::install(dir, &key, &bundle)
    }

    /// Like [`Credentials::install`], but starts in mixed mode, for a cluster that has been running without TLS.
    ///
    /// # Errors
    /// See [`Credentials::install`].
    pub fn install_mixed(dir: &Path, key: &HostKey, bundle: &CredentialBundle) -> Result<Credentials, Error> {
        Credentials::store(dir, key, bundle, true)
    }

    fn store(
        dir: &Path,
        key: &HostKey,
        bundle: &CredentialBundle,
        mixed: bool,
    ) -> Result<Credentials, Error> {
        let file = CredentialsFile::new(key, bundle);
        let current = file.parse()?;

        berth_durable::create_private_dir(dir)
            .map_err(|source| Error::File { path: dir.to_owned(), source })?;
        if let Some(signed_epoch) = &bundle.signed_epoch {
            write(&dir.join(epoch::EPOCH), signed_epoch.to_string().as_bytes())?;
        }

        // An interrupted call can leave a marker without credentials. Removing it when `mixed` is false keeps it
        // from admitting plaintext peers to a cluster that requires TLS.
        set_mixed_marker(dir, mixed)?;

        // Write this file last, because its presence marks the credentials as complete.
        write(&dir.join(CREDENTIALS), &file.encode_to_vec())?;
        Credentials::load(dir, current)
    }

    /// Loads the credentials, or returns `None` if there are none.
    ///
    /// # Errors
    /// Fails if a file cannot be read or a key is invalid.
    pub fn open(dir: &Path) -> Result<Option<Credentials>, Error> {
        let path = dir.join(CREDENTIALS);
        let Some(bytes) = read(&path)? else { return Ok(None) };

        let parsed = CredentialsFile::decode(&bytes[..]).map_err(invalid_key).and_then(|file| file.parse());
        let current = parsed.map_err(|error| Error::File { path, source: io::Error::other(error) })?;
        Credentials::load(dir, current).map(Some)
    }

    fn load(dir: &Path, current: Current) -> Result<Credentials, Error> {
        let fenced_by = epoch::read_signed_epoch(&dir.join(epoch::REPLACED))?;
        Ok(Credentials {
            dir: dir.to_owned(),
            current: watch::Sender::new(current),
            replacing: Mutex::default(),
            signed_epoch: epoch::read_signed_epoch(&dir.join(epoch::EPOCH))?,
            fenced_by: watch::Sender::new(fenced_by.map(|fenced_by| fenced_by.epoch)),
            secret: None,
        })
    }

    /// Makes this server acceptable to clients that pin the servers' secret, also after renewals and rotations.
    ///
    /// # Errors
    /// Fails if the secret cannot sign.
    pub fn cross_signed_by(self, secret: Arc<ServersSecret>) -> Result<Credentials, Error> {
        let mut result = Ok(());
        self.current.send_modify(|current| result = current.extend_chain(&secret));
        result?;
        Ok(Credentials { secret: Some(secret), ..self })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn keyring(&self) -> Arc<Keyring> {
        Arc::clone(&self.current.borrow().keyring)
    }

    pub fn live(&self) -> LiveKeys {
        LiveKeys(self.current.subscribe())
    }

    /// Returns the fingerprint of the active CA.
    pub fn fingerprint(&self) -> Fingerprint {
        self.keyring().fingerprint()
    }

    /// Returns this host's certificate.
    pub fn certificate(&self) -> Certificate {
        self.current.borrow().certificate.clone()
    }

    /// Returns this host's certificate in DER.
    pub fn certificate_der(&self) -> Vec<u8> {
        self.current.borrow().certified_key.cert.first().map(|der| der.to_vec()).unwrap_or_default()
    }

    /// Returns whether the cluster is in mixed mode, in which other servers may not have certificates yet.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn is_mixed(&self) -> Result<bool, Error> {
        let path = self.dir.join(MIXED);
        berth_durable::exists(&path).map_err(|source| Error::File { path, source })
    }

    /// Turns mixed mode on or off. In mixed mode, other servers may not have certificates yet.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written or removed.
    pub fn set_mixed(&self, mixed: bool) -> Result<(), Error> {
        set_mixed_marker(&self.dir, mixed)
    }

    /// Returns the keys that must be replaced once authentication is required, if any.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn exposure(&self) -> Result<Option<Exposure>, Error> {
        let bytes = read(&self.dir.join(EXPOSED))?;
        bytes.map(|bytes| Exposure::decode(&bytes[..]).map_err(invalid_key)).transpose()
    }

    /// Stores the result of [`Credentials::exposure`].
    ///
    /// # Errors
    /// Fails if the file cannot be written or removed.
    pub fn set_exposure(&self, exposure: Option<Exposure>) -> Result<(), Error> {
        let path = self.dir.join(EXPOSED);
        match exposure {
            Some(exposure) => write(&path, &exposure.encode_to_vec()),
            None => berth_durable::remove_file(&path).map_err(|source| Error::File { path, source }),
        }
    }

    /// Replaces a node's key and certificate. Existing connections are not affected.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if the new certificate is about to expire. A leader whose clock
    /// is far behind issues such certificates, and accepting one would lock the node out.
    pub fn renew_node(&self, key: &HostKey, bundle: &CredentialBundle) -> Result<(), Error> {
        let _replacing = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        let certificate = bundle.keyring.verify(&bundle.certificate);
        if certificate.is_some_and(|certificate| certificate.expires_soon(SystemTime::now())) {
            return Err(Error::ExpiresSoon);
        }

        self.replace(&CredentialsFile::new(key, bundle))
    }

    /// Reissues a server's certificate if [`Keyring::is_due_for_renewal`]. Returns whether it was.
    ///
    /// # Errors
    /// Fails if the file cannot be written or this is not a server.
    pub fn renew_server(&self) -> Result<bool, Error> {
        let _replacing = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        let keyring = self.keyring();
        let is_due = keyring.is_due_for_renewal(&self.certificate(), SystemTime::now());
        if is_due {
            self.reissue(Keyring::clone(&keyring))?;
        }
        Ok(is_due)
    }

    /// Replaces a server's keyring, unless it already has this version or a later one. The server's
    /// certificate is reissued by the keyring's active CA.
    ///
    /// # Errors
    /// Fails if the file cannot be written or the keyring has no private keys.
    pub fn update_keyring(&self, keyring: Keyring) -> Result<(), Error> {
        let _replacing = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        if keyring.version() > self.keyring().version() { self.reissue(keyring) } else { Ok(()) }
    }

    fn reissue(&self, keyring: Keyring) -> Result<(), Error> {
        let Identity::Server(member) = self.certificate().identity else { return Err(Error::NotAServer) };
        let key = HostKey::create()?;
        let bundle = CredentialBundle::for_server(member, &key, keyring)?;
        self.replace(&CredentialsFile::new(&key, &bundle))
    }

    fn replace(&self, file: &CredentialsFile) -> Result<(), Error> {
        let mut current = file.parse()?;
        if let Some(secret) = &self.secret {
            current.extend_chain(secret)?;
        }
        let path = self.dir.join(CREDENTIALS);

        // The temporary files of interrupted writes can hold keys that this write retires.
        berth_durable::remove_temporary_files(&path)
            .map_err(|source| Error::File { path: path.clone(), source })?;
        write(&path, &file.encode_to_vec())?;

        self.current.send_replace(current);
        Ok(())
    }
}

pub(crate) fn invalid_key(error: impl fmt::Display) -> Error {
    Error::Key(error.to_string())
}

fn set_mixed_marker(dir: &Path, mixed: bool) -> Result<(), Error> {
    let path = dir.join(MIXED);
    if mixed {
        write(&path, &[])
    } else {
        berth_durable::remove_file(&path).map_err(|source| Error::File { path, source })
    }
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::File { path: path.to_owned(), source }),
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    berth_durable::write_private_file(path, bytes)
        .map_err(|source| Error::File { path: path.to_owned(), source })
}
