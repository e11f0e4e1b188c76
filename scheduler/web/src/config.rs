//! Listener configuration.

use std::net::SocketAddr;

use berth_daemon::listen;
use berth_tls::{CertificateFiles, PublicCertificate};

use crate::auth::origins::Origin;

#[derive(Debug, Clone)]
pub struct Config {
    pub listen: SocketAddr,
    /// The external URL, if browsers reach the listener through a host name or proxy instead of the `listen`
    /// address.
    pub url: Option<String>,
    /// The TLS certificate. Without one, the listener serves plain HTTP.
    pub certificate: Option<CertificateFiles>,
    /// Allows plain HTTP on a non-loopback address.
    pub insecure: bool,
}

/// An error opening a listener.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "invalid web UI URL `{0}`: expected a URL without a path, such as https://berth.example.org:7080"
    )]
    Url(String),
    #[error(
        "cannot serve the web UI on {0} without TLS: tokens would cross the network in plain text; \
         set --ui-certificate and --ui-key, or listen on 127.0.0.1 and use `berth ui`"
    )]
    TlsRequired(SocketAddr),
    #[error("cannot derive the web UI's URL from the wildcard address {0}; set --ui-url")]
    UrlRequired(SocketAddr),
    #[error(transparent)]
    Certificate(#[from] berth_tls::Error),
    #[error(transparent)]
    Listen(#[from] listen::Error),
}

impl Config {
    /// Validates the configuration without opening the port.
    ///
    /// # Errors
    /// Returns an error for the first invalid setting.
    pub fn validate(&self) -> Result<(), Error> {
        let allow_remote = self.insecure || self.read_certificate()?.is_some();
        listen::check("the web UI", self.listen, allow_remote)
            .map_err(|_| Error::TlsRequired(self.listen))?;
        if self.origin()?.is_none() && self.listen.ip().is_unspecified() {
            return Err(Error::UrlRequired(self.listen));
        }
        Ok(())
    }

    pub(crate) fn origin(&self) -> Result<Option<Origin>, Error> {
        self.url.as_ref().map(|url| Origin::parse(url).ok_or_else(|| Error::Url(url.clone()))).transpose()
    }

    pub(crate) fn read_certificate(&self) -> Result<Option<PublicCertificate>, berth_tls::Error> {
        self.certificate.as_ref().map(PublicCertificate::read).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_address_requires_certificate_and_url() {
        let open =
            Config { listen: "0.0.0.0:7080".parse().unwrap(), url: None, certificate: None, insecure: false };
        assert!(matches!(open.validate(), Err(Error::TlsRequired(_))));
        assert!(matches!(Config { insecure: true, ..open }.validate(), Err(Error::UrlRequired(_))));
    }
}
