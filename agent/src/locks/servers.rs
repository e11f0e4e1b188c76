//! The gRPC client through which the service proxy forwards tasks' calls for keys, sessions and locks.
//!
//! A service's leader loses its lock, and is killed, unless it renews its session in time. It cannot wait for
//! a frozen server to time out, so reads and renewals are *hedged* (Dean and Barroso, "The Tail at Scale"):
//! the server that answered last is asked at once, the second after 250 ms, the third after 500 ms, and the
//! first answer wins. A write must not be applied twice, so a hedged read first finds a working server, and
//! the write goes only to that one.
//!
//! Each tenant has connections of its own. HTTP/2 implementations close a connection on which many streams are reset
//! (CVE-2023-44487), and a task can cause that by abandoning its requests.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_proto::agent::kv_write_request::Write;
use berth_proto::agent::locks_client::LocksClient;
use berth_proto::agent::{
    KvReadReply, KvReadRequest, KvWriteReply, KvWriteRequest, RenewSessionReply, RenewSessionRequest,
};
use berth_proto::bearer::Bearer;
use berth_proto::convert::status;
use berth_proto::v1::ErrorCode;
use berth_tls::{Connector, Credentials, Dialer};
use futures_util::future::select_all;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::Error;
use crate::clock::{BootTime, Now};
use crate::servers::{ServerChannel, endpoint, is_local, load_signed_epoch, servers_in};

/// How long a server has to answer before the next one is asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Long enough for an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE: Duration = Duration::from_secs(3);
/// A tenant's connections are closed when no call has begun for this long, once those in progress have ended.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The preferred server is forgotten after this many reloads, because it may be a distant standby.
const RELOADS_PER_PREFERENCE: u64 = 60;
/// The maximum number of concurrent calls to one server; further ones wait. Together with [`WATCHES_MAX`],
/// this stays within what a server accepts from one node.
const CALLS_MAX: usize = 256;
/// The maximum number of concurrent blocking reads (long polls). Further ones return the current value after
/// at most [`DEGRADED_WAIT`]. Consul's clients must expect such early returns anyway.
const WATCHES_MAX: usize = 512;
const DEGRADED_WAIT: Duration = Duration::from_secs(1);
/// The key that `find_server` reads to test a server. One that does not exist is cheapest.
const PROBE_KEY: &str = ".probe";

#[derive(Debug, Clone)]
struct Client {
    locks: LocksClient<ServerChannel>,
    /// Per server, so that calls that hang on an unreachable one delay no renewal.
    calls: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct Renewal {
    pub(super) sent: BootTime,
    pub(super) reply: RenewSessionReply,
}

#[derive(Debug)]
pub(super) struct Servers {
    dir: PathBuf,
    keys: Option<PathBuf>,
    pool: Mutex<Pool>,
    watches: Semaphore,
}

/// One tenant's connections to the servers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Connections<'a> {
    servers: &'a Servers,
    tenant: &'a str,
}

#[derive(Debug, Default)]
struct Pool {
    settings: Settings,
    /// `None` until the settings have been loaded.
    credentials: Option<(Dialer, Bearer)>,
    /// The permits for calls, by address.
    calls: BTreeMap<String, Arc<Semaphore>>,
    /// By tenant and address, with the time of their last use.
    clients: BTreeMap<(String, String), (Client, Instant)>,
    /// The address of the server that answered last.
    preferred: String,
    last_error: Option<String>,
}

/// What the agent has saved. A change replaces all connections.
#[derive(Debug, Default, PartialEq, Eq)]
struct Settings {
    addresses: Vec<String>,
    certificate: Option<Vec<u8>>,
    epoch: Option<String>,
}

impl Servers {
    pub(super) fn new(dir: PathBuf, keys: Option<PathBuf>) -> Servers {
        Servers { dir, keys, pool: Mutex::default(), watches: Semaphore::new(WATCHES_MAX) }
    }

    /// Keeps reloading the settings that the agent saves, and closes idle connections.
    pub(super) async fn follow(&self) {
        for reloads in 0..=u64::MAX {
            if reloads.is_multiple_of(RELOADS_PER_PREFERENCE) {
                self.pool().preferred.clear();
            }
            self.pool().clients.retain(|_, (_, used)| used.elapsed() < IDLE_TIMEOUT);

            if let Err(error) = self.reload().await {
                self.pool().last_error = Some(format!("cannot load the node's settings: {error}"));
            }
            sleep(RELOAD_INTERVAL).await;
        }
    }

    async fn reload(&self) -> io::Result<()> {
        let dir = self.dir.clone();
        let keys = self.keys.clone();
        let read = move || {
            let keys = match keys {
                Some(path) => Credentials::open(&path).map_err(io::Error::other)?,
                None => None,
            };
            let addresses = servers_in(&dir)?;
            let epoch = dir.parent().map(load_signed_epoch).transpose()?.unwrap_or_default();
            io::Result::Ok((addresses, keys, epoch))
        };
        let (addresses, keys, epoch) = spawn_blocking(read).await??;

        let certificate = keys.as_ref().map(Credentials::certificate_der);
        let settings = Settings { addresses, certificate, epoch: epoch.text() };
        if self.pool().settings == settings {
            return Ok(());
        }

        let dialer = match &keys {
            Some(keys) => berth_tls::dialer(keys.fingerprint(), Some(keys))?,
            None if self.keys.is_some() => return Err(io::ErrorKind::NotFound.into()),
            None => Dialer::Plain,
        };
        let mut bearer = Bearer::default();
        bearer.epoch = epoch;

        let permits = |address: &String| (address.clone(), Arc::new(Semaphore::new(CALLS_MAX)));
        let mut pool = self.pool();
        pool.calls = settings.addresses.iter().map(permits).collect();
        pool.clients.clear();
        pool.credentials = Some((dialer, bearer));
        pool.settings = settings;
        Ok(())
    }

    pub(super) fn connections_of<'a>(&'a self, tenant: &'a str) -> Connections<'a> {
        Connections { servers: self, tenant }
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pool {
    /// Returns a tenant's client for a server, which connects on first use.
    fn client(&mut self, tenant: &str, address: &str) -> Option<Client> {
        let key = (tenant.to_owned(), address.to_owned());
        let client = match self.clients.remove(&key) {
            Some((client, _)) => client,
            None => self.new_client(address)?,
        };
        self.clients.insert(key, (client.clone(), Instant::now()));
        Some(client)
    }

    fn new_client(&self, address: &str) -> Option<Client> {
        let (dialer, bearer) = self.credentials.clone()?;
        let endpoint = endpoint(address).ok()?.connect_timeout(CALL_TIMEOUT).keep_alive_while_idle(true);
        let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
        let channel = if is_local(address) {
            endpoint.connect_lazy()
        } else {
            endpoint.connect_with_connector_lazy(Connector(dialer))
        };

        Some(Client {
            locks: LocksClient::with_interceptor(channel, bearer),
            calls: Arc::clone(self.calls.get(address)?),
        })
    }
}

impl Connections<'_> {
    pub(super) async fn renew(&self, attempt: u64, restarts: u32, session: u64) -> Result<Renewal, Error> {
        self.hedge(|mut client| async move {
            let sent = Now::read().boot;
            let request = RenewSessionRequest { attempt, session, restarts };
            let reply = client.locks.renew(request).await?.into_inner();
            Ok(Renewal { sent, reply })
        })
        .await
    }

    pub(super) async fn read(&self, request: KvReadRequest) -> Result<KvReadReply, Error> {
        // A nonzero index asks to wait for a change after that index.
        if request.index > 0
            && let Some(reply) = self.watch(request.clone()).await
        {
            return Ok(reply);
        }

        self.hedge(|mut client| {
            let request = KvReadRequest { index: 0, wait_ms: 0, ..request.clone() };
            async move { Ok(client.locks.read(request).await?.into_inner()) }
        })
        .await
    }

    /// Makes a blocking read on one server. Returns `None` if an ordinary read must take its place.
    async fn watch(&self, request: KvReadRequest) -> Option<KvReadReply> {
        let wait = Duration::from_millis(request.wait_ms);
        let Ok(_permit) = self.servers.watches.try_acquire() else {
            sleep(wait.min(DEGRADED_WAIT)).await;
            return None;
        };

        let mut client = self.find_server(request.attempt, request.restarts).await.ok()?;
        let answer = timeout(wait + HEDGE_DELAY, client.locks.read(request)).await;
        let Ok(Ok(reply)) = answer else { return None };
        Some(reply.into_inner())
    }

    /// Sends a write once, unless it is idempotent.
    pub(super) async fn write(&self, request: KvWriteRequest) -> Result<KvWriteReply, Error> {
        if let Some(Write::DestroySession(_)) = request.write {
            // The node cancels a leader's kill deadline (its fence) only when it sees the reply. A lost reply
            // would thus kill a leader that has stepped down properly, so try once more.
            return match self.write_once(request.clone()).await {
                Err(Error::OutcomeUnknown(cause)) => {
                    self.write_once(request).await.map_err(|_| Error::OutcomeUnknown(cause))
                }
                result => result,
            };
        }

        self.write_once(request).await
    }

    async fn write_once(&self, request: KvWriteRequest) -> Result<KvWriteReply, Error> {
        let mut client = self.find_server(request.attempt, request.restarts).await?;
        let _permit = client.calls.acquire().await;

        match timeout(CALL_TIMEOUT, client.locks.write(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            // A status with one of Berth's error codes is a server's answer. Any other may come from the
            // transport, after the write was applied.
            Ok(Err(status)) if is_final(&status) || error_code(&status).is_some() => {
                Err(Error::Rejected(status))
            }
            Ok(Err(status)) => Err(Error::OutcomeUnknown(status.message().to_owned())),
            Err(_) => Err(Error::OutcomeUnknown("the server did not answer".to_owned())),
        }
    }

    /// Returns a server that has just answered a read, and so can reach a quorum.
    async fn find_server(&self, attempt: u64, restarts: u32) -> Result<Client, Error> {
        self.hedge(|mut client| async move {
            let probe =
                KvReadRequest { attempt, restarts, key: PROBE_KEY.to_owned(), ..KvReadRequest::default() };
            match client.locks.read(probe).await {
                Err(status) if error_code(&status) != Some(ErrorCode::Overloaded) => Err(status),
                // `Overloaded` also shows that the server responds, and the rate limit for reads must not
                // block writes.
                Ok(_) | Err(_) => Ok(client),
            }
        })
        .await
    }

    /// Makes an idempotent call on more and more servers, until one answers.
    async fn hedge<T, F>(&self, call: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let race = async {
            let mut calls = Vec::new();
            for (position, address) in (0_u32..).zip(self.addresses().await) {
                calls.push(Box::pin(self.retry(address, HEDGE_DELAY * position, &call)));
            }
            select_all(calls).await.0
        };

        timeout(CALL_TIMEOUT, race).await.unwrap_or_else(|_| {
            let last_error = self.pool().last_error.clone();
            Err(Error::Unavailable(last_error.unwrap_or_else(|| "timed out".to_owned())))
        })
    }

    /// After `delay`, repeats a call to one server until it succeeds or is rejected for good.
    async fn retry<T, F>(
        &self,
        address: String,
        delay: Duration,
        call: &impl Fn(Client) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Status>>,
    {
        sleep(delay).await;

        loop {
            let client = self.pool().client(self.tenant, &address);
            if let Some(client) = client {
                let _permit = client.calls.acquire().await;
                match call(client.clone()).await {
                    Ok(reply) => {
                        let mut pool = self.pool();
                        pool.preferred = address;
                        pool.last_error = None;
                        return Ok(reply);
                    }
                    Err(status) if is_final(&status) => return Err(Error::Rejected(status)),
                    Err(status) => self.pool().last_error = Some(status.message().to_owned()),
                }
            }

            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until there are addresses, and returns them with the preferred one first.
    async fn addresses(&self) -> Vec<String> {
        loop {
            let mut addresses = self.pool().settings.addresses.clone();
            if !addresses.is_empty() {
                let pool = self.pool();
                addresses.sort_by_key(|address| *address != pool.preferred);
                return addresses;
            }

            sleep(RETRY_DELAY).await;
        }
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.servers.pool()
    }
}

pub(super) fn error_code(status: &Status) -> Option<ErrorCode> {
    status::from_status(status).map(|detail| detail.error())
}

/// Returns true if every server would give this answer.
fn is_final(status: &Status) -> bool {
    matches!(status.code(), Code::InvalidArgument | Code::NotFound)
}

#[cfg(test)]
mod tests;
