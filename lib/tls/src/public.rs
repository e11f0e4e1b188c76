//! A certificate that browsers trust. An operator brings it; the cluster's authority has no part in it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::connect::{GREETING_MAX, Stream};
use crate::keys::Error;
use crate::trust::provider;

/// A certificate with its chain and key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PublicCertificate(Arc<ServerConfig>);

impl PublicCertificate {
    /// Reads two PEM files. This blocks.
    ///
    /// # Errors
    /// A file cannot be read, or the key is not that of the certificate.
    pub fn read(chain: &Path, key: &Path) -> Result<PublicCertificate, Error> {
        let unreadable = |path: &Path, error: pem::Error| Error::File {
            path: path.to_owned(),
            source: io::Error::other(error),
        };
        let certificates = CertificateDer::pem_file_iter(chain).and_then(Iterator::collect);
        let certificates = certificates.map_err(|error| unreadable(chain, error))?;
        let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| unreadable(key, error))?;
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(certificates, secret))
            .map_err(|error| Error::Key(format!("{} with {}: {error}", key.display(), chain.display())))?;
        Ok(PublicCertificate(Arc::new(config)))
    }

    /// Encrypts a connection that has come in.
    ///
    /// # Errors
    /// The other end speaks no TLS, or takes too long.
    pub async fn accept(self, stream: TcpStream) -> io::Result<Stream> {
        Ok(Box::new(timeout(GREETING_MAX, TlsAcceptor::from(self.0).accept(stream)).await??))
    }
}
