//! The client's known servers and the order in which they are tried.
//!
//! All clones of a client share one pool. A request starts at the preferred server, which is the configured
//! one that responded last. After a failure, it follows the server's hint about the leader, or moves on in
//! round-robin order.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::client::config::Config;
use crate::client::endpoint::Endpoint;
use crate::error::Error;

/// Maximum number of leader addresses learned from redirects that are cached in addition to the configured
/// endpoints.
const LEARNED_MAX: usize = 16;

/// Time to wait for a probe before also probing the next server.
const PROBE_STAGGER: Duration = Duration::from_millis(300);

/// The configured servers, plus leaders learned from redirects.
#[derive(Debug)]
pub(crate) struct EndpointPool {
    config: Config,
    configured: Vec<Arc<Endpoint>>,
    learned: RwLock<Vec<Arc<Endpoint>>>,
    /// Index in `configured` of the server that responded last.
    preferred: AtomicUsize,
    /// The number of responses from all servers.
    responses: AtomicU64,
    /// The value of `responses` during the last outage that was reported.
    reported_outage: AtomicU64,
    /// Set once the initial probe has finished.
    probed: OnceCell<()>,
}

impl EndpointPool {
    pub(crate) fn new(config: Config) -> Result<EndpointPool, Error> {
        if config.endpoints.is_empty() {
            let reason = "no server address is configured".to_owned();
            return Err(Error::Endpoint { endpoint: String::new(), reason });
        }

        let configured = config
            .endpoints
            .iter()
            .map(|address| Endpoint::new(address, &config).map(Arc::new))
            .collect::<Result<_, _>>()?;

        Ok(EndpointPool {
            config,
            configured,
            learned: RwLock::default(),
            preferred: AtomicUsize::new(0),
            responses: AtomicU64::new(0),
            reported_outage: AtomicU64::new(0),
            probed: OnceCell::new(),
        })
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn configured(&self) -> &[Arc<Endpoint>] {
        &self.configured
    }

    /// Returns the server to try first.
    pub(crate) fn preferred(&self) -> Arc<Endpoint> {
        let at = self.preferred.load(Ordering::Relaxed) % self.configured.len();
        Arc::clone(&self.configured[at])
    }

    /// Returns the next configured server in round-robin order, or the first one if `endpoint` is not
    /// configured.
    pub(crate) fn after(&self, endpoint: &Arc<Endpoint>) -> Arc<Endpoint> {
        let next = self.index_of(endpoint).map_or(0, |at| at + 1);
        Arc::clone(&self.configured[next % self.configured.len()])
    }

    /// Records that `endpoint` responded, and tries it first from now on.
    pub(crate) fn prefer(&self, endpoint: &Arc<Endpoint>) {
        self.responses.fetch_add(1, Ordering::Relaxed);
        if let Some(at) = self.index_of(endpoint) {
            self.preferred.store(at, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_responded(&self) -> bool {
        self.responses() > 0
    }

    pub(crate) fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }

    /// Calls [`Config::on_outage`] once per outage. `responses_before` is the count when the failed request started.
    pub(crate) fn report_outage(&self, responses_before: u64, error: &Error) {
        let Some(on_outage) = self.config.on_outage else { return };

        // Another request has succeeded meanwhile, so the outage may be over.
        if self.responses() != responses_before {
            return;
        }

        // The count of responses stands still during an outage, so it identifies the outage. Of all requests
        // that fail with the same count, only the first reports it.
        if self.reported_outage.swap(responses_before, Ordering::Relaxed) != responses_before {
            on_outage(error);
        }
    }

    /// Probes for a responsive server before the first request, so that a hung server adds little latency.
    /// Probes are staggered: the next one starts when the previous one fails or after a short delay.
    pub(crate) async fn probe_once(&self) {
        if self.configured.len() > 1 && !self.has_responded() {
            self.probed.get_or_init(|| self.probe()).await;
        }
    }

    async fn probe(&self) {
        let mut others = self.configured.iter();
        let mut probes = FuturesUnordered::new();
        let deadline = sleep(self.config.attempt_timeout);
        tokio::pin!(deadline);

        loop {
            if let Some(next) = others.next() {
                probes.push(async move { (next, next.is_reachable().await) });
            } else if probes.is_empty() {
                return;
            }

            tokio::select! {
                Some((endpoint, reachable)) = probes.next() => if reachable {
                    if let Some(at) = self.index_of(endpoint) {
                        self.preferred.store(at, Ordering::Relaxed);
                    }
                    return;
                },
                () = sleep(PROBE_STAGGER) => {}
                () = &mut deadline => return,
            }
        }
    }

    /// Makes the next server the preferred one after a stream from `endpoint` has failed. Does nothing if
    /// another server is already preferred.
    pub(crate) fn demote(&self, endpoint: &Arc<Endpoint>) {
        if let Some(at) = self.index_of(endpoint) {
            let next = (at + 1) % self.configured.len();
            let _ = self.preferred.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns the endpoint for a leader hint, or `None` if the address is invalid or unusable.
    pub(crate) fn resolve_hint(&self, address: &str) -> Option<Arc<Endpoint>> {
        if self.config.token.is_none() && self.configured.iter().all(|endpoint| endpoint.is_local()) {
            // Do not follow the hint. Without a token, only the local server can authenticate this user, by
            // the peer credentials of the Unix socket.
            return None;
        }

        if self.config.uses_ingress() {
            return None;
        }

        let hinted = Endpoint::new(address, &self.config).ok()?;
        let named = |known: &&Arc<Endpoint>| known.name() == hinted.name();
        if let Some(known) = self.configured.iter().find(named) {
            return Some(Arc::clone(known));
        }

        let mut learned = self.learned.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = learned.iter().find(named) {
            return Some(Arc::clone(known));
        }

        if learned.len() == LEARNED_MAX {
            learned.remove(0);
        }
        let endpoint = Arc::new(hinted);
        learned.push(Arc::clone(&endpoint));
        Some(endpoint)
    }

    fn index_of(&self, endpoint: &Arc<Endpoint>) -> Option<usize> {
        self.configured.iter().position(|known| Arc::ptr_eq(known, endpoint))
    }
}
