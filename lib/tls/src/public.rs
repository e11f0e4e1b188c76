//! An operator-supplied certificate that browsers and stock gRPC clients trust. It is independent of the cluster CA.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_api::tls::{Stream, provider};
use berth_listener::UNAUTHENTICATED_LIFETIME;
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use webpki::EndEntityCert;
use x509_cert::der::Decode as _;

use crate::keys::{Error, invalid_key};

const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// PEM files for TLS. They are reloaded every minute, so renewal does not require a restart.
#[derive(Debug, Clone)]
pub struct CertificateFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}

/// A certificate with its chain and key. Clones are cheap, and share the current certificate.
#[derive(Debug, Clone)]
pub struct PublicCertificate {
    files: Arc<CertificateFiles>,
    current: watch::Sender<Loaded>,
}

impl PublicCertificate {
    /// Loads the chain and key, using blocking I/O.
    ///
    /// # Errors
    /// Fails if a file cannot be read or the key does not match the certificate.
    pub fn read(files: &CertificateFiles) -> Result<PublicCertificate, Error> {
        let current = watch::Sender::new(Loaded::read(files)?);
        Ok(PublicCertificate { files: Arc::new(files.clone()), current })
    }

    /// Rereads the files every minute. While they are invalid, the previous certificate stays in use.
    pub async fn keep_current(self) {
        loop {
            sleep(RELOAD_INTERVAL).await;

            let certificate = self.clone();
            if let Ok(Err(error)) = spawn_blocking(move || certificate.reload()).await {
                tracing::warn!(%error, "cannot reload the certificate; using the previous one");
            }
        }
    }

    pub(crate) fn reload(&self) -> Result<(), Error> {
        self.current.send_replace(Loaded::read(&self.files)?);
        Ok(())
    }

    /// Returns the expiry in seconds since the Unix epoch.
    pub fn expiry_seconds(&self) -> u64 {
        self.current.borrow().expiry_seconds
    }

    /// Returns whether a subject alternative name is a DNS name. SNI cannot select a certificate without one.
    pub fn has_dns_name(&self) -> bool {
        let current = self.current.borrow();
        current.end_entity().is_some_and(|certificate| certificate.valid_dns_names().next().is_some())
    }

    /// Returns the certificate if it is valid for this name.
    pub(crate) fn for_name(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let name = ServerName::try_from(name).ok()?;

        let current = self.current.borrow();
        current.end_entity()?.verify_is_valid_for_subject_name(&name).ok()?;
        Some(Arc::clone(&current.certified_key))
    }

    /// Performs the server side of a TLS handshake, presenting this certificate for every name.
    ///
    /// # Errors
    /// Fails if the handshake fails or times out.
    pub async fn accept(self, stream: TcpStream) -> io::Result<Stream> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current.borrow().config));
        Ok(Box::new(timeout(UNAUTHENTICATED_LIFETIME, acceptor.accept(stream)).await??))
    }
}

/// One version of the files.
#[derive(Debug)]
struct Loaded {
    certified_key: Arc<CertifiedKey>,
    config: Arc<ServerConfig>,
    expiry_seconds: u64,
}

impl Loaded {
    fn read(CertificateFiles { chain, key }: &CertificateFiles) -> Result<Loaded, Error> {
        let unreadable = |path: &Path, error: pem::Error| Error::File {
            path: path.to_owned(),
            source: io::Error::other(error),
        };
        let read = |path: &Path| {
            berth_text::read_pem(path).map_err(|source| Error::File { path: path.to_owned(), source })
        };

        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(read(chain)?.as_bytes()).collect();
        let certificates = certificates.map_err(|error| unreadable(chain, error))?;
        let secret =
            PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(|error| unreadable(key, error))?;
        let certified_key = CertifiedKey::from_der(certificates, secret, &provider())
            .map_err(|error| Error::Key(format!("{} with {}: {error}", key.display(), chain.display())))?;

        let der = certified_key.end_entity_cert().map_err(invalid_key)?;
        let parsed = x509_cert::Certificate::from_der(der)
            .map_err(|error| Error::Key(format!("{}: {error}", chain.display())))?;
        let expiry_seconds = parsed.tbs_certificate().validity().not_after.to_unix_duration().as_secs();

        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(invalid_key)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key.clone())));
        Ok(Loaded { certified_key: Arc::new(certified_key), config: Arc::new(config), expiry_seconds })
    }

    fn end_entity(&self) -> Option<EndEntityCert<'_>> {
        EndEntityCert::try_from(self.certified_key.cert.first()?).ok()
    }
}
