//! Handshakes with the stock verifier of rustls, which knows only a CA file and the name that it dials.

use std::fs;
use std::sync::Arc;

use berth_api::tls::provider;
use berth_listener::{Limiter, Limits};
use futures_util::StreamExt;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, date_time_ymd};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::keyring::pem;
use crate::tests::{connect, rotate_authority};
use crate::{
    AcceptPolicy, CertificateAuthority, CertificateFiles, Credentials, Dialer, PublicCertificate,
    ServerNames, incoming,
};

/// An address of this host that a certificate has only if the connection arrived on it.
const LOCAL_ADDRESS: &str = "127.0.0.2";

struct Server {
    dir: TempDir,
    keys: Arc<Credentials>,
    names: ServerNames,
}

impl Server {
    fn new() -> Server {
        let dir = tempfile::tempdir().unwrap();
        let keys = Arc::new(Credentials::bootstrap(&dir.path().join("keys"), 1).unwrap());
        Server { dir, keys, names: ServerNames::default() }
    }

    fn ca(&self) -> String {
        self.keys.keyring().ca_pem()
    }

    fn files(&self) -> CertificateFiles {
        CertificateFiles { chain: self.dir.path().join("chain.pem"), key: self.dir.path().join("key.pem") }
    }

    /// Writes an operator's certificate, and returns the new CA that issued it.
    fn write_certificate(&self, names: &[&str], expiry_year: i32) -> String {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.not_after = date_time_ymd(expiry_year, 1, 1);

        let ca = CertificateAuthority::create(0).unwrap();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = ca.issue(params, key.public_key_raw()).unwrap();

        fs::write(self.files().chain, pem("CERTIFICATE", &certificate)).unwrap();
        fs::write(self.files().key, pem("PRIVATE KEY", &key.serialize_der())).unwrap();
        pem("CERTIFICATE", ca.certificate())
    }

    /// Returns the server's certificate, or `None` if a client that trusts `ca` rejects it for `name`.
    async fn dial(&self, name: &'static str, ca: &str) -> Option<CertificateDer<'static>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector = TlsConnector::from(Arc::new(config));

        let listener = TcpListener::bind((LOCAL_ADDRESS, 0)).await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let policy = AcceptPolicy::Everyone(self.names.clone());
        let limiter = Limiter::new("test", Limits::default());
        let connections = incoming(listener, Some(Arc::clone(&self.keys)), policy, limiter);

        let stream = tokio::select! {
            stream = Box::pin(connector.connect(ServerName::try_from(name).unwrap(), stream)) => stream.ok()?,
            _ = Box::pin(connections.collect::<Vec<_>>()) => unreachable!("a listener never ends"),
        };
        Some(stream.get_ref().1.peer_certificates().unwrap()[0].clone())
    }
}

#[tokio::test]
async fn stock_client_verifies_any_name_and_the_servers_addresses() {
    let mut server = Server::new();
    server.names.advertised_host = Some("203.0.113.7".to_owned());
    let other_cluster = Server::new();

    for name in
        ["localhost", "Berth.example.org", "berth_1", LOCAL_ADDRESS, "127.0.0.1", "::1", "203.0.113.7"]
    {
        let certificate = server.dial(name, &server.ca()).await.expect(name);
        assert_eq!(server.keys.keyring().verify(&certificate), None, "{name} must not be an identity");
        assert!(server.dial(name, &other_cluster.ca()).await.is_none(), "{name}");
    }
    assert!(server.dial("203.0.113.8", &server.ca()).await.is_none());
}

/// A handshake carries cross-certificates for the last four rotations of the CA, so the fifth cuts off a
/// client that trusts only the first CA.
#[tokio::test]
async fn ca_file_survives_four_rotations() {
    let server = Server::new();
    let first = server.ca();

    for rotations in 1..=5 {
        rotate_authority(&server.keys);
        assert!(server.dial("localhost", &server.ca()).await.is_some(), "{rotations}");
        assert_eq!(server.dial("localhost", &first).await.is_some(), rotations <= 4, "{rotations}");
    }
}

#[tokio::test]
async fn operators_certificate_serves_only_its_names_and_never_pinned_clients() {
    let mut server = Server::new();
    let public_ca = server.write_certificate(&["berth.example.org", "*.berth.internal"], 2100);
    server.names.public = Some(PublicCertificate::read(&server.files()).unwrap());

    for name in ["berth.example.org", "api.berth.internal"] {
        assert!(server.dial(name, &public_ca).await.is_some(), "{name}");
    }
    for name in ["other.example.org", "a.b.berth.internal", LOCAL_ADDRESS] {
        assert!(server.dial(name, &server.ca()).await.is_some(), "{name}");
    }

    let pinned = Dialer::pinned(server.keys.fingerprint()).unwrap();
    connect(&server.keys, AcceptPolicy::Everyone(server.names.clone()), &pinned).await.unwrap();
}

#[tokio::test]
async fn reload_replaces_the_certificate_only_with_a_valid_one() {
    let mut server = Server::new();
    let first_ca = server.write_certificate(&["localhost"], 2100);
    let certificate = PublicCertificate::read(&server.files()).unwrap();
    server.names.public = Some(certificate.clone());

    // A renewal has replaced the key, but not yet the chain.
    let unrelated_key = KeyPair::generate().unwrap().serialize_der();
    fs::write(server.files().key, pem("PRIVATE KEY", &unrelated_key)).unwrap();
    assert!(certificate.reload().is_err());
    assert!(server.dial("localhost", &first_ca).await.is_some());

    // 2100-01-01 in Unix seconds: the first certificate is still in use.
    assert_eq!(certificate.expiry_seconds(), 4_102_444_800);

    // The renewal completes, and the expiry moves to 2101-01-01.
    let second_ca = server.write_certificate(&["localhost"], 2101);
    certificate.reload().unwrap();
    assert!(server.dial("localhost", &second_ca).await.is_some());
    assert_eq!(certificate.expiry_seconds(), 4_133_980_800);
}

#[test]
fn wildcard_is_a_dns_name_but_an_address_is_not() {
    let server = Server::new();
    for (name, is_dns_name) in [("example.org", true), ("*.example.org", true), ("192.0.2.1", false)] {
        server.write_certificate(&[name], 2100);
        assert_eq!(PublicCertificate::read(&server.files()).unwrap().has_dns_name(), is_dns_name, "{name}");
    }
}
