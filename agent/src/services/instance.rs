//! Access to a running attempt of a service. Errors are messages for its owner, and quote nothing that it sent.

use std::io;
use std::sync::Arc;

use berth_executors::inspect::{AttemptRef, Inspector};
use berth_proxy::Addresses;
use berth_shim::cgroup::LiveUsage;
use berth_shim::progress::Progress;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ServiceTask;
use berth_types::time::Millis;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, CONNECTION, HOST, USER_AGENT};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;

use crate::clock::BootTime;
use crate::network::ServiceNetwork;
use crate::supervisor::AttemptLocation;

/// The maximum size of a response's status line and headers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Why a check or a scrape has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot connect to port `{port}`: the task has no address")]
    NoAddress { port: String },
    #[error("cannot connect to port `{port}`: {}", source.kind())]
    Connect { port: String, source: io::Error },
    #[error("cannot GET {path}: {source}")]
    InvalidRequest { path: String, source: hyper::http::Error },
    #[error("cannot GET {path}: {source}")]
    Request { path: String, source: hyper::Error },
    #[error(transparent)]
    Body(hyper::Error),
    #[error("timed out after {0}")]
    Timeout(Millis),
    /// The instance was reached, but its response or the end of its command is not the required one.
    #[error("{0}")]
    Unexpected(String),
}

#[derive(Debug)]
pub(super) struct Instance {
    pub(super) attempt: AttemptHandle,
    pub(super) restarts: u32,
    pub(super) location: AttemptLocation,
    pub(super) service: ServiceTask,
    pub(super) started: BootTime,
    pub(super) inspector: Arc<dyn Inspector>,
    pub(super) network: Option<Arc<ServiceNetwork>>,
}

impl Instance {
    /// Connects to a declared port. Checks and scrapes open no other connections, and the node chooses the address.
    pub(super) async fn connect(&self, port: &str) -> Result<TcpStream, Error> {
        let find = || {
            let address = self.network.as_ref().and_then(|network| network.port_address(self.attempt, port));
            address.ok_or_else(|| Error::NoAddress { port: port.to_owned() })
        };
        let stream = TcpStream::connect(find()?).await;
        // If the task has ended meanwhile, its address may belong to another one.
        find()?;

        let failed = |source| Error::Connect { port: port.to_owned(), source };
        let mut stream = stream.map_err(failed)?;
        if self.service.port(port).is_some_and(|port| port.proxy_protocol) {
            let client = stream.local_addr().map_err(failed)?;
            let server = stream.peer_addr().map_err(failed)?;
            let header = Addresses { client, server }.proxy_header().map_err(failed)?;
            stream.write_all(&header).await.map_err(failed)?;
        }
        Ok(stream)
    }

    /// Sends a GET request, and keeps the connection open until `read` returns. Redirects are not followed.
    pub(super) async fn get<T, F: Future<Output = Result<T, Error>>>(
        &self,
        port: &str,
        path: &str,
        host: Option<&str>,
        read: impl FnOnce(Response<Incoming>) -> F,
    ) -> Result<T, Error> {
        let failed = |source| Error::Request { path: path.to_owned(), source };
        let request = Request::get(path)
            .header(HOST, host.unwrap_or("localhost"))
            .header(USER_AGENT, "berth-agent")
            .header(ACCEPT, "text/plain;version=0.0.4, */*;q=0.1")
            .header(CONNECTION, "close")
            .body(String::new())
            .map_err(|source| Error::InvalidRequest { path: path.to_owned(), source })?;

        let stream = TokioIo::new(self.connect(port).await?);
        let (mut sender, connection) =
            http1::Builder::new().max_buf_size(HEAD_BYTES_MAX).handshake(stream).await.map_err(failed)?;

        let exchange = async { read(sender.send_request(request).await.map_err(failed)?).await };
        // The exchange reports the connection's errors.
        let drive = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            result = exchange => result,
            never = drive => never,
        }
    }

    /// Runs `work` on the blocking pool, so that a slow disk cannot stall the threads that send heartbeats.
    pub(super) async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Inspector, AttemptRef<'_>) -> T + Send + 'static,
    ) -> Option<T> {
        let inspector = Arc::clone(&self.inspector);
        let AttemptLocation { name, dir, .. } = self.location.clone();
        spawn_blocking(move || work(&*inspector, AttemptRef { name: &name, dir: &dir })).await.ok()
    }

    pub(super) async fn usage(&self) -> Option<LiveUsage> {
        self.with_files(|inspector, attempt| inspector.usage(attempt)).await?.await
    }

    /// Returns the metrics that the task has reported through `BERTH_SOCK`. A value that is not a number is NaN.
    pub(super) async fn reported_metrics(&self) -> Vec<(String, f64)> {
        let progress = match self.with_files(|_, attempt| Progress::load(attempt.dir)).await.transpose() {
            Ok(progress) => progress.flatten(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the metrics that an instance has reported");
                None
            }
        };

        let metrics = progress.unwrap_or_default().metrics.into_iter();
        metrics.map(|(name, value)| (name, value.parse().unwrap_or(f64::NAN))).collect()
    }
}
