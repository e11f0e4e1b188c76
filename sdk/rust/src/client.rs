//! The client, and the request path that all API methods share: endpoints, failover, idempotency keys and pagination.

pub(crate) mod backoff;
pub(crate) mod config;
pub(crate) mod encoded;
pub(crate) mod endpoint;
pub(crate) mod endpoint_pool;
pub(crate) mod pagination;
pub(crate) mod request_key;
pub(crate) mod status;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::bearer::Bearer;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::client::config::Config;
use crate::client::endpoint::{Connection, Endpoint};
use crate::client::endpoint_pool::EndpointPool;
use crate::client::request_key::RequestKey;
use crate::client::status::{Elsewhere, Verdict, judge};
use crate::error::{Error, Refusal, Tried};
use crate::round::{GivenUp, Options, Passed, Round};

/// Makes the function that sends a copy of a request over a connection: `call!(JobsClient::stop, request)`.
macro_rules! call {
    ($service:ident::$method:ident, $request:expr) => {
        |connection| {
            let request = Clone::clone(&$request);
            async move { $service::new(connection).$method(request).await }
        }
    };
}
pub(crate) use call;

/// A connection to a cluster. Cheap to clone; clones share their connections.
///
/// Every read can fail with [`Error::Unreachable`], [`Error::NoLeader`], [`Error::Overloaded`], [`Error::Token`] or
/// [`Error::Denied`], and every write also with [`Error::OutcomeUnknown`] or [`Error::Full`].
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
#[derive(Debug, Clone)]
pub struct Client {
    pool: Arc<EndpointPool>,
    stale_ok: bool,
    /// The caller whose requests this client passes on.
    relayed: Option<Arc<Bearer>>,
}

impl Client {
    /// Checks the addresses, and connects at the first request. Make requests within a tokio runtime with
    /// time and I/O enabled.
    ///
    /// # Errors
    /// [`Error::Endpoint`] when an address is not valid, or when there is none.
    pub fn connect(config: Config) -> Result<Client, Error> {
        Ok(Client { pool: Arc::new(EndpointPool::new(config)?), stale_ok: false, relayed: None })
    }

    /// The same client, but every member answers its reads from its present state, even without a leader. The
    /// answers may be old.
    #[must_use]
    pub fn reading_stale(&self) -> Client {
        Client { stale_ok: true, ..self.clone() }
    }

    /// The same client for a gateway beside a server: it shows the token that a caller has sent from the address `from`.
    /// Requests have the rights of that token, and none of this process.
    ///
    /// # Errors
    /// [`Error::Token`] when the text is no token, or when this client reaches a server in another way than by its socket.
    pub fn relaying(&self, token: &str, from: IpAddr) -> Result<Client, Error> {
        let refuse = |message: String| Error::Token(Refusal { code: String::new(), message });
        if !self.pool.configured().iter().all(|endpoint| endpoint.is_local()) {
            return Err(refuse("tokens of others are passed on only over the socket of a server".to_owned()));
        }
        let bearer = Bearer::relayed(token, from).map_err(|error| refuse(error.to_string()))?;
        Ok(Client { relayed: Some(Arc::new(bearer)), ..self.clone() })
    }

    /// The connection to a server, with the token that this client shows.
    pub(crate) fn connection(&self, endpoint: &Endpoint) -> Connection {
        endpoint.connection(self.relayed.as_deref())
    }

    /// Whether any server has answered this client or a clone of it.
    pub fn has_answered(&self) -> bool {
        self.pool.has_answered()
    }

    /// The address of the server that is asked first, because it answered last.
    pub fn preferred(&self) -> String {
        self.pool.preferred().name().to_owned()
    }

    pub fn config(&self) -> &Config {
        self.pool.config()
    }

    /// Whether any member may answer reads.
    pub(crate) fn stale_ok(&self) -> bool {
        self.stale_ok
    }

    pub(crate) fn endpoints(&self) -> &EndpointPool {
        &self.pool
    }

    /// Sends a request that changes nothing, until there is an answer or the deadline has passed.
    pub(crate) async fn read<R, F, A>(&self, request: F) -> Result<R, Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.ask(None, request).await.map(|(reply, _)| reply)
    }

    /// Like [`Client::read`], for requests that do something and carry no key: none is sent again if it may have arrived.
    pub(crate) async fn once<R, F, A>(&self, request: F) -> Result<R, Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.pool.meet().await;
        let asking = Request { once: true, ..Request::new(&self.pool, None) };
        self.ask_on(asking, request).await.map(|(reply, _)| reply)
    }

    /// Like [`Client::read`], for requests that carry `key`.
    pub(crate) async fn write<R, F, A>(&self, key: RequestKey, request: F) -> Result<R, Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.ask(Some(key), request).await.map(|(reply, _)| reply)
    }

    /// Asks one server after the other. Returns the answer with the server that gave it.
    pub(crate) async fn ask<R, F, A>(
        &self,
        key: Option<RequestKey>,
        request: F,
    ) -> Result<(R, Arc<Endpoint>), Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        self.pool.meet().await;
        self.ask_on(Request::new(&self.pool, key), request).await
    }

    async fn ask_on<R, F, A>(&self, mut asking: Request<'_>, request: F) -> Result<(R, Arc<Endpoint>), Error>
    where
        F: Fn(Connection) -> A,
        A: Future<Output = Result<Response<R>, Status>>,
    {
        loop {
            let endpoint = Arc::clone(asking.round.server());
            let time = self.config().attempt_timeout.min(asking.remaining());
            let verdict = match tokio::time::timeout(time, request(self.connection(&endpoint))).await {
                Ok(Ok(reply)) => {
                    self.pool.prefer(&endpoint);
                    self.config().epoch.learn(reply.metadata());
                    return Ok((reply.into_inner(), endpoint));
                }
                Ok(Err(status)) => judge(&status),
                Err(_) => Verdict::unanswered(format!("no answer within {} ms", time.as_millis()), true),
            };
            asking.go_on(verdict).await?;
        }
    }
}

/// A request with its start time, its answers so far, and the round that decides what to do next.
struct Request<'a> {
    pool: &'a EndpointPool,
    key: Option<RequestKey>,
    /// It is not sent again if it may have arrived.
    once: bool,
    began: Instant,
    /// Nothing listened at any of the servers that were asked.
    only_refusals: Option<bool>,
    round: Round<Arc<Endpoint>>,
    /// The latest answer of each server that was asked.
    tried: Vec<Tried>,
}

impl Request<'_> {
    fn new(pool: &EndpointPool, key: Option<RequestKey>) -> Request<'_> {
        let round = Round::new(pool.preferred(), key.is_some());
        Request {
            pool,
            key,
            once: false,
            began: Instant::now(),
            only_refusals: None,
            round,
            tried: Vec::new(),
        }
    }

    fn remaining(&self) -> Duration {
        let config = self.pool.config();
        let nobody_is_there = self.only_refusals == Some(true) && !self.pool.has_answered();
        let limit = if nobody_is_there { config.deadline.min(config.refusals) } else { config.deadline };
        limit.saturating_sub(self.began.elapsed())
    }

    /// Chooses the next server and waits before it is asked. Returns an error if the request is given up.
    async fn go_on(&mut self, verdict: Verdict) -> Result<(), Error> {
        let pause = match verdict {
            Verdict::Refused(error) => {
                let blind = matches!(*error, Error::Internal(_) | Error::Full(_) | Error::NeverFits(_));
                match self.round.refused(blind) {
                    Ok(()) => return Err(*error),
                    Err(why) => {
                        self.note(error.to_string());
                        Err(why)
                    }
                }
            }
            Verdict::Later { message, after } => match self.round.later(after, self.remaining()) {
                Err(GivenUp::Overloaded) => return Err(Error::Overloaded { message, retry_after: after }),
                pause => {
                    self.note(message);
                    pause
                }
            },
            Verdict::Elsewhere(elsewhere) => self.elsewhere(elsewhere),
        };
        match pause {
            Ok(pause) => {
                tokio::time::sleep(pause).await;
                Ok(())
            }
            Err(why) => Err(self.given_up(why)),
        }
    }

    fn elsewhere(&mut self, why: Elsewhere) -> Result<Duration, GivenUp> {
        let Elsewhere { answer, leader, no_leader, maybe_applied, refused } = why;
        self.only_refusals = Some(refused && self.only_refusals.unwrap_or(true));
        tracing::debug!(endpoint = self.round.server().name(), answer, "asking another server");
        self.note(answer);
        if self.once && maybe_applied {
            return Err(GivenUp::Unreachable);
        }
        let options = Options {
            leader: leader.and_then(|address| self.pool.at_address(&address)),
            following: self.pool.after(self.round.server()),
            servers: self.pool.configured().len(),
        };
        let chance = RequestKey::random().bytes()[0];
        self.round.elsewhere(Passed { no_leader, maybe_applied }, options, self.remaining(), chance)
    }

    fn note(&mut self, answer: String) {
        let out_of_time = self.remaining().is_zero();
        let endpoint = self.round.server().name();
        match self.tried.iter_mut().find(|tried| tried.endpoint == endpoint) {
            // A request that had no more time says less than the one before it.
            Some(_) if out_of_time => {}
            Some(tried) => tried.answer = answer,
            None => self.tried.push(Tried { endpoint: endpoint.to_owned(), answer }),
        }
    }

    fn given_up(&mut self, why: GivenUp) -> Error {
        let tried = std::mem::take(&mut self.tried);
        match (why, self.key) {
            (GivenUp::OutcomeUnknown, Some(key)) => Error::OutcomeUnknown { key, tried },
            (GivenUp::NoLeader, _) => Error::NoLeader { tried, waited: self.began.elapsed() },
            (GivenUp::OutcomeUnknown | GivenUp::Unreachable | GivenUp::Overloaded, _) => {
                Error::Unreachable { tried }
            }
        }
    }
}
