//! The servers' secret: a self-signed CA certificate and its key, generated in advance (`docs/design/security.md`).
//!
//! Servers that share no cluster yet prove it to each other in a TLS handshake. It also cross-signs the cluster's CA, so
//! that a token can pin the cluster before that CA exists.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use berth_api::tls::{Dialer, Fingerprint, SERVER_NAME, Stream, provider};
use rcgen::string::PrintableString;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256,
    PKCS_RSA_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey,
};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, Signer, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, CommonState, ServerConfig, SignatureScheme};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use x509_cert::der::{Decode as _, Tag, Tagged as _};
use x509_cert::name::Name;

use crate::ca::{PublicKey, ca_params};
use crate::keyring::{Keyring, pem};
use crate::keys::{Error, invalid_key};
use crate::trust::KeyPossession;

const UNSUPPORTED_SUBJECT: &str = "the certificate's subject is not supported; use only a common name";

/// The secret that all servers of a cluster are given.
pub struct ServersSecret {
    certified_key: Arc<CertifiedKey>,
    issuer: Issuer<'static, IssuerKey>,
}

impl fmt::Debug for ServersSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServersSecret({})", self.fingerprint())
    }
}

impl ServersSecret {
    /// Generates a secret, in PEM.
    ///
    /// # Errors
    /// Fails if the random number generator does.
    pub fn generate() -> Result<String, Error> {
        let mut params = ca_params(0);
        params.distinguished_name.push(DnType::CommonName, "Berth servers");

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid_key)?;
        let certificate = params.self_signed(&key).map_err(invalid_key)?;
        Ok(pem("CERTIFICATE", certificate.der()) + &pem("PRIVATE KEY", &key.serialize_der()))
    }

    /// Loads a secret, using blocking I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be read, and as [`ServersSecret::parse`] does.
    pub fn read(path: &Path) -> Result<ServersSecret, Error> {
        let failed = |source| Error::File { path: path.to_owned(), source };
        let text = berth_text::read_pem(path).map_err(failed)?;
        ServersSecret::parse(text.as_bytes()).map_err(|error| failed(io::Error::other(error)))
    }

    /// Parses a certificate and its key in PEM, in either order.
    ///
    /// # Errors
    /// Fails if either is missing, if they do not match, or if the key is neither P-256 nor RSA.
    pub fn parse(text: &[u8]) -> Result<ServersSecret, Error> {
        let certificate = CertificateDer::from_pem_slice(text)
            .map_err(|error| invalid_key(format!("cannot read the certificate: {error}")))?;
        let key = PrivateKeyDer::from_pem_slice(text)
            .map_err(|error| invalid_key(format!("cannot read the private key: {error}")))?;
        let parsed = x509_cert::Certificate::from_der(&certificate).map_err(invalid_key)?;
        let parsed = parsed.tbs_certificate();

        let key = ring::sign::any_supported_type(&key).map_err(invalid_key)?;
        let schemes = [SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::RSA_PKCS1_SHA256];
        let signer =
            key.choose_scheme(&schemes).ok_or_else(|| invalid_key("the key must be P-256 or RSA"))?;
        let certified_key = CertifiedKey::new(vec![certificate], key);
        certified_key.keys_match().map_err(invalid_key)?;

        let mut params = CertificateParams::default();
        params.distinguished_name =
            distinguished_name(parsed.subject()).ok_or_else(|| invalid_key(UNSUPPORTED_SUBJECT))?;
        let public_key = parsed.subject_public_key_info().subject_public_key.raw_bytes().to_vec();
        let issuer = Issuer::new(params, IssuerKey { signer, public_key });
        Ok(ServersSecret { certified_key: Arc::new(certified_key), issuer })
    }

    /// Returns the fingerprint that tokens pin.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.certificate())
    }

    /// Performs the client's side of a handshake in which both ends prove this secret.
    ///
    /// # Errors
    /// Fails if the other end does not have the secret.
    pub async fn connect(&self, stream: Stream) -> io::Result<Stream> {
        let stream = self.connect_to_anyone(stream).await?;
        self.check_peer(stream.get_ref().1)?;
        Ok(Box::new(stream))
    }

    /// Performs the client's side of a handshake that authenticates neither end, and so only keeps out eavesdroppers
    /// (RFC 7435).
    ///
    /// # Errors
    /// Fails if the handshake does.
    pub async fn connect_without_secret(stream: Stream) -> io::Result<Stream> {
        Ok(Box::new(ServersSecret::ephemeral()?.connect_to_anyone(stream).await?))
    }

    /// Performs the server's side of [`ServersSecret::connect_without_secret`].
    ///
    /// # Errors
    /// Fails if the handshake does.
    pub async fn accept_without_secret(stream: Stream) -> io::Result<Stream> {
        Ok(Box::new(ServersSecret::ephemeral()?.accept_anyone(stream).await?))
    }

    fn ephemeral() -> io::Result<ServersSecret> {
        ServersSecret::generate()
            .and_then(|pem| ServersSecret::parse(pem.as_bytes()))
            .map_err(io::Error::other)
    }

    async fn connect_to_anyone(&self, stream: Stream) -> io::Result<client::TlsStream<Stream>> {
        // TLS 1.2 signs bytes that the peer chooses without a context, which a key that signs certificates must not.
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(KeyPossession(provider())))
            .with_client_cert_resolver(self.resolver());

        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }

    /// Performs the server's side of [`ServersSecret::connect`].
    ///
    /// # Errors
    /// Fails if the other end does not have the secret.
    pub async fn accept(&self, stream: Stream) -> io::Result<Stream> {
        let stream = self.accept_anyone(stream).await?;
        self.check_peer(stream.get_ref().1)?;
        Ok(Box::new(stream))
    }

    async fn accept_anyone(&self, stream: Stream) -> io::Result<server::TlsStream<Stream>> {
        let config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(Arc::new(KeyPossession(provider())))
            .with_cert_resolver(self.resolver());

        TlsAcceptor::from(Arc::new(config)).accept(stream).await
    }

    /// Returns a dialer that accepts only the servers of the cluster that `keyring` belongs to. Returns `None` if someone
    /// who has only this secret could have forged the keyring from the certificates that those servers present.
    pub fn dialer_for_cluster(&self, keyring: &Keyring) -> Option<Dialer> {
        let authority = keyring.signer()?;
        if !authority.has_matching_key() || authority.fingerprint() == self.fingerprint() {
            return None;
        }
        Dialer::pinned(authority.fingerprint()).ok()
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certified_key.cert[0]
    }

    /// Certifies the key of the cluster's CA that has this generation and certificate.
    pub(crate) fn cross_sign(
        &self,
        generation: usize,
        authority: &[u8],
    ) -> Result<CertificateDer<'static>, Error> {
        let authority = x509_cert::Certificate::from_der(authority).map_err(invalid_key)?;
        let public_key =
            PublicKey(authority.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes());

        let signed = ca_params(generation).signed_by(&public_key, &self.issuer).map_err(invalid_key)?;
        Ok(signed.der().clone())
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.certified_key)))
    }

    /// Requires this very certificate, whose key the handshake has proved. A chain that leads to it is not enough,
    /// because every node has one.
    fn check_peer(&self, connection: &CommonState) -> io::Result<()> {
        if connection.peer_certificates().and_then(<[_]>::first) == Some(self.certificate()) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "the peer did not prove the servers' secret"))
    }
}

/// Converts a subject, or returns `None` if its encoding would change. Verifiers compare names byte for byte.
fn distinguished_name(subject: &Name) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for part in subject.iter_rdn() {
        let [attribute] = Vec::from_iter(part.iter())[..] else { return None };
        let text = std::str::from_utf8(attribute.value.value()).ok()?;
        let value = match attribute.value.tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(PrintableString::try_from(text).ok()?),
            _ => return None,
        };

        let oid: Vec<u64> = attribute.oid.arcs().map(u64::from).collect();
        name.push(DnType::from_oid(&oid), value);
    }

    // An attribute that occurs twice has replaced its first value.
    (name.iter().count() == subject.len()).then_some(name)
}

/// Signs certificates with a key of `rustls`, which unlike `rcgen` also reads the PKCS #1 keys that Helm generates.
struct IssuerKey {
    signer: Box<dyn Signer>,
    public_key: Vec<u8>,
}

impl PublicKeyData for IssuerKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        if self.signer.scheme() == SignatureScheme::RSA_PKCS1_SHA256 {
            &PKCS_RSA_SHA256
        } else {
            &PKCS_ECDSA_P256_SHA256
        }
    }
}

impl SigningKey for IssuerKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;
    use crate::tests::connect;
    use crate::{AcceptPolicy, Credentials, ServerNames};

    fn secret() -> Arc<ServersSecret> {
        Arc::new(ServersSecret::parse(ServersSecret::generate().unwrap().as_bytes()).unwrap())
    }

    /// Returns whether the client and the server have accepted each other.
    async fn handshake(client: &ServersSecret, server: &ServersSecret) -> (bool, bool) {
        let (near, far) = duplex(1 << 16);
        let (connected, accepted) =
            tokio::join!(client.connect(Box::new(near)), server.accept(Box::new(far)));
        (connected.is_ok(), accepted.is_ok())
    }

    #[tokio::test]
    async fn both_ends_must_have_the_secret() {
        let (real, other) = (secret(), secret());
        assert_eq!(handshake(&real, &real).await, (true, true));
        assert_eq!(handshake(&real, &other).await, (false, false));

        // The certificate is public, so presenting it without its key must not help.
        let key = Arc::clone(&other.certified_key.key);
        let certified_key = Arc::new(CertifiedKey::new(vec![real.certificate().clone()], key));
        let impostor = ServersSecret { certified_key, ..Arc::into_inner(other).unwrap() };
        assert!(!handshake(&impostor, &real).await.1);
        assert!(!handshake(&real, &impostor).await.0);
    }

    #[tokio::test]
    async fn pin_of_the_secret_verifies_a_server_after_any_number_of_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let secret = secret();
        let server = Credentials::bootstrap(dir.path(), 1).unwrap().cross_signed_by(Arc::clone(&secret));
        let server = Arc::new(server.unwrap());
        let verifies = async |pin| {
            let policy = AcceptPolicy::Everyone(ServerNames::default());
            connect(&server, policy, &Dialer::pinned(pin).unwrap()).await.is_ok()
        };

        for rotations in 0..7 {
            assert!(verifies(secret.fingerprint()).await, "after {rotations} rotations");
            assert!(verifies(server.fingerprint()).await, "after {rotations} rotations");
            let next = server.keyring().stage_authority().unwrap().activate_authority().retire_authorities();
            server.update_keyring(next).unwrap();
        }
        assert!(!verifies(Fingerprint(0)).await);
    }

    #[test]
    fn keyring_that_is_made_of_presented_certificates_identifies_no_cluster() {
        let text = ServersSecret::generate().unwrap();
        let secret = ServersSecret::parse(text.as_bytes()).unwrap();
        let secret_key = PrivateKeyDer::from_pem_slice(text.as_bytes()).unwrap();

        let dir = tempfile::tempdir().unwrap();
        let real = Credentials::bootstrap(dir.path(), 1).unwrap().keyring();
        assert!(secret.dialer_for_cluster(&real).is_some());

        for certificate in [real.signer().unwrap().certificate(), secret.certificate()] {
            let forged = real.with_first_authority(certificate, secret_key.secret_der());
            assert!(forged.signer().is_some() && secret.dialer_for_cluster(&forged).is_none());
        }
    }

    #[test]
    fn rejects_an_incomplete_or_mismatched_file() {
        let (one, other) = (ServersSecret::generate().unwrap(), ServersSecret::generate().unwrap());
        let key_start = |text: &str| text.find("-----BEGIN PRIVATE").unwrap();
        let (certificate, key) = one.split_at(key_start(&one));

        assert!(ServersSecret::parse([key, certificate].concat().as_bytes()).is_ok());
        for invalid in [certificate, key, &[certificate, &other[key_start(&other)..]].concat()] {
            assert!(ServersSecret::parse(invalid.as_bytes()).is_err());
        }
    }
}
