//! The HTTP client for the provider. It uses only HTTPS, follows no redirects, and honors `HTTPS_PROXY`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openidconnect::{HttpRequest, HttpResponse, SyncHttpClient};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};

use crate::Error;

/// Time limit for one request. It is shorter than a client's, so that the client learns the cause.
const TIMEOUT: Duration = Duration::from_secs(4);
const BODY_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct HttpClient(Agent);

impl HttpClient {
    /// Creates a client that trusts the CAs in `ca_file`, or else the host's.
    pub(crate) fn new(ca_file: Option<&Path>) -> Result<HttpClient, Error> {
        let roots = match ca_file {
            Some(path) => CertificateDer::pem_file_iter(path)
                .and_then(Iterator::collect)
                .map_err(|error| Error::File { path: path.to_owned(), cause: io::Error::other(error) })?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        if roots.is_empty() {
            return Err(Error::NoCaCertificates);
        }
        let roots = roots.iter().map(|root| Certificate::from_der(root).to_owned()).collect();
        #[expect(
            deprecated,
            reason = "the other crypto providers offer a newer key exchange, but take minutes to build"
        )]
        let provider = rustls::crypto::ring::default_provider();
        let tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .unversioned_rustls_crypto_provider(Arc::new(provider))
            .root_certs(RootCerts::Specific(Arc::new(roots)))
            .build();
        let config = Agent::config_builder()
            .tls_config(tls)
            .https_only(true)
            .max_redirects(0)
            .http_status_as_error(false)
            // Sign-ins are rare, and a request that finds its pooled connection closed is not retried.
            .max_idle_connections(0)
            .timeout_global(Some(TIMEOUT));
        Ok(HttpClient(config.build().into()))
    }
}

impl SyncHttpClient for HttpClient {
    type Error = ureq::Error;

    fn call(&self, request: HttpRequest) -> Result<HttpResponse, ureq::Error> {
        let response =
            if request.body().is_empty() { self.0.run(request.map(drop)) } else { self.0.run(request) };
        let (head, body) = response?.into_parts();
        let body = body.into_with_config().limit(BODY_BYTES_MAX).read_to_vec()?;
        Ok(HttpResponse::from_parts(head, body))
    }
}
