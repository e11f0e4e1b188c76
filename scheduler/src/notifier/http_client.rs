//! The HTTP client for webhooks.
//!
//! Tenants choose the URLs, so the client guards against server-side request forgery. It rejects non-public addresses
//! unless the request allows them, and never follows redirects, which could lead to an internal address.
//!
//! `ureq` blocks, so each request has a thread. Tokio's pool is not used, because slow receivers would take its threads
//! from disk I/O, and delay the server's exit.

#[cfg(test)]
mod tests;

use std::io::{self, Read as _};
use std::thread;
use std::time::Duration;

use berth_egress::{Guard, Proxies};
use http::header::RETRY_AFTER;
use http::uri::Scheme;
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use tokio::sync::{OnceCell, oneshot};
use ureq::Agent;
use ureq::tls::TlsConfig;

use super::address::{self, PublicOnly};

/// Time limit for connecting, including a proxy's tunnel and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a response body.
const BODY_BYTES_MAX: u64 = 16 * 1024;
/// Maximum number of characters of a response body to include in an error.
const EXCERPT_CHARS_MAX: usize = 160;

/// A request to a receiver.
#[derive(Debug)]
pub(super) struct HttpRequest<'a> {
    /// An `http:` or `https:` URL.
    pub(super) url: &'a Uri,
    /// Whether the receiver may have a non-public address.
    pub(super) private: bool,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

/// A request failed. Messages never include the URL's path, because it may be a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Address(#[from] address::Error),
    #[error("the request to the receiver failed")]
    Request(#[source] io::Error),
    #[error("this host has no CA certificates; install the package `ca-certificates`")]
    NoCaCertificates,
    #[error("the receiver returned `{0}`, but redirects are not followed; set `url` to the final address")]
    Redirect(StatusCode),
    #[error("the receiver returned `{status}`{}", body_excerpt(.text))]
    Status {
        status: StatusCode,
        /// The start of the response body.
        text: String,
        /// The value of the `Retry-After` header, or zero.
        retry_after: Duration,
    },
}

impl From<ureq::Error> for Error {
    fn from(error: ureq::Error) -> Error {
        match error.into_io().downcast::<address::Error>() {
            Ok(denial) => Error::Address(denial),
            Err(error) => Error::Request(error),
        }
    }
}

/// The part of a successful response to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Status,
    Body,
}

/// An HTTP client that loads the host's CA certificates on first use.
#[derive(Debug, Default)]
pub(crate) struct HttpClient {
    tls: OnceCell<TlsConfig>,
}

impl HttpClient {
    /// Sends a request, and returns `Ok` on a 2xx response. The caller must apply a timeout.
    pub(super) async fn send(&self, outgoing: HttpRequest<'_>) -> Result<(), Error> {
        self.post(outgoing, ReadMode::Status).await.map(drop)
    }

    /// Like [`HttpClient::send`], but also returns the response body.
    pub(super) async fn send_for_body(&self, outgoing: HttpRequest<'_>) -> Result<String, Error> {
        self.post(outgoing, ReadMode::Body).await
    }

    async fn post(&self, outgoing: HttpRequest<'_>, mode: ReadMode) -> Result<String, Error> {
        let HttpRequest { url, private, headers, body } = outgoing;
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url.clone();
        *request.headers_mut() = headers;

        let is_https = url.scheme() == Some(&Scheme::HTTPS);
        let tls = if is_https { self.tls().await? } else { berth_egress::tls_config(&[]) };
        let agent = agent(tls, private);
        let _cancel = CancelOnDrop(agent.clone());

        let (sender, result) = oneshot::channel();
        let send = move || {
            // The caller may have given up.
            let _ = sender.send(exchange(&agent, request, mode));
        };
        thread::Builder::new().name("webhook".to_owned()).spawn(send).map_err(Error::Request)?;
        result.await.map_err(|error| Error::Request(io::Error::other(error)))?
    }

    async fn tls(&self) -> Result<TlsConfig, Error> {
        let config = self.tls.get_or_try_init(async || {
            let roots = tokio::task::spawn_blocking(berth_egress::host_roots).await.unwrap_or_default();
            if roots.is_empty() {
                return Err(Error::NoCaCertificates);
            }
            Ok(berth_egress::tls_config(&roots))
        });
        config.await.cloned()
    }
}

/// Closes a client's connections, which ends the thread that waits on them.
struct CancelOnDrop(Agent);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.clone().shutdown();
    }
}

fn agent(tls: TlsConfig, private: bool) -> Agent {
    let config = Agent::config_builder()
        .tls_config(tls)
        .user_agent(concat!("berth/", env!("CARGO_PKG_VERSION")))
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT));
    let guard: Option<Box<dyn Guard>> = if private { None } else { Some(Box::new(PublicOnly)) };
    berth_egress::agent(config, Proxies::from_env(), guard)
}

fn exchange(agent: &Agent, request: Request<Vec<u8>>, mode: ReadMode) -> Result<String, Error> {
    let (head, body) = agent.run(request)?.into_parts();
    let status = head.status;
    if status.is_success() && mode == ReadMode::Status {
        return Ok(String::new());
    }
    if status.is_redirection() {
        return Err(Error::Redirect(status));
    }

    let mut bytes = Vec::new();
    if let Err(error) = body.into_with_config().limit(BODY_BYTES_MAX).reader().read_to_end(&mut bytes) {
        tracing::debug!(%status, %error, "cannot read the body of a receiver's response");
        bytes.clear();
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    if status.is_success() {
        return Ok(text);
    }

    let retry_after = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    Err(Error::Status { status, text, retry_after: Duration::from_secs(retry_after.unwrap_or(0)) })
}

/// Formats the start of a response body as a suffix for an error message. Empty if the body is blank.
fn body_excerpt(text: &str) -> String {
    let words: Vec<&str> = text.split(|c: char| c.is_whitespace() || c.is_control()).collect();
    let line: String = words.join(" ").trim().chars().take(EXCERPT_CHARS_MAX).collect();
    if line.is_empty() { line } else { format!(": {line}") }
}
