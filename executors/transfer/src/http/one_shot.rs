//! An HTTP client for requests that are not safe to repeat. It neither retries nor follows redirects.

use std::sync::Arc;

use ureq::Agent;
use ureq::http::{HeaderMap, Method, Request};
use ureq::tls::{PemItem, RootCerts, TlsConfig};

use super::{MAX_BODY_SIZE, Response};
use crate::error::{Error, Kind};

#[derive(Debug)]
pub(crate) struct OneShot {
    agent: Agent,
    /// Replaces the agent's TLS settings.
    tls: Option<TlsConfig>,
}

impl OneShot {
    /// Creates a client that trusts the PEM certificates in `ca`, or else the system's.
    pub(crate) fn new(ca: Option<&str>) -> Result<OneShot, Error> {
        let agent = super::ONE_SHOT_AGENT.clone();
        let Some(ca) = ca else { return Ok(OneShot { agent, tls: None }) };
        let certificate = |item| if let Ok(PemItem::Certificate(one)) = item { Some(one) } else { None };
        let roots: Vec<_> = ureq::tls::parse_pem(ca.as_bytes()).filter_map(certificate).collect();
        if roots.is_empty() {
            return Err(Error::invalid("cannot use `ca`: it is not a PEM file with certificates"));
        }
        let mut tls = TlsConfig::builder().root_certs(RootCerts::Specific(Arc::new(roots)));
        if let Some(provider) = agent.config().tls_config().unversioned_rustls_crypto_provider() {
            tls = tls.unversioned_rustls_crypto_provider(Arc::clone(provider));
        }
        Ok(OneShot { agent, tls: Some(tls.build()) })
    }

    /// Sends a request.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if there was no response. The request may still have been received.
    pub(crate) fn send(
        &self,
        method: &Method,
        url: &str,
        headers: &HeaderMap,
        body: &str,
    ) -> Result<Response, Error> {
        let request = Request::builder().method(method).uri(url).body(body);
        let mut request = request.map_err(|error| Error::invalid(format!("the URL is invalid: {error}")))?;
        request.headers_mut().clone_from(headers);
        let mut request = self.agent.configure_request(request).max_redirects(0);
        if let Some(tls) = &self.tls {
            request = request.tls_config(tls.clone());
        }
        let (head, mut body) = self.agent.run(request.build()).map_err(|error| explain(&error))?.into_parts();
        let body = body.with_config().limit(MAX_BODY_SIZE).read_to_vec().map_err(|error| explain(&error))?;
        Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
    }
}

fn explain(error: &ureq::Error) -> Error {
    let tls_error = match error {
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => error.get_ref().and_then(|error| error.downcast_ref()),
        _ => None,
    };
    if let Some(cause @ rustls::Error::InvalidCertificate(_)) = tls_error {
        let remedy = "the URL must use a host name in the certificate, and a private CA must be set in `ca`";
        return Error::new(Kind::AccessDenied, format!("cannot establish TLS: {cause}; {remedy}"));
    }
    Error::new(Kind::Unavailable, format!("cannot reach the service: {error}"))
}
