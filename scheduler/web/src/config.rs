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
    /// Allows the same, because a proxy terminates TLS for `url`, or a container's port is published on its host.
    pub behind_proxy: bool,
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
         set --ui-certificate and --ui-key, or --ui-behind-proxy if a proxy terminates TLS"
    )]
    TlsRequired(SocketAddr),
    #[error(
        "--ui-behind-proxy requires a --ui-url that starts with https://, or with http://localhost for a port \
         that is published on one host"
    )]
    ProxyUrlRequired,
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
        self.read_certificate()?;
        listen::check("the web UI", self.listen, self.may_be_public())
            .map_err(|_| Error::TlsRequired(self.listen))?;
        if self.behind_proxy && !self.origin()?.is_some_and(|origin| origin.is_trustworthy()) {
            return Err(Error::ProxyUrlRequired);
        }
        if self.origin()?.is_none() && self.listen.ip().is_unspecified() {
            return Err(Error::UrlRequired(self.listen));
        }
        Ok(())
    }

    pub(crate) fn may_be_public(&self) -> bool {
        self.certificate.is_some() || self.behind_proxy || self.insecure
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

    fn open() -> Config {
        let listen = "0.0.0.0:7080".parse().unwrap();
        Config { listen, url: None, certificate: None, insecure: false, behind_proxy: false }
    }

    #[test]
    fn public_address_requires_certificate_and_url() {
        assert!(matches!(open().validate(), Err(Error::TlsRequired(_))));
        assert!(matches!(Config { insecure: true, ..open() }.validate(), Err(Error::UrlRequired(_))));

        let url = Some("https://berth.example".to_owned());
        assert!(matches!(Config { url, ..open() }.validate(), Err(Error::TlsRequired(_))));
    }

    #[test]
    fn browsers_never_reach_a_proxy_in_plain_text() {
        let validate = |url: Option<&str>| {
            Config { url: url.map(str::to_owned), behind_proxy: true, ..open() }.validate()
        };
        for url in ["https://berth.example", "http://localhost:7080", "http://127.0.0.1", "http://[::1]:7080"]
        {
            validate(Some(url)).unwrap();
        }
        for url in [None, Some("http://berth.example"), Some("http://localhost.example:7080")] {
            assert!(matches!(validate(url), Err(Error::ProxyUrlRequired)), "{url:?}");
        }
    }
}
