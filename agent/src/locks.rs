//! `berth:8500`: the sessions, keys and locks of a service, through a subset of Consul's HTTP API (`docs/design/services.md`).
//!
//! ```text
//!   task ──> proxy ──> consul (HTTP) ──> instance ──> servers (gRPC)
//!                                           └──> the deadline of the task's fence
//! ```
//! This code runs in the proxy process, so restarting the agent causes no failover.

mod consul;
mod instance;
pub mod leader_fence;
mod servers;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use berth_proxy::{Builtin, Task};
use berth_types::assignment::VirtualIp;
use berth_types::kv::VALUE_BYTES_MAX;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use consul::{Call, Reply};
use instance::Instance;
pub(crate) use instance::Location;
use servers::Servers;

/// The name of [`VirtualIp::PROXY`] in hosts files.
pub(crate) const HOSTNAME: &str = "berth";
const PORT: u16 = 8500;
/// These limits bound the memory for bodies. A connection over either gets status 429.
const CONNECTIONS_PER_ATTEMPT_MAX: usize = 16;
const CONNECTIONS_PER_TENANT_MAX: usize = 128;
const HEAD_BYTES_MAX: usize = 16 << 10;
/// How long a client may take to send its next request, and then its body.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("`{0}` is not supported; use /v1/kv/KEY, or PUT /v1/session/create, renew/ID or destroy/ID")]
    Unsupported(String),
    #[error("the body exceeds {VALUE_BYTES_MAX} bytes; store large values elsewhere")]
    TooLarge,
    #[error(
        "only the instances of a service can use its sessions and keys; run this in one, with `berth exec`"
    )]
    NotAnInstance,
    #[error(
        "an instance can have {CONNECTIONS_PER_ATTEMPT_MAX} connections to this API, and a tenant's group \
         {CONNECTIONS_PER_TENANT_MAX} on each node; close some"
    )]
    TooManyConnections,
    #[error("the session has ended or belongs to another instance; create a new one")]
    UnknownSession,
    /// Clients recognize the first two words.
    #[error("invalid session: it has ended or belongs to another instance; create a new one")]
    InvalidSession,
    #[error("cannot confirm that this instance still holds the leader lock; try again")]
    Unconfirmed,
    #[error("cannot set up fencing for this instance: {0}")]
    Fence(#[from] io::Error),
    #[error("cannot reach a quorum of servers: {0}; try again")]
    Unavailable(String),
    #[error("cannot tell whether the write was applied: {0}; read the key, or try again")]
    OutcomeUnknown(String),
    #[error("{}", .0.message())]
    Rejected(tonic::Status),
}

#[derive(Debug)]
pub struct LockApi {
    servers: Servers,
    /// The caller on each admitted connection.
    callers: Mutex<Vec<Weak<Instance>>>,
}

impl LockApi {
    /// Creates the API for the proxy with this directory and these credentials. It needs [`LockApi::run`].
    pub fn new(dir: PathBuf, keys: Option<PathBuf>) -> Arc<LockApi> {
        if let Err(error) = berth_shim::fence::recover() {
            tracing::error!(%error, "cannot restart the watchdog of a lock holder");
        }
        Arc::new(LockApi { servers: Servers::new(dir, keys), callers: Mutex::default() })
    }

    /// Follows the servers' addresses and the node's credentials. Never returns.
    pub async fn run(&self) {
        self.servers.follow().await;
    }

    fn admit(&self, task: Arc<Task>) -> Result<Arc<Instance>, Error> {
        let instance = Arc::new(Instance::new(task)?);
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        callers.retain(|caller| caller.strong_count() > 0);

        let open: Vec<Arc<Instance>> = callers.iter().filter_map(Weak::upgrade).collect();
        let of_attempt = open.iter().filter(|caller| caller.task.attempt == instance.task.attempt).count();
        let owners = open.iter().map(|caller| berth_shares::name_in(&caller.task.tenant));
        let tenant = berth_shares::name_in(&instance.task.tenant);
        if of_attempt >= CONNECTIONS_PER_ATTEMPT_MAX
            || !berth_shares::has_room(tenant, owners, CONNECTIONS_PER_TENANT_MAX)
        {
            return Err(Error::TooManyConnections);
        }

        callers.push(Arc::downgrade(&instance));
        Ok(instance)
    }

    async fn answer(&self, instance: &Instance, request: Request<Incoming>) -> Result<Reply, Error> {
        let (head, body) = request.into_parts();
        let body = match timeout(CLIENT_TIMEOUT, Limited::new(body, VALUE_BYTES_MAX).collect()).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => return Err(Error::TooLarge),
            Ok(Err(_)) | Err(_) => return Err(Error::Invalid("the body is incomplete".to_owned())),
        };

        let servers = &self.servers.connections_of(&instance.task.tenant);
        Ok(match Call::parse(&head.method, &head.uri, body)? {
            Call::Read { request, raw } => consul::entries(&instance.read(servers, request).await?, raw),
            Call::Write(write) => consul::outcome(&instance.write(servers, write).await?),
            Call::Renew(id) => {
                let options = instance.renew(servers, id).await?.ok_or(Error::UnknownSession)?;
                consul::session(id, &options)
            }
        })
    }
}

impl Builtin for LockApi {
    fn address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(VirtualIp::PROXY.address(), PORT)
    }

    fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        caller: Arc<Task>,
        retired: CancellationToken,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let api = &self;
            let admitted = &self.admit(caller);
            let service = service_fn(|request| async move {
                Ok::<_, Infallible>(match admitted {
                    Ok(instance) => Box::pin(api.answer(instance, request))
                        .await
                        .unwrap_or_else(|error| consul::error(&error)),
                    Err(error) => consul::error(error),
                })
            });

            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(CLIENT_TIMEOUT)
                .max_buf_size(HEAD_BYTES_MAX)
                .keep_alive(admitted.is_ok())
                .title_case_headers(true)
                .serve_connection(TokioIo::new(stream), service);

            // A retired proxy finishes the request in progress, and then closes the connection.
            let mut connection = pin!(connection);
            if retired.run_until_cancelled(connection.as_mut()).await.is_none() {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
            }
        })
    }
}
