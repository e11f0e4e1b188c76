//! An HTTP client for requests that are not safe to repeat. It neither retries nor follows redirects.

use ureq::Agent;
use ureq::http::{HeaderMap, Method, Request};

use super::{MAX_BODY_SIZE, Response, logged};
use crate::access::tls::Tls;
use crate::error::{Error, Kind};

#[derive(Debug)]
pub(crate) struct OneShot {
    agent: Agent,
}

impl OneShot {
    /// Creates a client that trusts the PEM certificates in `ca`, or else the system's.
    pub(crate) fn new(ca: Option<&str>) -> Result<OneShot, Error> {
        let tls = ca.map_or_else(|| Some(Tls::default()), Tls::trusting);
        let tls =
            tls.ok_or_else(|| Error::invalid("cannot use `ca`: it is not a PEM file with certificates"))?;
        Ok(OneShot { agent: super::agent(1, Some(&tls)) })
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
        let (head, mut body) =
            logged::run(&self.agent, request).map_err(|error| explain(&error))?.into_parts();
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

    let is_permanent = berth_egress::Error::of(error).is_some_and(berth_egress::Error::is_permanent);
    let kind = if is_permanent { Kind::AccessDenied } else { Kind::Unavailable };
    Error::new(kind, format!("cannot reach the service: {error}"))
}
