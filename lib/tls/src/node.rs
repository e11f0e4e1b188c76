//! mTLS between two nodes. Both present their node certificates, which never pass as a server's.

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use berth_api::tls::Stream;
use rustls::{ClientConfig, CommonState, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::{Certificate, Identity};
use crate::keys::{Credentials, LiveKeys};
use crate::trust::{self, CertResolver};

/// Performs handshakes with other nodes. Each returns the peer's unexpired node certificate from a trusted CA. The
/// caller sets a timeout, and checks the node's name and whether it is revoked.
#[derive(Debug)]
pub struct NodeTls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    keys: LiveKeys,
}

impl NodeTls {
    /// # Errors
    /// Fails if the credentials are invalid.
    pub fn new(keys: &Credentials) -> io::Result<NodeTls> {
        let client = trust::node_client(keys).map_err(io::Error::other)?;
        let server = trust::server(Arc::new(CertResolver(keys.live()))).map_err(io::Error::other)?;
        Ok(NodeTls { client: Arc::new(client), server: Arc::new(server), keys: keys.live() })
    }

    /// # Errors
    /// Fails if the handshake does, or if the peer has no valid node certificate.
    pub async fn connect(&self, stream: TcpStream) -> io::Result<(Stream, Certificate)> {
        // The name only selects a session to resume.
        let name = stream.peer_addr()?.ip().into();
        let stream = Box::pin(TlsConnector::from(Arc::clone(&self.client)).connect(name, stream)).await?;
        let certificate = self.verify(stream.get_ref().1)?;
        Ok((Box::new(stream), certificate))
    }

    /// # Errors
    /// Fails if the handshake does, or if the peer has no valid node certificate.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Stream, Certificate)> {
        let stream = Box::pin(TlsAcceptor::from(Arc::clone(&self.server)).accept(stream)).await?;
        let certificate = self.verify(stream.get_ref().1)?;
        Ok((Box::new(stream), certificate))
    }

    fn verify(&self, connection: &CommonState) -> io::Result<Certificate> {
        let presented = connection.peer_certificates().and_then(<[_]>::first);
        presented
            .and_then(|der| self.keys.keyring().verify(der))
            .filter(|certificate| matches!(certificate.identity, Identity::Node(_)))
            .filter(|certificate| !certificate.is_expired(SystemTime::now()))
            .ok_or_else(|| io::Error::other("the peer has no valid node certificate of this cluster"))
    }
}
