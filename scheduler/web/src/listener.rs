//! Accepts TCP and TLS connections, and serves the router on them over HTTP/1.1.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::extract::Request;
use berth_daemon::listen;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_listener::{Connection, Limiter, Limits};
use berth_tls::{PublicCertificate, Stream};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio_io_timeout::TimeoutStream;
use tower_service::Service;

use crate::auth::origins::Origins;
use crate::auth::{Authenticator, LoginMethods};
use crate::config::{Config, Error};
use crate::gateway;

/// A connection is closed if the client accepts no response data for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a client to send the headers of its next request.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The owner of a connection is its network. Reads need no budget, because HTTP/1.1 handles one request at a time.
pub(crate) const LIMITS: Limits =
    Limits { unauthenticated: 1_024, read_bytes: usize::MAX, authenticated: 2_048, per_owner: 512 };

/// A bound port. Requests are handled once [`Listener::serve`] is called.
#[derive(Debug)]
pub struct Listener {
    acceptor: Acceptor,
    origins: Origins,
}

impl Listener {
    /// Validates the configuration and binds the port.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the address cannot be bound.
    pub async fn bind(config: Config) -> Result<Listener, Error> {
        config.validate()?;
        let certificate = config.read_certificate()?;

        let (socket, address) = listen::bind("the web UI", config.listen, config.may_be_public()).await?;
        let origins = Origins::new(config.origin()?, address, certificate.is_some());
        Ok(Listener { acceptor: Acceptor { socket, certificate }, origins })
    }

    /// Returns the URL of the web UI.
    pub fn url(&self) -> String {
        self.origins.primary().to_string()
    }

    /// Serves until `tasks` is stopped.
    pub fn serve(self, login_methods: LoginMethods, tasks: &Tasks) -> WebUi {
        if let Some(certificate) = self.acceptor.certificate.clone() {
            tasks.spawn_until_stop("web UI certificate", OnFailure::Log, certificate.keep_current());
        }

        let url = self.url();
        let (authenticator, code) = Authenticator::new(login_methods);
        let authenticator = Arc::new(authenticator);
        let router = gateway::router(self.origins, Arc::clone(&authenticator));
        tasks.spawn("web UI", OnFailure::StopProcess, self.acceptor.run(router, tasks.clone()));
        WebUi { url, code, authenticator }
    }
}

/// A handle to the running web UI.
pub struct WebUi {
    url: String,
    code: Option<String>,
    authenticator: Arc<Authenticator>,
}

impl WebUi {
    /// Returns the URL for `path`, including the login code if there is one.
    pub fn link(&self, path: &str) -> String {
        // Put the code in the URL fragment. Browsers do not send the fragment, so the code is never logged
        // and link previews cannot use it up.
        let code = self.code.as_ref().map(|code| format!("#code={code}")).unwrap_or_default();
        format!("{}{path}{code}", self.url)
    }

    /// Waits until the session opened with the current login link ends, then creates a new link. Returns
    /// false if the current link expires unused.
    pub async fn renew_link(&mut self) -> bool {
        if self.code.is_some() {
            self.code = self.authenticator.next_code().await;
        }
        self.code.is_some()
    }
}

impl fmt::Debug for WebUi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebUi").field("url", &self.url).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Acceptor {
    socket: TcpListener,
    certificate: Option<PublicCertificate>,
}

impl Acceptor {
    async fn run(self, router: Router, tasks: Tasks) {
        let limiter = Limiter::new("web UI", LIMITS);
        loop {
            let (stream, connection) = tokio::select! {
                accepted = limiter.accept(&self.socket) => accepted,
                () = tasks.stopping() => return,
            };

            let router = router.clone();
            let certificate = self.certificate.clone();
            tasks.spawn_until_stop("web UI connection", OnFailure::Log, async move {
                let served = Box::pin(async {
                    let stream = handshake(stream, certificate).await?;
                    serve_connection(stream, &router, &connection, WRITE_TIMEOUT).await
                });
                if let Some(Err(error)) = connection.run(served).await {
                    tracing::debug!(from = %connection.source(), %error, "web UI connection closed");
                }
            });
        }
    }
}

async fn handshake(stream: TcpStream, certificate: Option<PublicCertificate>) -> io::Result<Stream> {
    match certificate {
        Some(certificate) => certificate.accept(stream).await,
        None => Ok(Box::new(stream)),
    }
}

/// Serves one connection. `axum::serve` is not used because it has no settings for timeouts or the buffer size.
async fn serve_connection(
    stream: Stream,
    router: &Router,
    connection: &Connection,
    write_timeout: Duration,
) -> io::Result<()> {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(write_timeout));

    let service = service_fn(|mut request: Request<_>| {
        request.extensions_mut().insert(connection.clone());
        router.clone().call(request)
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    http.serve_connection(TokioIo::new(Box::pin(stream)), service).await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn closes_connection_when_client_stops_reading() {
        let address: std::net::SocketAddr = "127.0.0.1:80".parse().unwrap();
        let (authenticator, _) = Authenticator::new(LoginMethods::default());
        let router = gateway::router(Origins::new(None, address, false), Arc::new(authenticator));
        let connection = Limiter::new("test", LIMITS).admit(address.ip().into());

        let (mut caller, stream) = duplex(64);
        caller.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();

        let served = serve_connection(Box::new(stream), &router, &connection, Duration::from_millis(10));
        let error = timeout(HEADER_READ_TIMEOUT / 2, served).await.unwrap().unwrap_err();
        assert!(format!("{error:?}").contains("TimedOut"), "{error:?}");
    }
}
