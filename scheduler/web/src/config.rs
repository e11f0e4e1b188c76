//! The settings of a listener.

use std::net::SocketAddr;
use std::path::PathBuf;

use berth_daemon::listen;
use berth_tls::PublicCertificate;

use crate::auth::origins::Origin;

#[derive(Debug, Clone)]
pub struct Config {
    pub listen: SocketAddr,
    /// The address in browsers, if it is not that of `listen`: a name of this machine, or that of a proxy.
    pub url: Option<String>,
    /// Without one, nothing is encrypted.
    pub certificate: Option<CertificateFiles>,
    /// Allows an address that other machines reach without a certificate.
    pub insecure: bool,
}

/// Two PEM files. The listener reads them again every minute, so a renewal needs no restart.
#[derive(Debug, Clone)]
pub struct CertificateFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}

/// Why a listener was not opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "`{0}` is not an address for the page; write it like https://berth.example.org:7080, without a path"
    )]
    Url(String),
    #[error(
        "other machines reach {0}, and tokens would cross the network in plain text; give --page-certificate and \
         --page-key, or listen on 127.0.0.1 and use `berth ui`"
    )]
    Plain(SocketAddr),
    #[error("{0} does not say under which name browsers reach the page; give --page-url")]
    NoName(SocketAddr),
    #[error(transparent)]
    Certificate(#[from] berth_tls::Error),
    #[error(transparent)]
    Listen(#[from] listen::Error),
}

impl Config {
    /// Checks everything that can be checked before the port opens.
    ///
    /// # Errors
    /// The first mistake.
    pub fn validate(&self) -> Result<(), Error> {
        let may_be_open = self.insecure || self.read_certificate()?.is_some();
        listen::check("the page", self.listen, may_be_open).map_err(|_| Error::Plain(self.listen))?;
        if self.origin()?.is_none() && self.listen.ip().is_unspecified() {
            return Err(Error::NoName(self.listen));
        }
        Ok(())
    }

    pub(crate) fn origin(&self) -> Result<Option<Origin>, Error> {
        self.url.as_ref().map(|url| Origin::parse(url).ok_or_else(|| Error::Url(url.clone()))).transpose()
    }

    pub(crate) fn read_certificate(&self) -> Result<Option<PublicCertificate>, berth_tls::Error> {
        self.certificate.as_ref().map(|files| PublicCertificate::read(&files.chain, &files.key)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_others_reach_needs_a_certificate_and_a_name() {
        let open =
            Config { listen: "0.0.0.0:7080".parse().unwrap(), url: None, certificate: None, insecure: false };
        assert!(matches!(open.validate(), Err(Error::Plain(_))));
        assert!(matches!(Config { insecure: true, ..open }.validate(), Err(Error::NoName(_))));
    }
}
