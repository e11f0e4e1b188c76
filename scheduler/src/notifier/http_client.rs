//! HTTP(S) client for webhooks. Only this module uses the HTTP and TLS libraries.
//!
//! Tenants choose the URLs, so the client guards against server-side request forgery. It resolves the host
//! once, rejects non-public addresses unless the request allows them, and connects to exactly the addresses
//! that it has checked. It never follows redirects, which could lead to an internal address.

#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::{HOST, RETRY_AFTER, USER_AGENT};
use http::uri::Scheme;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use super::address::{self, resolve};

/// Connect timeout per address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response body.
const BODY_BYTES_MAX: usize = 16 * 1024;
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
    #[error("cannot connect to the receiver")]
    Connect(#[source] io::Error),
    #[error("timed out connecting to the receiver after {} s", CONNECT_TIMEOUT.as_secs())]
    ConnectTimeout,
    #[error("TLS handshake with the receiver failed")]
    Tls(#[source] io::Error),
    #[error("this host has no CA certificates; install the package `ca-certificates`")]
    NoCaCertificates,
    #[error("the HTTP connection failed")]
    Http(#[from] hyper::Error),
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

/// The part of a successful response to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Status,
    Body,
}

/// An HTTP client that loads the host's CA certificates on first use.
#[derive(Debug, Default)]
pub(crate) struct HttpClient {
    tls: OnceCell<Arc<ClientConfig>>,
}

impl HttpClient {
    /// Creates a client that trusts these CAs instead of the host's.
    #[cfg(test)]
    pub(super) fn with_roots(roots: RootCertStore) -> HttpClient {
        HttpClient { tls: OnceCell::from(client_config(roots)) }
    }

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
        let is_https = url.scheme() == Some(&Scheme::HTTPS);
        let default_port = if is_https { 443 } else { 80 };
        let port = url.port_u16().unwrap_or(default_port);
        let stream = connect(&resolve(bare_host(url), port, private).await?).await?;

        let request = build_post(url, headers, body);
        if !is_https {
            return exchange(stream, request, mode).await;
        }

        let name = ServerName::try_from(bare_host(url).to_owned());
        let name = name.map_err(|error| Error::Tls(io::Error::other(error)))?;
        let tls = TlsConnector::from(self.tls().await?).connect(name, stream).await.map_err(Error::Tls)?;
        exchange(tls, request, mode).await
    }

    async fn tls(&self) -> Result<Arc<ClientConfig>, Error> {
        let config = self.tls.get_or_try_init(async || {
            let read = tokio::task::spawn_blocking(load_native_roots).await;
            let roots = read.ok().filter(|found| !found.is_empty()).ok_or(Error::NoCaCertificates)?;
            Ok(client_config(roots))
        });
        config.await.cloned()
    }
}

fn build_post(url: &Uri, headers: HeaderMap, body: Vec<u8>) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::new(Bytes::from(body)));
    *request.method_mut() = http::Method::POST;

    // The request target is only the path and query. A URL may have a query but no path.
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    *request.uri_mut() = path.parse().expect("the path comes from a valid URL");

    let host = url.authority().map_or("", |authority| authority.as_str());
    let host = HeaderValue::from_str(host).expect("the authority comes from a valid URL");
    let agent = HeaderValue::from_static(concat!("berth/", env!("CARGO_PKG_VERSION")));
    *request.headers_mut() = headers;
    request.headers_mut().insert(HOST, host);
    request.headers_mut().insert(USER_AGENT, agent);

    request
}

/// Loads the host's CA certificates. Unparsable ones are skipped, because the rest suffice for most
/// receivers.
fn load_native_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

fn client_config(roots: RootCertStore) -> Arc<ClientConfig> {
    #[expect(
        deprecated,
        reason = "other crypto providers add a newer key exchange but take minutes to build"
    )]
    let provider = Arc::new(crypto::ring::default_provider());
    let versions = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = versions.expect("the provider supports all default TLS versions");
    Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Returns the host without the brackets around an IPv6 address.
fn bare_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

/// Tries each address in turn, and returns the first connection that succeeds.
async fn connect(addresses: &[SocketAddr]) -> Result<TcpStream, Error> {
    let mut last = Error::Connect(io::ErrorKind::NotFound.into());
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = Error::Connect(error),
            Err(_) => last = Error::ConnectTimeout,
        }
    }
    Err(last)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
    mode: ReadMode,
) -> Result<String, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut response_future =
        pin!(async move { check_response(sender.send_request(request).await?, mode).await });

    // Polling `connection` drives the I/O. If it finishes first, the response or an error is already
    // available.
    tokio::select! {
        result = &mut response_future => return result,
        _ = connection => {}
    }
    response_future.await
}

async fn check_response(response: Response<Incoming>, mode: ReadMode) -> Result<String, Error> {
    let status = response.status();
    if status.is_success() && mode == ReadMode::Status {
        return Ok(String::new());
    }
    if status.is_redirection() {
        return Err(Error::Redirect(status));
    }

    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
    let text = match body {
        Ok(body) => String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        Err(error) => {
            tracing::debug!(%status, %error, "cannot read the body of a receiver's response");
            String::new()
        }
    };
    if status.is_success() {
        return Ok(text);
    }

    Err(Error::Status { status, text, retry_after: Duration::from_secs(retry_after.unwrap_or(0)) })
}

/// Formats the start of a response body as a suffix for an error message. Empty if the body is blank.
fn body_excerpt(text: &str) -> String {
    let words: Vec<&str> = text.split(|c: char| c.is_whitespace() || c.is_control()).collect();
    let line: String = words.join(" ").trim().chars().take(EXCERPT_CHARS_MAX).collect();
    if line.is_empty() { line } else { format!(": {line}") }
}
