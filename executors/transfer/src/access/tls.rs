//! A connection's TLS settings, in the forms that the HTTP, PostgreSQL and MySQL clients take.

use std::error::Error as StdError;
use std::io::{self, Write};
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::Store;
use berth_transfer_spec::connection::TlsMode;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tempfile::NamedTempFile;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig, TlsProvider};

use crate::error::{Error, Kind};
use crate::spec::Connection;

type Certificates = Vec<CertificateDer<'static>>;

static SYSTEM_ROOTS: LazyLock<Certificates> = LazyLock::new(|| {
    let mut roots = berth_egress::host_roots();
    roots.retain(is_usable_root);
    roots
});

#[expect(
    deprecated,
    reason = "the other crypto providers offer a newer key exchange, but take minutes to build"
)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Reads the host's certificate authorities now, rather than at the first request.
pub(super) fn load_system_roots() {
    LazyLock::force(&SYSTEM_ROOTS);
}

/// Validated TLS settings. The default verifies servers against the system's root certificates.
#[derive(Debug, Clone)]
pub(crate) struct Tls {
    pub(crate) mode: TlsMode,
    /// The certificates to trust instead of the system's.
    roots: Option<Certificates>,
    client: Option<ClientIdentity>,
}

#[derive(Clone)]
struct ClientIdentity {
    chain: Certificates,
    key_pem: String,
}

impl std::fmt::Debug for ClientIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientIdentity")
    }
}

impl Default for Tls {
    fn default() -> Tls {
        Tls { mode: TlsMode::Verify, roots: None, client: None }
    }
}

impl Tls {
    /// Reads the settings `tls`, `ca` and `client_cert`.
    ///
    /// # Errors
    /// Returns an error if a certificate is malformed, or the client certificate lacks its key.
    pub(crate) fn new(store: Store, connection: &Connection) -> Result<Tls, Error> {
        let mode = TlsMode::of(store, connection.settings()).map_err(Error::invalid)?;
        let client = certificates(connection, "client_cert")?
            .map(|chain| ClientIdentity { chain, key_pem: connection.client_key().to_owned() });
        let tls = Tls { mode, roots: certificates(connection, "ca")?, client };

        if tls.client.is_some() {
            // The HTTP client would panic on a key that does not fit.
            tls.rustls_config()?;
        }
        Ok(tls)
    }

    /// Returns settings that trust only the certificates in `pem`, or `None` if it is not a PEM file of them.
    pub(crate) fn trusting(pem: &str) -> Option<Tls> {
        Some(Tls { roots: Some(parse_certificates(pem.as_bytes())?), ..Tls::default() })
    }

    /// Returns the settings for a token service. It is always verified, and may have a public certificate even
    /// if the store has a private one.
    pub(super) fn for_token_service(connection: &Connection) -> Result<Tls, Error> {
        let roots = certificates(connection, "ca")?.map(|private| [&private[..], &SYSTEM_ROOTS].concat());
        Ok(Tls { roots, ..Tls::default() })
    }

    fn roots(&self) -> &[CertificateDer<'static>] {
        match &self.roots {
            Some(roots) => roots,
            None if self.mode == TlsMode::Verify => &SYSTEM_ROOTS,
            None => &[],
        }
    }

    pub(crate) fn http_config(&self) -> TlsConfig {
        let convert = |all: &[CertificateDer<'_>]| -> Vec<_> {
            all.iter().map(|one| Certificate::from_der(one).to_owned()).collect()
        };
        let client = self.client.as_ref().and_then(|client| {
            let key = PrivateKey::from_pem(client.key_pem.as_bytes()).ok()?;
            Some(ClientCert::new_with_certs(&convert(&client.chain), key))
        });

        TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .unversioned_rustls_crypto_provider(PROVIDER.clone())
            .root_certs(RootCerts::Specific(Arc::new(convert(self.roots()))))
            .disable_verification(self.mode == TlsMode::Require)
            .client_cert(client)
            .build()
    }

    pub(crate) fn rustls_config(&self) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::invalid(format!("cannot configure TLS: {error}")))?;
        let builder = if self.mode == TlsMode::Verify {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.roots().iter().cloned());
            builder.with_root_certificates(roots)
        } else {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate))
        };
        let Some(client) = &self.client else { return Ok(builder.with_no_client_auth()) };

        let unusable_key = || {
            Error::invalid(
                "cannot use the connection's `client_cert`: its private key is missing, encrypted or belongs \
                 to another certificate; set both again with `berth connection set`",
            )
        };
        let key = PrivateKeyDer::from_pem_slice(client.key_pem.as_bytes()).map_err(|_| unusable_key())?;
        builder.with_client_auth_cert(client.chain.clone(), key).map_err(|_| unusable_key())
    }

    /// Returns the options for the MySQL driver. It reads certificates only from files, so the returned files
    /// must exist until it has connected.
    pub(crate) fn mysql_options(&self) -> io::Result<(mysql::SslOpts, Vec<NamedTempFile>)> {
        let roots = private_file(&to_pem(self.roots()))?;
        let mut options = mysql::SslOpts::default()
            .with_root_cert_path(Some(roots.path().to_owned()))
            .with_danger_accept_invalid_certs(self.mode != TlsMode::Verify);

        let mut files = vec![roots];
        if let Some(client) = &self.client {
            let chain = private_file(&to_pem(&client.chain))?;
            let key = private_file(&client.key_pem)?;
            let identity = mysql::ClientIdentity::new(chain.path().to_owned(), key.path().to_owned());
            options = options.with_client_identity(Some(identity));
            files.extend([chain, key]);
        }
        Ok((options, files))
    }
}

/// Decodes a setting that holds a PEM file in base64.
fn certificates(connection: &Connection, setting: &str) -> Result<Option<Certificates>, Error> {
    let Some(encoded) = connection.get(setting) else { return Ok(None) };

    let malformed = || {
        Error::invalid(format!(
            "cannot use the connection's `{setting}`: it is not a PEM file with certificates; set it again \
             with `berth connection set`"
        ))
    };
    let pem = BASE64.decode(encoded).map_err(|_| malformed())?;
    let parsed = parse_certificates(&pem).ok_or_else(malformed)?;
    Ok(Some(parsed))
}

fn parse_certificates(pem: &[u8]) -> Option<Certificates> {
    let all: Certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
    (!all.is_empty() && all.iter().all(is_usable_root)).then_some(all)
}

fn is_usable_root(certificate: &CertificateDer<'_>) -> bool {
    RootCertStore::empty().add(certificate.clone()).is_ok()
}

fn to_pem(certificates: &[CertificateDer<'_>]) -> String {
    let block =
        |one| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64.encode(one));
    certificates.iter().map(block).collect()
}

fn private_file(text: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Like [`handshake_error`], for the HTTP client, whose errors do not expose their source. It also explains the
/// failures of a proxy that no retry can fix.
pub(crate) fn http_error(server: &str, error: &ureq::Error) -> Option<Error> {
    if let Some(denied) = super::guard::Denied::of(error) {
        return Some(Error::new(Kind::AccessDenied, denied));
    }
    if let Some(cause) = berth_egress::Error::of(error)
        && cause.is_permanent()
    {
        return Some(Error::new(Kind::AccessDenied, format!("cannot reach {server}: {cause}")));
    }

    match error {
        ureq::Error::Rustls(error) => handshake_error(server, error),
        ureq::Error::Io(error) => handshake_error(server, error),
        _ => None,
    }
}

/// Explains an error if it was caused by a certificate, which no retry can fix.
pub(crate) fn handshake_error(server: &str, error: &(dyn StdError + 'static)) -> Option<Error> {
    use rustls::AlertDescription::{BadCertificate, CertificateExpired, CertificateRequired, UnknownCA};

    let cause = std::iter::successors(Some(error), |error| (*error).source()).find_map(|error| {
        // An I/O error skips the error that it wraps when asked for its source.
        let wrapped = || error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref();
        error.downcast_ref::<rustls::Error>().or_else(wrapped)
    })?;

    let remedy = match cause {
        rustls::Error::InvalidCertificate(_) => {
            "the endpoint must use a host name in the certificate, and a private CA must be set with `berth \
             connection set --ca FILE`"
        }
        rustls::Error::AlertReceived(
            BadCertificate | CertificateExpired | CertificateRequired | UnknownCA,
        ) => "set a client certificate that the server trusts with `berth connection set --client-cert FILE`",
        _ => return None,
    };
    Some(Error::new(Kind::AccessDenied, format!("cannot establish TLS with {server}: {cause}; {remedy}")))
}

/// Returns the error for a database that offers no TLS although the connection requires it.
pub(crate) fn not_offered(server: &str) -> Error {
    let message = format!(
        "cannot establish TLS with {server}: the server does not offer it; enable TLS there, or allow \
         plaintext with `berth connection set --tls disable`"
    );
    Error::new(Kind::AccessDenied, message)
}

/// Accepts any certificate whose key the server holds, for [`TlsMode::Require`] and [`TlsMode::Prefer`].
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
