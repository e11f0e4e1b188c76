//! The HTTP client for the provider. It uses only HTTPS, and follows no redirects.

use std::io;
use std::path::Path;
use std::time::Duration;

use berth_egress::Proxies;
use openidconnect::{HttpRequest, HttpResponse, SyncHttpClient};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::Agent;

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
            Some(path) => {
                let failed = |cause: io::Error| Error::File { path: path.to_owned(), cause };
                let text = berth_text::read_pem(path).map_err(failed)?;
                let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
                roots.map_err(|error| failed(io::Error::other(error)))?
            }
            None => berth_egress::host_roots(),
        };
        if roots.is_empty() {
            return Err(Error::NoCaCertificates);
        }

        let config = Agent::config_builder()
            .tls_config(berth_egress::tls_config(&roots))
            .https_only(true)
            .max_redirects(0)
            .http_status_as_error(false)
            // Sign-ins are rare, and a request that finds its pooled connection closed is not retried.
            .max_idle_connections(0)
            .timeout_global(Some(TIMEOUT));
        Ok(HttpClient(berth_egress::agent(config, Proxies::from_env(), None)))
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
