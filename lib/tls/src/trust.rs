//! TLS configuration: the crypto provider, and how each end verifies its peer.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme,
};

use crate::ca::Fingerprint;
use crate::keys::{Credentials, LiveKeys};

/// The ALPN protocol ID of HTTP/2.
const HTTP_2: &[u8] = b"h2";

/// Builds a client configuration that pins the CA with this fingerprint, with an optional client certificate.
pub(crate) fn client(trusted: Fingerprint, own: Option<&Credentials>) -> Result<ClientConfig, Error> {
    let provider = provider();
    let trusted = match own.filter(|keys| keys.keyring().includes(trusted)) {
        Some(keys) => Trusted::Keyring(keys.live()),
        None => Trusted::Pinned(trusted),
    };
    let verifier = ServerVerifier { trusted, provider: Arc::clone(&provider) };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match own {
        Some(keys) => config.with_client_cert_resolver(Arc::new(CertResolver(keys.live()))),
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    Ok(config)
}

/// Builds the configuration with which a node calls another. The caller must verify that node's certificate.
pub(crate) fn node_client(keys: &Credentials) -> Result<ClientConfig, Error> {
    let provider = provider();
    let nodes = Arc::new(KeyPossession(Arc::clone(&provider)));
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(nodes)
        .with_client_cert_resolver(Arc::new(CertResolver(keys.live()))))
}

/// Builds a server configuration. The caller must verify a client's certificate; see [`KeyPossession`].
pub(crate) fn server(keys: &Credentials) -> Result<ServerConfig, Error> {
    let provider = provider();
    let clients = Arc::new(KeyPossession(Arc::clone(&provider)));
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(CertResolver(keys.live())));
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    Ok(config)
}

/// Resolves this host's current certificate, which can be renewed at runtime.
#[derive(Debug)]
struct CertResolver(LiveKeys);

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The CAs that may have issued a server's certificate.
#[derive(Debug)]
enum Trusted {
    /// A CA that is known only by its fingerprint. The server includes its certificate in the chain.
    Pinned(Fingerprint),
    Keyring(LiveKeys),
}

impl Trusted {
    fn roots(&self, chain: &[CertificateDer<'_>]) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        match self {
            Trusted::Pinned(pinned) => roots
                .add_parsable_certificates(chain.iter().find(|ca| Fingerprint::of(ca) == *pinned).cloned()),
            Trusted::Keyring(keys) => roots
                .add_parsable_certificates(keys.keyring().trusted_certificates().map(CertificateDer::from)),
        };
        roots
    }
}

#[derive(Debug)]
struct ServerVerifier {
    trusted: Trusted,
    provider: Arc<CryptoProvider>,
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

/// Checks only that a client has the private key of the certificate that it presents. The listener verifies
/// the certificate after the handshake and treats the client as anonymous if that fails. An agent with an
/// unusable certificate thus gets a response that explains the remedy, and can still use a join token.
#[derive(Debug)]
struct KeyPossession(Arc<CryptoProvider>);

impl ClientCertVerifier for KeyPossession {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// For [`node_client`]. A node's certificate has no DNS name and no `serverAuth` usage, which WebPKI would require.
impl ServerCertVerifier for KeyPossession {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "the other TLS providers add a newer key exchange but take minutes to build"
    )]
    let provider = ring::default_provider();
    Arc::new(provider)
}
