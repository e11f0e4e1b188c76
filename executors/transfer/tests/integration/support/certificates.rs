//! A private CA, and the certificates that it issues.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

pub(crate) struct PrivateCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate and its private key, as PEM.
pub(crate) struct Issued {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// The PEM files that a server needs.
pub(crate) struct ServerFiles {
    pub(crate) ca: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl PrivateCa {
    pub(crate) fn new() -> Result<PrivateCa> {
        let mut params = CertificateParams::default();
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(PrivateCa { issuer: CertifiedIssuer::self_signed(params, KeyPair::generate()?)? })
    }

    /// Returns the line of a connection that trusts this CA.
    pub(crate) fn setting(&self) -> String {
        format!("ca={}\n", BASE64.encode(pem("CERTIFICATE", self.issuer.der())))
    }

    /// Issues a certificate for an IP address, a host or a user.
    pub(crate) fn issue(&self, name: &str) -> Result<Issued> {
        let mut params = CertificateParams::new([name.to_owned()])?;
        // Python verifies strictly, as in RFC 5280.
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        params.distinguished_name.push(DnType::CommonName, name);
        let certificate = pem("CERTIFICATE", params.signed_by(&key, &self.issuer)?.der());
        Ok(Issued { certificate, key: pem("PRIVATE KEY", key.serialized_der()) })
    }

    /// Writes the files for a server at 127.0.0.1 to `dir`.
    pub(crate) fn write_server_files(&self, dir: &Path) -> Result<ServerFiles> {
        let [ca, certificate, key] = ["ca.pem", "server.pem", "server.key"].map(|name| dir.join(name));
        let issued = self.issue("127.0.0.1")?;
        fs::write(&ca, pem("CERTIFICATE", self.issuer.der()))?;
        fs::write(&certificate, issued.certificate)?;
        fs::write(&key, issued.key)?;
        Ok(ServerFiles { ca, certificate, key })
    }
}

impl Issued {
    /// Returns the line of a connection that presents this certificate. The key follows the secret.
    pub(crate) fn setting(&self) -> String {
        format!("client_cert={}\n", BASE64.encode(&self.certificate))
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    // 48 bytes give the 64 Base64 characters of a PEM line.
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}
