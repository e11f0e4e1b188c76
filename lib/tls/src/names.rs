//! Chooses the certificate of the client port by Server Name Indication (RFC 6066, section 3; `docs/design/security.md`).
//!
//! | requested name | certificate |
//! |---|---|
//! | [`SERVER_NAME`] | the host's own |
//! | one for which the operator's certificate is valid | the operator's |
//! | any other, or none | one that the cluster's CA signs for this handshake |

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use berth_api::tls::SERVER_NAME;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::keyring::random_bytes;
use crate::keys::{Error, LiveKeys, invalid_key};
use crate::public::PublicCertificate;

const SERIAL_NUMBER_BYTES: usize = 16;

/// The advertised host and the operator's certificate for the client port.
#[derive(Debug, Clone, Default)]
pub struct ServerNames {
    /// The DNS name or IP address that clients are told to use, without a port or brackets.
    pub advertised_host: Option<String>,
    /// The operator's certificate.
    pub public: Option<PublicCertificate>,
}

/// Resolves the certificate for one connection.
#[derive(Debug)]
pub(crate) struct NameResolver {
    pub(crate) keys: LiveKeys,
    pub(crate) names: ServerNames,
    pub(crate) local_address: IpAddr,
}

impl ResolvesServerCert for NameResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let chosen = self.choose(hello.server_name()).unwrap_or_else(|error| {
            // Unauthenticated clients can start handshakes, so a higher level would let them flood the log.
            tracing::debug!(%error, "cannot certify the requested name; presenting the host's certificate");
            self.keys.certified_key()
        });
        Some(chosen)
    }
}

impl NameResolver {
    fn choose(&self, requested: Option<&str>) -> Result<Arc<CertifiedKey>, Error> {
        let Some(requested) = requested else { return self.issue(self.own_addresses()) };

        // Some clients send the final dot of an absolute name, which a certificate must not have.
        let name = requested.trim_end_matches('.');
        if name.eq_ignore_ascii_case(SERVER_NAME) {
            return Ok(self.keys.certified_key());
        }

        match self.names.public.as_ref().and_then(|public| public.for_name(name)) {
            Some(public) => Ok(public),
            None => self.issue(vec![name.to_owned()]),
        }
    }

    /// Returns what a client that sent no name may have dialed. SNI cannot carry an IP address.
    fn own_addresses(&self) -> Vec<String> {
        let mut addresses = BTreeSet::from([
            self.local_address.to_canonical().to_string(),
            // Clients reach tunnels and the published ports of containers on their own loopback interface.
            Ipv4Addr::LOCALHOST.to_string(),
            Ipv6Addr::LOCALHOST.to_string(),
            SERVER_NAME.to_owned(),
        ]);
        addresses.extend(self.names.advertised_host.clone());
        addresses.into_iter().collect()
    }

    /// Issues a certificate for DNS names and IP addresses. It has no `berth:` URI, so it is never an identity.
    fn issue(&self, names: Vec<String>) -> Result<Arc<CertifiedKey>, Error> {
        let mut params = CertificateParams::new(names).map_err(invalid_key)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "Berth server");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Serial numbers must be unique (RFC 5280, section 4.1.2.2), but the default depends only on the key.
        params.serial_number = Some(random_bytes(SERIAL_NUMBER_BYTES)?.into());

        self.keys.certify(params).map(Arc::new)
    }
}

#[cfg(test)]
mod tests;
