//! The client, and the request path that all API methods share: endpoints, failover, idempotency keys and pagination.
//!
//! Each API method wraps its gRPC call in a closure, and passes it to `read`, `write` or `send_once`. All
//! three end in `retry_loop`, which tries one server at a time until the deadline. A read can always be
//! repeated. A write is repeated with the same idempotency key, so that the servers apply it at most once.

pub(crate) mod backoff;
pub(crate) mod config;
pub(crate) mod encoded;
pub(crate) mod endpoint;
pub(crate) mod endpoint_pool;
mod ingress;
pub(crate) mod pagination;
pub(crate) mod idempotency_key;
pub(crate) mod status;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_api::FieldMask;
use berth_api::bearer::Bearer;
use berth_api::status::RETRY_AWAITING_RESUME_MS;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::client::config::Config;
use crate::client::endpoint::{Connection, Endpoint};
use crate::client::endpoint_pool::EndpointPool;
use crate::client::idempotency_key::{IdempotencyKey, WriteKey};
use crate::client::status::{Cause, Failover, Verdict, classify};
use crate::error::{Error, Rejection, ServerFailure};
use crate::retry::{Candidates, Failure, GiveUp, RetryState};

/// The pause of a reconnecting client after a whole deadline has passed without a response.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Builds a closure that sends a clone of `request` over a connection: `call!(JobsClient::stop, request)`.
macro_rules! call {
    ($service:ident::$method:ident, $request:expr) => {
        |connection| {
            let request = Clone::clone(&$request);
            async move { $service::new(connection).$method(request).await }
        }
    };
}
pub(crate) use call;

/// A client for a Berth cluster. Cheap to clone; clones share their connections.
///
/// Any request can fail with [`Error::Unreachable`], [`Error::NoLeader`], [`Error::Overloaded`],
/// [`Error::Token`] or [`Error::Denied`]. Writes can also fail with [`Error::OutcomeUnknown`] or
/// [`Error::Full`]. Each method documents only its additional errors.
///
/// ```no_run
/// # async fn example() -> Result<(), berth_client::Error> {
/// use berth_client::{Client, Config};
///
/// let client = Client::connect(Config::new(["10.0.0.1:7070", "10.0.0.2:7070", "10.0.0.3:7070"]))?;
/// for node in client.nodes().collect().await? {
///     println!("{} runs {} tasks", node.name, node.attempts);
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Updates
/// Methods that take `paths` keep the settings that the caller does not mention. If `paths` is empty, the fields and
/// map keys that are set change. Otherwise exactly the listed fields change, and one without a value is reset: `limit`
/// replaces that map, `limit.memory` sets or removes one key, and `*` replaces everything.
#[derive(Debug, Clone)]
pub struct Client {
    pool: Arc<EndpointPool>,
    stale_ok: bool,
    reconnects: bool,
    /// The credentials of the caller whose requests this client forwards.
    relayed: Option<Arc<Bearer>>,
}

impl Client {
    /// Creates a client. Addresses are validated now, but connections are opened on first use. Requests must
    /// run in a Tokio runtime with time and I/O enabled.
    ///
    /// # Errors
    /// Returns [`Error::Endpoint`] if an address is invalid or none is configured.
    pub fn connect(config: Config) -> Result<Client, Error> {
        Ok(Client {
            pool: Arc::new(EndpointPool::new(config)?),
            stale_ok: false,
            reconnects: false,
            relayed: None,
        })
    }

    /// Returns a client that allows stale reads. Any member can serve them from its local state, even without
    /// a leader.
    #[must_use]
    pub fn with_stale_reads(&self) -> Client {
        Client { stale_ok: true, ..self.clone() }
    }

    /// Returns a client whose reads outlast an outage, for use in a polling loop. Waits, watches and followed logs
    /// already do.
    ///
    /// Once any server has responded to this client or a clone, a read is retried until its future is dropped,
    /// instead of failing with [`Error::Unreachable`], [`Error::NoLeader`], [`Error::Overloaded`] or
    /// [`Error::AwaitingResume`]. Writes keep their deadline. [`Client::exec`], [`Client::files`] and
    /// [`Client::snapshot`] cannot resume a broken stream.
    ///
    /// A read still fails if, for a whole deadline, every server belongs to another cluster or lacks the method.
    #[must_use]
    pub fn reconnecting(&self) -> Client {
        Client { reconnects: true, ..self.clone() }
    }

    pub(crate) fn is_reconnecting(&self) -> bool {
        self.reconnects
    }

    /// Returns a client that sends requests on behalf of a caller at address `from`, using the caller's
    /// token if it has one. Intended for a gateway on the same host as a server. Requests have only the token's
    /// permissions, not this process's.
    ///
    /// # Errors
    /// Returns [`Error::Token`] if any endpoint is not a Unix socket.
    pub fn relaying(&self, token: Option<&str>, from: IpAddr) -> Result<Client, Error> {
        if !self.pool.configured().iter().all(|endpoint| endpoint.is_local()) {
            let message = "tokens can only be forwarded over a server's Unix socket".to_owned();
            return Err(Error::Token(Rejection { code: String::new(), message }));
        }

        Ok(Client { relayed: Some(Arc::new(Bearer::relayed(token, from))), ..self.clone() })
    }

    /// Returns a connection to `endpoint` that sends this client's token.
    pub(crate) fn connection(&self, endpoint: &Endpoint) -> Connection {
        endpoint.connection(self.relayed.as_deref())
    }

    /// Returns true if any server has responded to this client or one of its clones.
    pub fn has_responded(&self) -> bool {
        self.pool.has_responded()
    }

    /// Returns the address of the server that responded last, which is tried first.
    pub fn preferred(&self) -> String {
        self.pool.preferred().name().to_owned()
    }

    pub fn config(&self) -> &Config {
        self.pool.config()
    }

    /// Returns true if stale reads are allowed.
    pub(crate) fn stale_ok(&self) -> bool {
        self.stale_ok
    }

    pub(crate) fn endpoints(&self) -> &EndpointPool {
        &self.pool
    }

    /// Sends a read-only request, retrying until it gets a response or the deadline passes.
    pub(crate) async fn read<R, F, A>(&self, request: F) -> Result<R, Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.send_with_failover(None, request).await.map(|(reply, _)| reply)
    }

    /// Sends a request that has no idempotency key and is unsafe to repeat. It is not retried once it may
    /// have reached a server, and then fails with [`Error::OutcomeUnknown`].
    pub(crate) async fn send_once<R, F, A>(&self, request: F) -> Result<R, Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.pool.probe_once().await;
        let state = PendingRequest { once: true, ..PendingRequest::new(&self.pool, None) };
        self.retry_loop(state, request).await.map(|(reply, _)| reply)
    }

    /// Sends a write, retrying with the same idempotency key.
    pub(crate) async fn write<R, F, A>(&self, key: impl Into<WriteKey>, request: F) -> Result<R, Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        let WriteKey { key, may_be_repeated } = key.into();
        let sent = self.send_with_failover(Some(key), request).await;
        sent.map(|(reply, _)| reply).map_err(|error| match error {
            // These errors prove only that this call was not applied. An earlier call may have used the same
            // key, so the outcome of the write is unknown.
            Error::Unreachable { tried } | Error::NoLeader { tried, .. } if may_be_repeated => {
                Error::OutcomeUnknown { key: Some(key), tried }
            }
            Error::Overloaded { message, .. } if may_be_repeated => {
                let tried = vec![ServerFailure { endpoint: self.preferred(), reason: message }];
                Error::OutcomeUnknown { key: Some(key), tried }
            }
            error => error,
        })
    }

    /// Sends a request with failover. Returns the response and the server that sent it.
    pub(crate) async fn send_with_failover<R, F, A>(
        &self,
        key: Option<IdempotencyKey>,
        request: F,
    ) -> Result<(R, Arc<Endpoint>), Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.pool.probe_once().await;
        self.retry_loop(PendingRequest::new(&self.pool, key), request).await
    }

    /// Sends a request until it succeeds, is rejected or runs out of time. During an outage, the read of a
    /// reconnecting client starts over with a new deadline instead of failing.
    async fn retry_loop<R, F, A>(
        &self,
        mut state: PendingRequest<'_>,
        request: F,
    ) -> Result<(R, Arc<Endpoint>), Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        loop {
            let endpoint = Arc::clone(state.retry.server());
            let timeout = self.config().attempt_timeout.min(state.remaining());
            let verdict = match tokio::time::timeout(timeout, request(self.connection(&endpoint))).await {
                Ok(Ok(reply)) => {
                    self.pool.prefer(&endpoint);
                    self.config().epoch.observe(reply.metadata());
                    return Ok((reply.into_inner(), endpoint));
                }
                Ok(Err(status)) => classify(&status),
                Err(_) => {
                    let maybe_applied = true;
                    Verdict::no_response(
                        format!("no response within {} ms", timeout.as_millis()),
                        maybe_applied,
                    )
                }
            };

            // Only the reads of a reconnecting client may wait beyond their deadline.
            let may_wait = self.reconnects && state.key.is_none() && !state.once;

            // A cluster that was restored from a backup may still recover the requested object when it is
            // resumed.
            let awaits_resume =
                matches!(&verdict, Verdict::Rejected(error) if matches!(**error, Error::AwaitingResume(_)));
            if may_wait && awaits_resume {
                self.pool.prefer(&endpoint);
                tokio::time::sleep(Duration::from_millis(RETRY_AWAITING_RESUME_MS)).await;
                // The deadline limits outages, and this server has responded.
                state.started = Instant::now();
                continue;
            }

            let Err(error) = state.handle_failure(verdict).await else { continue };
            let is_outage = match error {
                Error::Unreachable { .. } => state.common_cause != Some(Cause::Incompatible),
                Error::NoLeader { .. } | Error::Overloaded { .. } => true,
                _ => false,
            };
            if !(may_wait && is_outage && self.has_responded()) {
                return Err(error);
            }

            self.pool.report_outage(state.responses_before, &error);
            tokio::time::sleep(RECONNECT_DELAY.min(self.config().deadline)).await;

            // Start over at the server that was next in turn, not at the preferred one. Otherwise the same
            // hung servers could use up every deadline.
            let retry = RetryState::new(Arc::clone(state.retry.server()), false);
            state = PendingRequest { retry, ..PendingRequest::new(state.pool, None) };
        }
    }
}

pub(crate) fn update_mask(paths: &[String]) -> Option<FieldMask> {
    (!paths.is_empty()).then(|| FieldMask { paths: paths.to_vec() })
}

/// The state of one request across its attempts.
struct PendingRequest<'a> {
    pool: &'a EndpointPool,
    key: Option<IdempotencyKey>,
    /// If true, the request is never retried once it may have reached a server.
    once: bool,
    started: Instant,
    /// The pool's count of responses when the request started.
    responses_before: u64,
    /// The cause of all failures so far, or [`Cause::Other`] if they differ.
    common_cause: Option<Cause>,
    retry: RetryState<Arc<Endpoint>>,
    /// The latest failure from each server.
    tried: Vec<ServerFailure>,
}

impl PendingRequest<'_> {
    fn new(pool: &EndpointPool, key: Option<IdempotencyKey>) -> PendingRequest<'_> {
        let retry = RetryState::new(pool.preferred(), key.is_some());
        PendingRequest {
            pool,
            key,
            once: false,
            started: Instant::now(),
            responses_before: pool.responses(),
            common_cause: None,
            retry,
            tried: Vec::new(),
        }
    }

    /// Returns the time until the request's deadline. If no server has ever responded and nothing listens at
    /// the addresses tried so far, `refused_timeout` shortens the deadline, so that a wrong address fails
    /// quickly.
    fn remaining(&self) -> Duration {
        let config = self.pool.config();
        let no_server_listening =
            self.common_cause == Some(Cause::NotListening) && !self.pool.has_responded();
        let limit =
            if no_server_listening { config.deadline.min(config.refused_timeout) } else { config.deadline };
        limit.saturating_sub(self.started.elapsed())
    }

    /// Handles a failed attempt: selects the next server and backs off. Returns an error if the request
    /// should not be retried.
    async fn handle_failure(&mut self, verdict: Verdict) -> Result<(), Error> {
        let delay = match verdict {
            Verdict::Rejected(error) => {
                let inconclusive =
                    matches!(*error, Error::Internal(_) | Error::Full(_) | Error::NeverFits(_));
                match self.retry.on_rejected(inconclusive) {
                    Ok(()) => return Err(*error),
                    Err(why) => {
                        self.record_failure(error.to_string());
                        Err(why)
                    }
                }
            }
            Verdict::RetryLater { message, after } => match self.retry.on_overloaded(after, self.remaining())
            {
                Err(GiveUp::Overloaded) => return Err(Error::Overloaded { message, retry_after: after }),
                delay => {
                    self.record_cause(Cause::Other);
                    self.record_failure(message);
                    delay
                }
            },
            Verdict::Failover(elsewhere) => self.fail_over(elsewhere),
        };

        match delay {
            Ok(delay) => {
                tokio::time::sleep(delay).await;
                Ok(())
            }
            Err(why) => Err(self.final_error(why)),
        }
    }

    fn fail_over(&mut self, why: Failover) -> Result<Duration, GiveUp> {
        let Failover { reason, leader, no_leader, maybe_applied, cause } = why;
        self.record_cause(cause);
        tracing::debug!(endpoint = self.retry.server().name(), reason, "trying another server");
        self.record_failure(reason);

        if self.once && maybe_applied {
            return Err(GiveUp::OutcomeUnknown);
        }

        let options = Candidates {
            leader: leader.and_then(|address| self.pool.resolve_hint(&address)),
            next: self.pool.after(self.retry.server()),
            servers: self.pool.configured().len(),
        };
        let failure = Failure { no_leader, maybe_applied };
        let jitter = IdempotencyKey::random().bytes()[0];
        self.retry.fail_over(failure, options, self.remaining(), jitter)
    }

    fn record_cause(&mut self, cause: Cause) {
        let is_common = self.common_cause.is_none_or(|earlier| earlier == cause);
        self.common_cause = Some(if is_common { cause } else { Cause::Other });
    }

    fn record_failure(&mut self, reason: String) {
        let out_of_time = self.remaining().is_zero();
        let endpoint = self.retry.server().name();
        match self.tried.iter_mut().find(|tried| tried.endpoint == endpoint) {
            // Keep the server's previous error, which says more than an attempt that was cut short by the
            // deadline.
            Some(_) if out_of_time => {}
            Some(tried) => tried.reason = reason,
            None => self.tried.push(ServerFailure { endpoint: endpoint.to_owned(), reason }),
        }
    }

    fn final_error(&mut self, why: GiveUp) -> Error {
        let tried = std::mem::take(&mut self.tried);
        match why {
            GiveUp::OutcomeUnknown => Error::OutcomeUnknown { key: self.key, tried },
            GiveUp::NoLeader => Error::NoLeader { tried, waited: self.started.elapsed() },
            GiveUp::Unreachable | GiveUp::Overloaded => Error::Unreachable { tried },
        }
    }
}
