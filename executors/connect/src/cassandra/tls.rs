//! The TLS settings of a connection, for a driver that knows each node only by its IP address.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_connector::{Connection, Error};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::server::Result;

/// Returns `None` for plaintext. `nodes` are the endpoint's `HOST[:PORT]` pairs.
pub(super) fn config(connection: &Connection, nodes: &[&str]) -> Result<Option<Arc<ClientConfig>>> {
    let roots = match connection.settings.get("tls").map(String::as_str) {
        Some("disable") => return Ok(None),
        Some("require") => None,
        _ => {
            let mut roots = RootCertStore::empty();
            let system = || rustls_native_certs::load_native_certs().certs;
            roots.add_parsable_certificates(certificates(connection, "ca")?.unwrap_or_else(system));
            Some(roots)
        }
    };

    let hosts = nodes.iter().filter_map(|node| ServerName::try_from(node.split(':').next()?.to_owned()).ok());
    let provider = CryptoProvider::get_default().ok_or_else(|| malformed("tls"))?;
    let verifier =
        Verifier { roots, hosts: hosts.collect(), algorithms: provider.signature_verification_algorithms };
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(provider)).with_safe_default_protocol_versions();
    let builder =
        builder.map_err(Error::invalid)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));

    let config = match certificates(connection, "client_cert")? {
        Some(chain) => {
            let key = PrivateKeyDer::from_pem_slice(connection.client_key.as_bytes())
                .map_err(|_| malformed("client_cert"))?;
            builder.with_client_auth_cert(chain, key).map_err(|_| malformed("client_cert"))?
        }
        None => builder.with_no_client_auth(),
    };
    Ok(Some(Arc::new(config)))
}

/// Decodes a setting that holds a PEM file in base64.
fn certificates(connection: &Connection, setting: &str) -> Result<Option<Vec<CertificateDer<'static>>>> {
    let Some(encoded) = connection.settings.get(setting) else { return Ok(None) };
    let pem = BASE64.decode(encoded).map_err(|_| malformed(setting))?;

    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match parsed {
        Ok(all) if !all.is_empty() => Ok(Some(all)),
        _ => Err(malformed(setting)),
    }
}

fn malformed(setting: &str) -> Error {
    Error::invalid(format!(
        "cannot use the connection's `{setting}`; set it again with `berth connection set`"
    ))
}

/// Accepts a certificate for the node's IP address, or for any host of the endpoint.
#[derive(Debug)]
struct Verifier {
    /// `None` accepts any certificate whose key the node holds.
    roots: Option<RootCertStore>,
    hosts: Vec<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        address: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            let certificate = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;

            if !self.hosts.iter().any(|host| verify_server_name(&certificate, host).is_ok()) {
                verify_server_name(&certificate, address)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
