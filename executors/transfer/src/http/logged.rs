//! The debug log of HTTP requests. It has no bodies, and no header but the request ID.

use std::time::Instant;

use http::{Request, Response, Uri};
use tracing::debug;
use ureq::{Agent, AsSendBody, Body};

use super::error_response::request_id;

/// The query parameters that name an operation. Others may hold a credential, or a row's value in a filter.
const SHOWN_PARAMETERS: [&str; 10] =
    ["alt", "comp", "list-type", "op", "partNumber", "prefix", "restype", "tagging", "uploadType", "uploads"];

/// Sends a request, and logs it once the response's headers have arrived.
pub(super) fn run(agent: &Agent, request: Request<impl AsSendBody>) -> Result<Response<Body>, ureq::Error> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let started = Instant::now();
    let result = agent.run(request);

    let duration = started.elapsed();
    match &result {
        Ok(response) => {
            let status = response.status().as_u16();
            let request_id = request_id(response.headers());
            debug!(%method, url = %masked(&uri), status, ?duration, request_id, "received a response");
        }
        Err(error) => {
            debug!(%method, url = %masked(&uri), ?duration, cause = %kind_of(error), "received no response");
        }
    }
    result
}

/// Names the kind of an error. Its message is not logged, because it may quote a URL with credentials.
fn kind_of(error: &ureq::Error) -> String {
    let kind = match error {
        _ if berth_egress::Error::of(error).is_some() => "proxy error",
        ureq::Error::Io(error) => return error.kind().to_string(),
        ureq::Error::Timeout(_) => "timed out",
        ureq::Error::HostNotFound => "host not found",
        ureq::Error::ConnectionFailed => "connection failed",
        ureq::Error::Tls(_) | ureq::Error::Rustls(_) => "TLS error",
        ureq::Error::Protocol(_) | ureq::Error::LargeResponseHeader(..) => "protocol error",
        ureq::Error::BadUri(_) | ureq::Error::Http(_) => "invalid request",
        _ => "other error",
    };
    kind.to_owned()
}

/// Returns a URL without its user information, and with asterisks for most of its query.
fn masked(uri: &Uri) -> String {
    let host =
        uri.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default();
    let base = format!("{}://{host}{}", uri.scheme_str().unwrap_or_default(), uri.path());
    let Some(query) = uri.query() else { return base };

    let is_shown =
        |pair: &str| pair.split_once('=').is_some_and(|(name, _)| SHOWN_PARAMETERS.contains(&name));
    let mut pairs: Vec<&str> =
        query.split('&').map(|pair| if is_shown(pair) { pair } else { "***" }).collect();
    pairs.dedup();
    format!("{base}?{}", pairs.join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_only_the_resource_and_the_operation() {
        let uri = Uri::from_static("https://u:SECRET@h:1/a?comp=list&sig=SECRET&$filter=SECRET&SECRET");
        assert_eq!(masked(&uri), "https://h:1/a?comp=list&***");
    }
}
