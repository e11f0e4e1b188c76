//! The servers that a client knows, and the order in which it tries them.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::client::config::Config;
use crate::client::endpoint::Endpoint;
use crate::error::Error;

/// The most leader addresses that are kept beyond the configured ones.
const LEARNED_MAX: usize = 16;

/// How long one server may say nothing before the next one is asked, too.
const NEXT_AFTER: Duration = Duration::from_millis(300);

/// The configured servers, and the leaders that they have named.
#[derive(Debug)]
pub(crate) struct EndpointPool {
    config: Config,
    configured: Vec<Arc<Endpoint>>,
    learned: RwLock<Vec<Arc<Endpoint>>>,
    /// The position in `configured` of the server that answered last.
    preferred: AtomicUsize,
    /// Whether any server has answered a request.
    answered: AtomicBool,
    /// Done once the servers were asked which of them answers first.
    met: OnceCell<()>,
}

impl EndpointPool {
    pub(crate) fn new(config: Config) -> Result<EndpointPool, Error> {
        if config.endpoints.is_empty() {
            let reason = "no server was named".to_owned();
            return Err(Error::Endpoint { endpoint: String::new(), reason });
        }
        let configured = config
            .endpoints
            .iter()
            .map(|e| Endpoint::new(e, &config).map(Arc::new))
            .collect::<Result<_, _>>()?;
        Ok(EndpointPool {
            config,
            configured,
            learned: RwLock::default(),
            preferred: AtomicUsize::new(0),
            answered: AtomicBool::new(false),
            met: OnceCell::new(),
        })
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn configured(&self) -> &[Arc<Endpoint>] {
        &self.configured
    }

    /// The server that is asked first.
    pub(crate) fn preferred(&self) -> Arc<Endpoint> {
        let at = self.preferred.load(Ordering::Relaxed) % self.configured.len();
        Arc::clone(&self.configured[at])
    }

    /// The configured server after `endpoint`, in a circle. The first one if `endpoint` is not configured.
    pub(crate) fn after(&self, endpoint: &Arc<Endpoint>) -> Arc<Endpoint> {
        let next = self.place(endpoint).map_or(0, |at| at + 1);
        Arc::clone(&self.configured[next % self.configured.len()])
    }

    /// Asks this server first from now on, because it answered.
    pub(crate) fn prefer(&self, endpoint: &Arc<Endpoint>) {
        self.answered.store(true, Ordering::Relaxed);
        if let Some(at) = self.place(endpoint) {
            self.preferred.store(at, Ordering::Relaxed);
        }
    }

    /// Whether any server has answered a request.
    pub(crate) fn has_answered(&self) -> bool {
        self.answered.load(Ordering::Relaxed)
    }

    /// Before the first request: finds a server that answers, so that one that hangs costs little. The next one is asked when
    /// one has failed, or has said nothing for a moment.
    pub(crate) async fn meet(&self) {
        if self.configured.len() > 1 && !self.has_answered() {
            self.met.get_or_init(|| self.find_first()).await;
        }
    }

    async fn find_first(&self) {
        let mut others = self.configured.iter();
        let mut asked = FuturesUnordered::new();
        let deadline = sleep(self.config.attempt_timeout);
        tokio::pin!(deadline);
        loop {
            if let Some(next) = others.next() {
                asked.push(async move { (next, next.is_there().await) });
            } else if asked.is_empty() {
                return;
            }
            tokio::select! {
                Some((endpoint, is_there)) = asked.next() => if is_there {
                    if let Some(at) = self.place(endpoint) {
                        self.preferred.store(at, Ordering::Relaxed);
                    }
                    return;
                },
                () = sleep(NEXT_AFTER) => {}
                () = &mut deadline => return,
            }
        }
    }

    /// Asks another server first, because this one broke a stream. Changes nothing if another server is
    /// already preferred.
    pub(crate) fn pass_over(&self, endpoint: &Arc<Endpoint>) {
        if let Some(at) = self.place(endpoint) {
            let next = (at + 1) % self.configured.len();
            let _ = self.preferred.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// The server at an address that another server gave; `None` if the address is not valid.
    pub(crate) fn at_address(&self, address: &str) -> Option<Arc<Endpoint>> {
        if self.config.token.is_none() && self.configured.iter().all(|endpoint| endpoint.is_local()) {
            // The server here knows the user by the socket, and the others would not.
            return None;
        }
        let wanted = Endpoint::new(address, &self.config).ok()?;
        let named = |known: &&Arc<Endpoint>| known.name() == wanted.name();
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
        let endpoint = Arc::new(wanted);
        learned.push(Arc::clone(&endpoint));
        Some(endpoint)
    }

    fn place(&self, endpoint: &Arc<Endpoint>) -> Option<usize> {
        self.configured.iter().position(|known| Arc::ptr_eq(known, endpoint))
    }
}
