//! Accepts TCP and TLS connections, and serves the router on them over HTTP/1.1.

pub(crate) mod connections;

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::extract::Request;
use berth_daemon::listen;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_tls::{PublicCertificate, Stream};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio::time::{interval, sleep};
use tokio_io_timeout::TimeoutStream;
use tower_service::Service;

use crate::auth::origins::Origins;
use crate::auth::{Authenticator, LoginMethods};
use crate::config::{Config, Error};
use crate::gateway;
use crate::listener::connections::{Connection, Connections};

/// A connection ends when its reader takes no byte of an answer for so long.
const WRITE_WITHIN: Duration = Duration::from_secs(60);
/// How long a connection may take to send the head of its next request.
const HEAD_WITHIN: Duration = Duration::from_secs(30);
const BUFFER_BYTES_MAX: usize = 64 << 10;
const READ_CERTIFICATE_EVERY: Duration = Duration::from_secs(60);
/// The pause after the system has refused a connection, for example for lack of descriptors.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);

/// An open port. It answers once [`Listener::serve`] is called.
#[derive(Debug)]
pub struct Listener {
    port: Port,
    origins: Origins,
}

impl Listener {
    /// # Errors
    /// The configuration has a mistake, or the address cannot be used.
    pub async fn bind(config: Config) -> Result<Listener, Error> {
        config.validate()?;
        let certificate = config.read_certificate()?;
        let (socket, address) =
            listen::bind("the page", config.listen, config.insecure || certificate.is_some()).await?;
        let origins = Origins::new(config.origin()?, address, certificate.is_some());
        Ok(Listener { port: Port { socket, certificate, config }, origins })
    }

    /// The address of the page in browsers.
    pub fn url(&self) -> String {
        self.origins.first().to_string()
    }

    /// Serves until `tasks` is stopped.
    pub fn serve(self, login_methods: LoginMethods, tasks: &Tasks) -> Page {
        let url = self.url();
        let (authenticator, code) = Authenticator::new(login_methods);
        let authenticator = Arc::new(authenticator);
        let router = gateway::router(self.origins, Arc::clone(&authenticator));
        tasks.spawn("page", OnFailure::StopProcess, self.port.run(router, tasks.clone()));
        Page { url, code, authenticator }
    }
}

/// A page that is being served.
pub struct Page {
    url: String,
    code: Option<String>,
    authenticator: Arc<Authenticator>,
}

impl Page {
    /// The address of a path. It includes the login code, if there is one.
    pub fn link(&self, path: &str) -> String {
        // Browsers do not send what follows the #, so the code is in no log, and a preview of the link does not use it up.
        let code = self.code.as_ref().map(|code| format!("#code={code}")).unwrap_or_default();
        format!("{}{path}{code}", self.url)
    }

    /// Waits for the end of the link's session, and makes a new link. Returns false if nobody follows the link in time.
    pub async fn renew_link(&mut self) -> bool {
        if self.code.is_some() {
            self.code = self.authenticator.next_code().await;
        }
        self.code.is_some()
    }
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Page").field("url", &self.url).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Port {
    socket: TcpListener,
    certificate: Option<PublicCertificate>,
    config: Config,
}

impl Port {
    async fn run(mut self, router: Router, tasks: Tasks) {
        let (mut open, mut renewals) = (Connections::default(), interval(READ_CERTIFICATE_EVERY));
        loop {
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                _ = renewals.tick(), if self.certificate.is_some() => {
                    self.renew().await;
                    continue;
                }
                () = tasks.stopping() => return,
            };
            let Ok((stream, from)) = accepted else {
                sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            let Some(connection) = open.admit(from.ip(), tasks.child_token()) else { continue };
            let (router, certificate) = (router.clone(), self.certificate.clone());
            tasks.spawn("page connection", OnFailure::Log, async move {
                let served = Box::pin(async {
                    converse(secure(stream, certificate).await?, &router, &connection, WRITE_WITHIN).await
                });
                if let Some(Err(error)) = connection.closed.run_until_cancelled(served).await {
                    tracing::debug!(%from, %error, "a connection to the page has ended");
                }
            });
        }
    }

    async fn renew(&mut self) {
        let config = self.config.clone();
        let Ok(read) = spawn_blocking(move || config.read_certificate()).await else { return };
        match read {
            Ok(certificate) => self.certificate = certificate,
            Err(error) => tracing::warn!(%error, "the page keeps the certificate that it has read before"),
        }
    }
}

async fn secure(stream: TcpStream, certificate: Option<PublicCertificate>) -> io::Result<Stream> {
    stream.set_nodelay(true)?;
    match certificate {
        Some(certificate) => certificate.accept(stream).await,
        None => Ok(Box::new(stream)),
    }
}

/// Serves one connection. `axum::serve` is not used because it has no settings for timeouts or the buffer size.
async fn converse(
    stream: Stream,
    router: &Router,
    connection: &Arc<Connection>,
    write_within: Duration,
) -> io::Result<()> {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(write_within));
    let service = service_fn(|mut request: Request<_>| {
        request.extensions_mut().insert(Arc::clone(connection));
        router.clone().call(request)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN).max_buf_size(BUFFER_BYTES_MAX);
    http.serve_connection(TokioIo::new(Box::pin(stream)), service).await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn a_caller_that_reads_no_answer_loses_its_connection() {
        let address = "127.0.0.1:80".parse().unwrap();
        let (authenticator, _) = Authenticator::new(LoginMethods { by_link: None, by_token: None });
        let router = gateway::router(Origins::new(None, address, false), Arc::new(authenticator));
        let connection = Connections::default().admit(address.ip(), CancellationToken::new()).unwrap();
        let (mut caller, stream) = duplex(64);
        caller.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        let served = converse(Box::new(stream), &router, &connection, Duration::from_millis(10));
        let error = timeout(HEAD_WITHIN / 2, served).await.unwrap().unwrap_err();
        assert!(format!("{error:?}").contains("TimedOut"), "{error:?}");
    }
}
