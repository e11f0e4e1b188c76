//! HTTP client for stores. Transient failures are retried with backoff, honoring `Retry-After`.

pub(crate) mod limiter;
pub(crate) mod one_shot;

use std::io::{self, Read};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::crypto::ring;
use ureq::http::{HeaderMap, Method, Request};
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};
use ureq::{Agent, Body};

use crate::error::{Error, Kind};
use crate::http::limiter::AdaptiveLimiter;
use crate::spec::options::Options;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the response headers and for each read.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for sending one request body, which is a few MiB.
const SEND_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a response body other than file content.
const MAX_BODY_SIZE: u64 = 64 << 20;

/// A client for one service, with its concurrency limiter.
#[derive(Debug)]
pub(crate) struct Service {
    agent: Agent,
    limiter: AdaptiveLimiter,
    /// The service's name, as shown in messages.
    pub(crate) name: String,
}

pub(crate) type Headers = Vec<(&'static str, String)>;

/// A request, ready to be sent.
#[derive(Debug)]
pub(crate) struct PreparedRequest<'a> {
    pub(crate) method: Method,
    pub(crate) url: String,
    pub(crate) headers: Headers,
    pub(crate) body: &'a [u8],
}

/// An HTTP response. The body is empty if it was read into a caller's buffer.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

impl Service {
    /// Creates a client with the concurrency and retry timeout from `options`.
    pub(crate) fn new(name: &str, options: &Options) -> Service {
        let Options { concurrency, retry_timeout, .. } = *options;
        Service {
            agent: agent(concurrency),
            limiter: AdaptiveLimiter::new(concurrency, retry_timeout),
            name: name.to_owned(),
        }
    }

    /// Sends a request, retrying transient failures. `build` is called for each attempt, because a signed
    /// request includes the time.
    ///
    /// # Errors
    /// Returns an error if the service was unavailable for too long, or shutdown was requested.
    pub(crate) fn request<'a>(&self, build: impl Fn() -> PreparedRequest<'a>) -> Result<Response, Error> {
        self.send(build, |_| None)
    }

    /// Like [`Service::request`], but fills `buffer` from the body of a successful response.
    pub(crate) fn read<'a>(
        &self,
        build: impl Fn() -> PreparedRequest<'a>,
        buffer: &mut [u8],
    ) -> Result<Response, Error> {
        self.send(build, |body| Some(body.as_reader().read_exact(buffer)))
    }

    fn send<'a>(
        &self,
        build: impl Fn() -> PreparedRequest<'a>,
        mut read_body: impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Response, Error> {
        loop {
            let permit = self.limiter.acquire()?;
            let response = self.try_once(build(), &mut read_body);
            drop(permit);
            let (retry_after, cause) = match response {
                Ok(response) if !is_transient(response.status) => {
                    self.limiter.record_success();
                    return Ok(response);
                }
                Ok(response) => {
                    let pause = response.header("retry-after").and_then(|text| text.trim().parse().ok());
                    (
                        pause.map(Duration::from_secs),
                        format!("{} returned HTTP {}", self.name, response.status),
                    )
                }
                Err(error) => (None, format!("cannot reach {}: {error}", self.name)),
            };
            self.limiter.record_failure(retry_after, &cause)?;
        }
    }

    fn try_once(
        &self,
        call: PreparedRequest<'_>,
        read_body: &mut impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Response, ureq::Error> {
        let mut request = Request::builder().method(call.method).uri(call.url);
        for (name, value) in call.headers {
            request = request.header(name, value);
        }
        let response = self.agent.run(request.body(call.body)?)?;
        let (head, mut body) = response.into_parts();
        let status = head.status.as_u16();
        let read = if head.status.is_success() { read_body(&mut body) } else { None };
        let text = match read {
            Some(read) => read.map(|()| Vec::new())?,
            None => body.with_config().limit(MAX_BODY_SIZE).read_to_vec()?,
        };
        Ok(Response { status, headers: head.headers, body: text })
    }
}

/// The `ureq` HTTP client for requests that are not retried.
static ONE_SHOT_AGENT: LazyLock<Agent> = LazyLock::new(|| agent(1));

/// Sends a single GET request and returns its status code.
pub(crate) fn status(url: &str) -> Result<u16, ureq::Error> {
    Ok(ONE_SHOT_AGENT.get(url).call()?.status().as_u16())
}

/// Returns `true` if the status code indicates a transient failure.
pub(crate) fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502 | 503 | 504)
}

fn agent(concurrency: usize) -> Agent {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = roots.iter().map(|one| Certificate::from_der(one).to_owned()).collect();
    #[expect(
        deprecated,
        reason = "the other crypto providers offer a newer key exchange, but take minutes to build"
    )]
    let provider = ring::default_provider();
    let tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::Specific(Arc::new(roots)))
        .build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .http_status_as_error(false)
        .max_idle_connections(concurrency)
        .max_idle_connections_per_host(concurrency)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_send_body(Some(SEND_TIMEOUT))
        .timeout_recv_response(Some(READ_TIMEOUT))
        .timeout_per_read(Some(READ_TIMEOUT));
    config.build().into()
}

/// Converts an unexpected HTTP status to an error. `operation` completes the phrase "cannot ... SERVICE".
pub(crate) fn status_error(service: &str, operation: &str, response: &Response, code: &str) -> Error {
    let kind = match response.status {
        401 | 403 => Kind::AccessDenied,
        404 => Kind::NotFound,
        409 | 412 => Kind::Conflict,
        _ => Kind::Invalid,
    };
    let code = if code.is_empty() { String::new() } else { format!(" ({code})") };
    let help = match kind {
        Kind::AccessDenied => "; update the credentials with `berth connection set`",
        Kind::NotFound => "; check the name",
        _ => "",
    };
    Error::new(kind, format!("cannot {operation} {service}: HTTP {}{code}{help}", response.status))
}
