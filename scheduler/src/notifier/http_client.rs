//! HTTP(S) client for webhooks. Only this module uses the HTTP and TLS libraries.
//!
//! It connects to a validated address and never follows redirects.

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

/// How long one address may take to accept a connection.
const CONNECTS_WITHIN: Duration = Duration::from_secs(5);
/// The most bytes of an answer that are read.
const ANSWER_MAX: usize = 16 * 1024;
/// The most characters of an answer that an error shows.
const SHOWN_MAX: usize = 160;

/// A request to a receiver.
#[derive(Debug)]
pub(super) struct HttpRequest<'a> {
    /// An address that begins with `http:` or `https:`.
    pub(super) url: &'a Uri,
    /// Whether the receiver may have an address that is not public.
    pub(super) private: bool,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

/// Why a request was not confirmed. No message contains the path of the receiver's address, because it may be a
/// secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Address(#[from] address::Error),
    #[error("the receiver cannot be reached")]
    Connect(#[source] io::Error),
    #[error("the receiver accepts no connection within {} s", CONNECTS_WITHIN.as_secs())]
    Silent,
    #[error("the receiver cannot be trusted")]
    Tls(#[source] io::Error),
    #[error("this machine has no certificates of authorities; install the package `ca-certificates`")]
    NoAuthorities,
    #[error("the connection broke")]
    Http(#[from] hyper::Error),
    #[error("the receiver sent `{0}`, and redirects are not followed; write the final address as its `url`")]
    Redirect(StatusCode),
    #[error("the receiver answered `{status}`{}", shown(.text))]
    Refused {
        status: StatusCode,
        /// The beginning of the answer.
        text: String,
        /// How long the receiver asks to wait.
        retry_after: Duration,
    },
}

/// How much of a successful answer is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Status,
    Text,
}

/// Knows which authorities are trusted. They are read when the first receiver needs them.
#[derive(Debug, Default)]
pub(crate) struct HttpClient {
    tls: OnceCell<Arc<ClientConfig>>,
}

impl HttpClient {
    /// Trusts these authorities instead of those of the machine.
    #[cfg(test)]
    pub(super) fn trusting(authorities: RootCertStore) -> HttpClient {
        HttpClient { tls: OnceCell::from(client_config(authorities)) }
    }

    /// Sends a request. The receiver has confirmed it when this returns `Ok`. The caller limits the time.
    pub(super) async fn send(&self, letter: HttpRequest<'_>) -> Result<(), Error> {
        self.post(letter, Wanted::Status).await.map(drop)
    }

    /// Like [`HttpClient::send`], but also waits for the text of the answer.
    pub(super) async fn ask(&self, letter: HttpRequest<'_>) -> Result<String, Error> {
        self.post(letter, Wanted::Text).await
    }

    async fn post(&self, letter: HttpRequest<'_>, wanted: Wanted) -> Result<String, Error> {
        let HttpRequest { url, private, headers, body } = letter;
        let usual = if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
        let port = url.port_u16().unwrap_or(usual);
        let stream = connect(&resolve(bare_host(url), port, private).await?).await?;
        let mut request = Request::new(Full::new(Bytes::from(body)));
        *request.method_mut() = http::Method::POST;
        // To a receiver, only path and query are named.
        let path = url.path_and_query().map_or("/", |path| path.as_str());
        // An address may have a query and no path.
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        *request.uri_mut() = path.parse().expect("it is a part of an address");
        *request.headers_mut() = headers;
        let host = url.authority().map_or("", |authority| authority.as_str());
        let host = HeaderValue::from_str(host).expect("it is a part of an address");
        request.headers_mut().insert(HOST, host);
        let agent = HeaderValue::from_static(concat!("berth/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(USER_AGENT, agent);
        if url.scheme() != Some(&Scheme::HTTPS) {
            return exchange(stream, request, wanted).await;
        }
        let name = ServerName::try_from(bare_host(url).to_owned());
        let name = name.map_err(|error| Error::Tls(io::Error::other(error)))?;
        let tls = TlsConnector::from(self.tls().await?).connect(name, stream).await.map_err(Error::Tls)?;
        exchange(tls, request, wanted).await
    }

    async fn tls(&self) -> Result<Arc<ClientConfig>, Error> {
        let made = self.tls.get_or_try_init(async || {
            let read = tokio::task::spawn_blocking(authorities).await;
            let authorities = read.ok().filter(|found| !found.is_empty()).ok_or(Error::NoAuthorities)?;
            Ok(client_config(authorities))
        });
        made.await.cloned()
    }
}

/// Reads the certificates that the machine trusts. Those that cannot be read are left out, because the others are
/// enough for most receivers.
fn authorities() -> RootCertStore {
    let mut authorities = RootCertStore::empty();
    authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    authorities
}

fn client_config(authorities: RootCertStore) -> Arc<ClientConfig> {
    #[expect(deprecated, reason = "other providers have a newer key exchange and take minutes to build")]
    let provider = Arc::new(crypto::ring::default_provider());
    let versions = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = versions.expect("the provider has the ciphers of all versions");
    Arc::new(builder.with_root_certificates(authorities).with_no_client_auth())
}

/// The host without the brackets around an address of version 6.
fn bare_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

/// Connects to the first address that accepts.
async fn connect(addresses: &[SocketAddr]) -> Result<TcpStream, Error> {
    let mut last = Error::Connect(io::ErrorKind::NotFound.into());
    for address in addresses {
        match timeout(CONNECTS_WITHIN, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = Error::Connect(error),
            Err(_) => last = Error::Silent,
        }
    }
    Err(last)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
    wanted: Wanted,
) -> Result<String, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut answered = pin!(async move { judge(sender.send_request(request).await?, wanted).await });
    // The connection moves the bytes. If it ends first, the answer is already here, or an error is.
    tokio::select! {
        answer = &mut answered => return answer,
        _ = connection => {}
    }
    answered.await
}

async fn judge(response: Response<Incoming>, wanted: Wanted) -> Result<String, Error> {
    let status = response.status();
    if status.is_success() && wanted == Wanted::Status {
        return Ok(String::new());
    }
    if status.is_redirection() {
        return Err(Error::Redirect(status));
    }
    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
    let text = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned()).unwrap_or_default();
    if status.is_success() {
        return Ok(text);
    }
    Err(Error::Refused { status, text, retry_after: Duration::from_secs(retry_after.unwrap_or(0)) })
}

/// The beginning of an answer as the end of a sentence; empty if there is nothing to read.
fn shown(text: &str) -> String {
    let words: Vec<&str> = text.split(|c: char| c.is_whitespace() || c.is_control()).collect();
    let line: String = words.join(" ").trim().chars().take(SHOWN_MAX).collect();
    if line.is_empty() { line } else { format!(": {line}") }
}
