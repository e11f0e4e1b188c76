//! HTTP client for stores. Transient failures are retried with backoff, honoring `Retry-After`.
//!
//! A store creates a `Service`, which its worker threads share, and passes it closures that build requests.
//! Each try waits for a permit from the concurrency limiter, which lowers its limit while failures are
//! frequent, and is then built, authorized and sent.
//!
//! A permanent error status, such as 404, is returned as an `Ok` response, because only the store knows what
//! it means. `Service::response_error` converts it if it is unexpected.

mod error_codes;
mod error_response;
pub(crate) mod limiter;
mod logged;
pub(crate) mod one_shot;
pub(crate) mod pager;

use std::io::{self, Read};
use std::sync::LazyLock;
use std::time::Duration;

use berth_egress::Proxies;
use berth_transfer_spec::Store;
use ureq::http::{HeaderMap, Method, Request};
use ureq::{Agent, Body, ResponseExt as _};

use crate::access::Access;
use crate::access::tls::{self, Tls};
use crate::error::{Error, Kind, Origin};
use crate::http::limiter::{AdaptiveLimiter, Backoff};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::task::shutdown;
pub(crate) use error_codes::Class;
pub(crate) use error_response::ErrorResponse;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the response headers and for each read.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for sending one request body, which is a few MiB.
const SEND_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a response body other than file content.
const MAX_BODY_SIZE: u64 = 64 << 20;
/// Number of internal server errors after which [`Service::try_request`] stops retrying.
const MAX_INTERNAL_ERRORS: u32 = 3;

/// A client for one service, with its concurrency limiter.
#[derive(Debug)]
pub(crate) struct Service {
    agent: Agent,
    /// Authorizes every attempt, if the service is reached through a connection.
    access: Option<Access>,
    limiter: AdaptiveLimiter,
    /// The service's name, as shown in messages.
    pub(crate) name: String,
}

pub(crate) type Headers = Vec<(&'static str, String)>;

/// A request, complete except for its authorization.
#[derive(Debug)]
pub(crate) struct PreparedRequest<'a> {
    pub(crate) method: Method,
    pub(crate) url: String,
    pub(crate) headers: Vec<(&'a str, String)>,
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

    /// Returns `true` if the request has failed, but may succeed later.
    fn is_transient(&self) -> bool {
        ErrorResponse::of(self).class == Class::Transient
    }
}

impl Service {
    /// Creates a client without credentials, with the concurrency and retry timeout from `options`.
    pub(crate) fn new(name: &str, options: &Options) -> Service {
        Service::build(name, None, options)
    }

    /// Creates a client that uses a connection's TLS settings and authorizes every request.
    ///
    /// # Errors
    /// Returns an error if the connection's secret or certificates cannot be used.
    pub(crate) fn connect(
        name: &str,
        store: Store,
        connection: &Connection,
        options: &Options,
    ) -> Result<Service, Error> {
        Ok(Service::with_access(name, Access::new(store, connection)?, options))
    }

    /// Like [`Service::connect`], for a caller that also needs the credentials itself.
    pub(crate) fn with_access(name: &str, access: Access, options: &Options) -> Service {
        Service::build(name, Some(access), options)
    }

    fn build(name: &str, access: Option<Access>, options: &Options) -> Service {
        let Options { concurrency, retry_timeout, .. } = *options;
        Service {
            agent: agent(concurrency, access.as_ref().map(|access| &access.tls)),
            access,
            limiter: AdaptiveLimiter::new(concurrency, retry_timeout),
            name: name.to_owned(),
        }
    }

    /// Sends a request, retrying transient failures. Each attempt is built and authorized anew, because
    /// signatures include the time and tokens expire.
    ///
    /// # Errors
    /// Returns an error if the service was unavailable for too long, or shutdown was requested.
    pub(crate) fn request<'a>(&self, build: impl Fn() -> PreparedRequest<'a>) -> Result<Response, Error> {
        self.send(build, Response::is_transient, |_| None)
    }

    /// Like [`Service::request`], but gives up after a few responses with status 500 and returns the last
    /// one. This is for callers that have another way to do the work.
    pub(crate) fn try_request<'a>(&self, build: impl Fn() -> PreparedRequest<'a>) -> Result<Response, Error> {
        let mut internal_errors = 0;
        let should_retry = |response: &Response| {
            if response.status != 500 {
                return response.is_transient();
            }

            internal_errors += 1;
            internal_errors < MAX_INTERNAL_ERRORS && response.is_transient()
        };
        self.send(build, should_retry, |_| None)
    }

    /// Like [`Service::request`], but fills `buffer` from the body of a successful response.
    pub(crate) fn read<'a>(
        &self,
        build: impl Fn() -> PreparedRequest<'a>,
        buffer: &mut [u8],
    ) -> Result<Response, Error> {
        self.send(build, Response::is_transient, |body| Some(body.as_reader().read_exact(buffer)))
    }

    /// Like [`Service::request`], but leaves the body of a successful response for the caller to read.
    pub(crate) fn stream<'a>(
        &self,
        build: impl Fn() -> PreparedRequest<'a>,
    ) -> Result<(Response, Body), Error> {
        let mut unread = Body::builder().data([]);
        let response = self.send(build, Response::is_transient, |body| {
            std::mem::swap(body, &mut unread);
            Some(Ok(()))
        })?;
        Ok((response, unread))
    }

    /// Sends a request, and repeats it while there is no response or `should_retry` returns `true`.
    ///
    /// `read_body` is offered the body of a successful response. It returns `Some` if it has consumed the
    /// body, or `None` to have it stored in the returned `Response`.
    fn send<'a>(
        &self,
        build: impl Fn() -> PreparedRequest<'a>,
        mut should_retry: impl FnMut(&Response) -> bool,
        mut read_body: impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Response, Error> {
        self.retry_with_pause(|retry_after| {
            let response = self.try_once(build(), &mut read_body)?;
            if !should_retry(&response) {
                return Ok(response);
            }

            let seconds = response.header("retry-after").and_then(|text| text.trim().parse().ok());
            *retry_after = seconds.map(Duration::from_secs);
            let message = format!("{} returned {}", self.name, ErrorResponse::of(&response));
            Err(Error::new(Kind::Unavailable, message).with_origin(Origin::Http { status: response.status }))
        })
    }

    /// Repeats a sequence of calls to [`Service::try_once`] for as long as it fails with [`Kind::Unavailable`].
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
        self.retry_with_pause(|_| attempt())
    }

    /// Like [`Service::retry`], for an attempt that may set the pause before the next one.
    fn retry_with_pause<T>(
        &self,
        mut attempt: impl FnMut(&mut Option<Duration>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::default();
        loop {
            let _span = tracing::debug_span!("http.request", retry = backoff.failures).entered();
            let permit = self.limiter.acquire()?;
            let mut retry_after = None;
            let result = attempt(&mut retry_after);
            drop(permit);

            match result {
                Err(Error { kind: Kind::Unavailable, origin, message }) => {
                    let pause = self.limiter.record_failure(&mut backoff, retry_after, &message);
                    shutdown::sleep(pause.map_err(|error| error.with_origin(origin))?)?;
                }
                // A permanent error is no sign of overload, so the limiter takes it as a success too.
                result => {
                    self.limiter.record_success();
                    return result;
                }
            }
        }
    }

    /// Sends a request once. `read_body` may consume the body of a successful response.
    pub(crate) fn try_once(
        &self,
        call: PreparedRequest<'_>,
        read_body: &mut impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Response, Error> {
        let request = self.authorized(call)?;
        self.exchange(request, read_body).map_err(|error| self.transport_error(&error))
    }

    /// Converts a request for the HTTP client, and authorizes it.
    fn authorized<'a>(&self, call: PreparedRequest<'a>) -> Result<Request<&'a [u8]>, Error> {
        let mut request = Request::builder().method(call.method).uri(call.url);
        for (name, value) in call.headers {
            // As bytes, a value can have more than ASCII.
            request = request.header(name, value.as_bytes());
        }

        let invalid = |error| Error::invalid(format!("cannot build a request for {}: {error}", self.name));
        let mut request = request.body(call.body).map_err(invalid)?;
        if let Some(access) = &self.access {
            access.authorize(&mut request)?;
        }
        Ok(request)
    }

    /// Converts an unexpected response to an error. `operation` completes the phrase "cannot ... NAME".
    pub(crate) fn response_error(&self, operation: &str, name: &str, response: &Response) -> Error {
        let mut failure = ErrorResponse::of(response);
        // Azure has no error code for an expired shared access signature (SAS), so check the token's own
        // expiry.
        if response.status == 403
            && let Some(remedy) = self.access.as_ref().and_then(Access::explain_expiry)
        {
            failure.class = Class::Account(Kind::AccessDenied);
            failure.remedy = remedy;
        }
        failure.to_error(operation, name)
    }

    /// Explains why there was no response. The kind is [`Kind::Unavailable`] if a retry can help.
    fn transport_error(&self, error: &ureq::Error) -> Error {
        let is_permanent = matches!(error, ureq::Error::TooManyRedirects | ureq::Error::RedirectFailed);
        let kind = if is_permanent { Kind::Invalid } else { Kind::Unavailable };

        // What looks like the path of a download may be the rest of a password with an unescaped slash.
        let path = if self.name.starts_with("http") { self.name.match_indices('/').nth(2) } else { None };
        let name = path.map_or(&self.name[..], |(start, _)| &self.name[..start]);
        match tls::http_error(name, error) {
            Some(error) => error.with_origin(Origin::Account),
            None => Error::new(kind, format!("cannot reach {name}: {error}")),
        }
    }

    fn exchange(
        &self,
        request: Request<&[u8]>,
        read_body: &mut impl FnMut(&mut Body) -> Option<io::Result<()>>,
    ) -> Result<Response, ureq::Error> {
        let requested = request.uri().clone();
        let response = logged::run(&self.agent, request)?;
        let final_uri = response.get_uri();
        let target = if *final_uri == requested {
            None
        } else {
            // The query of a redirect is usually a signature, which differs each time.
            Some(format!("//{}{}", final_uri.host().unwrap_or_default(), final_uri.path()))
        };

        let (mut head, mut body) = response.into_parts();
        // Tell the caller where a redirect has led, by adding the standard header for that (RFC 9110, section
        // 8.7).
        if let Some(target) = target.and_then(|target| target.try_into().ok()) {
            head.headers.insert("content-location", target);
        }

        let status = head.status.as_u16();
        let read = if head.status.is_success() { read_body(&mut body) } else { None };
        let text = match read {
            Some(Ok(())) => Vec::new(),
            Some(Err(error)) => return Err(error.into()),
            None => body.with_config().limit(MAX_BODY_SIZE).read_to_vec()?,
        };
        Ok(Response { status, headers: head.headers, body: text })
    }
}

/// The `ureq` HTTP client for requests that are not retried.
static ONE_SHOT_AGENT: LazyLock<Agent> = LazyLock::new(|| agent(1, None));

/// Sends a single GET request and returns its status code.
pub(crate) fn status(url: &str, authorization: Option<&str>) -> Result<u16, ureq::Error> {
    let mut request = Request::get(url);
    if let Some(value) = authorization {
        request = request.header("authorization", value);
    }

    let response = logged::run(&ONE_SHOT_AGENT, request.body(())?)?;
    Ok(response.status().as_u16())
}

/// Returns `true` if the status code indicates a transient failure.
pub(crate) fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502 | 503 | 504)
}

/// Creates an HTTP client. `tls` is set for a client whose requests carry credentials.
fn agent(concurrency: usize, tls: Option<&Tls>) -> Agent {
    let config = match tls {
        // A redirect could carry credentials to another host, or leave TLS.
        Some(tls) => Agent::config_builder().tls_config(tls.http_config()).max_redirects(0),
        None => Agent::config_builder().tls_config(Tls::default().http_config()),
    };

    let config = config
        .http_status_as_error(false)
        .max_idle_connections(concurrency)
        .max_idle_connections_per_host(concurrency)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_send_body(Some(SEND_TIMEOUT))
        .timeout_recv_response(Some(READ_TIMEOUT))
        .timeout_per_read(Some(READ_TIMEOUT));
    berth_egress::agent(config, Proxies::from_env(), None)
}

/// Like [`Service::response_error`], for a service that gives a `reason` in its own format instead of a code.
pub(crate) fn status_error(service: &str, operation: &str, response: &Response, reason: &str) -> Error {
    let mut failure = ErrorResponse::of(response);
    reason.clone_into(&mut failure.code);
    failure.to_error(operation, service)
}
