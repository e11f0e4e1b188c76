//! The open connections of one listener, and the eviction policy.
//!
//! Anyone who can reach a port can open connections, so the number and memory of unauthenticated ones are
//! limited. Refusing new connections at the limit would let an attacker lock everyone out. Instead, the table
//! admits each one and closes the oldest unauthenticated connection of the network that has the most, so a
//! flood from one network displaces its own connections.
//!
//! An authenticated connection is never evicted. Those have separate limits, in total and per owner, such as
//! a tenant.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{Limits, Source};

/// Maximum memory that the requests of one unauthenticated connection may reserve, in bytes.
pub(crate) const CONNECTION_BYTES_MAX: usize = 512 << 10;
/// Maximum memory that the requests of all unauthenticated connections may reserve, in bytes.
pub(crate) const LISTENER_BYTES_MAX: usize = 32 << 20;
/// Minimum time between two log messages about dropped connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Key {
    network: Source,
    sequence: u64,
}

/// Whether a connection was authenticated or closed. Only one of the two happens, and only once.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// A one-time signal, which is cancelled for either outcome.
    settled: CancellationToken,
    is_authenticated: AtomicBool,
}

impl Outcome {
    pub(crate) async fn settled(&self) {
        self.settled.cancelled().await;
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Acquire)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.settled.is_cancelled() && !self.is_authenticated()
    }
}

#[derive(Debug)]
struct Unauthenticated {
    source: Source,
    reserved_bytes: usize,
    outcome: Arc<Outcome>,
}

#[derive(Debug)]
pub(crate) struct Table {
    listener: &'static str,
    limits: Limits,
    sequence: u64,
    /// Unauthenticated connections by network and sequence number. No inner map is empty.
    unauthenticated: HashMap<Source, BTreeMap<u64, Unauthenticated>>,
    unauthenticated_count: usize,
    reserved_bytes: usize,
    /// The owners of authenticated connections, by sequence number.
    authenticated: HashMap<u64, Option<String>>,
    count_by_owner: HashMap<String, usize>,
    dropped: u64,
    logged: Option<Instant>,
}

impl Table {
    pub(crate) fn new(listener: &'static str, limits: Limits) -> Table {
        Table {
            listener,
            limits,
            sequence: 0,
            unauthenticated: HashMap::new(),
            unauthenticated_count: 0,
            reserved_bytes: 0,
            authenticated: HashMap::new(),
            count_by_owner: HashMap::new(),
            dropped: 0,
            logged: None,
        }
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    pub(crate) fn insert(&mut self, source: Source) -> (Key, Arc<Outcome>) {
        self.sequence += 1;
        let key = Key { network: source.network(), sequence: self.sequence };
        let outcome = Arc::<Outcome>::default();

        let connection = Unauthenticated { source, reserved_bytes: 0, outcome: Arc::clone(&outcome) };
        self.unauthenticated.entry(key.network).or_default().insert(key.sequence, connection);
        self.unauthenticated_count += 1;

        self.evict_excess();
        (key, outcome)
    }

    /// Counts a request's memory against the limits, if its connection is unauthenticated.
    pub(crate) fn reserve(&mut self, key: Key, bytes: usize) {
        let connection =
            self.unauthenticated.get_mut(&key.network).and_then(|all| all.get_mut(&key.sequence));
        let Some(connection) = connection else { return };
        if bytes > CONNECTION_BYTES_MAX - connection.reserved_bytes {
            return self.reject(key, &"it sent too many requests without authenticating");
        }

        connection.reserved_bytes += bytes;
        self.reserved_bytes += bytes;
        self.evict_excess();
    }

    /// Like [`Table::authenticate`], but only while the tenant is within its share of the connections.
    pub(crate) fn authenticate_tenant(&mut self, key: Key, tenant: &str) {
        let usage = self.count_by_owner.iter().map(|(owner, count)| (owner.as_str(), *count as u64));
        let limit = self.limits.per_owner as u64;
        if berth_shares::room(tenant, usage, |held| limit.saturating_sub(held)) > 0 {
            self.authenticate(key, Some(tenant));
        }
    }

    /// Exempts a connection from eviction. If a limit has been reached, it stays unauthenticated.
    pub(crate) fn authenticate(&mut self, key: Key, owner: Option<&str>) {
        let owned = owner.and_then(|owner| self.count_by_owner.get(owner)).copied().unwrap_or(0);
        if self.authenticated.len() >= self.limits.authenticated || owned >= self.limits.per_owner {
            return;
        }

        let Some(connection) = self.take_unauthenticated(key) else { return };
        self.authenticated.insert(key.sequence, owner.map(str::to_owned));
        if let Some(owner) = owner {
            self.count_by_owner.insert(owner.to_owned(), owned + 1);
        }

        // Set the flag before the signal. In the other order, `is_closed` would briefly be true.
        connection.outcome.is_authenticated.store(true, Ordering::Release);
        connection.outcome.settled.cancel();
    }

    /// Closes a connection if it is unauthenticated, and returns its source.
    pub(crate) fn close(&mut self, key: Key) -> Option<Source> {
        let connection = self.take_unauthenticated(key)?;
        connection.outcome.settled.cancel();
        Some(connection.source)
    }

    /// Closes an unauthenticated connection, counts it as dropped, and logs that at a limited rate.
    pub(crate) fn reject(&mut self, key: Key, reason: &dyn fmt::Display) {
        let Some(from) = self.close(key) else { return };
        self.dropped += 1;

        if self.logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged = Some(Instant::now());
            let listener = self.listener;
            let total = self.dropped;
            tracing::warn!(listener, %from, %reason, total, "dropped an unauthenticated connection");
        }
    }

    pub(crate) fn remove(&mut self, key: Key) {
        self.take_unauthenticated(key);
        let Some(owner) = self.authenticated.remove(&key.sequence).flatten() else { return };

        // An owner has an entry only while it has connections.
        let Some(count) = self.count_by_owner.remove(&owner) else { return };
        if count > 1 {
            self.count_by_owner.insert(owner, count - 1);
        }
    }

    fn is_over_limit(&self) -> bool {
        self.unauthenticated_count > self.limits.unauthenticated || self.reserved_bytes > LISTENER_BYTES_MAX
    }

    fn evict_excess(&mut self) {
        while self.is_over_limit()
            && let Some(victim) = self.next_victim()
        {
            self.reject(victim, &"the listener has too many unauthenticated connections");
        }
    }

    /// Returns the oldest unauthenticated connection of the network that has the most.
    fn next_victim(&self) -> Option<Key> {
        let oldest = self.unauthenticated.iter().filter_map(|(&network, connections)| {
            Some((connections.len(), Key { network, sequence: *connections.keys().next()? }))
        });
        oldest.max_by_key(|(count, key)| (*count, Reverse(key.sequence))).map(|(_, key)| key)
    }

    fn take_unauthenticated(&mut self, key: Key) -> Option<Unauthenticated> {
        let connections = self.unauthenticated.get_mut(&key.network)?;
        let connection = connections.remove(&key.sequence)?;
        if connections.is_empty() {
            self.unauthenticated.remove(&key.network);
        }

        self.unauthenticated_count -= 1;
        self.reserved_bytes -= connection.reserved_bytes;
        Some(connection)
    }
}
