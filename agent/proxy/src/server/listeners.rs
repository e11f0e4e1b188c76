//! The TCP listeners: one for redirected connections, one for peers, and one per published port.
//!
//! The firewall *redirects* the connections that local tasks make to services. *Peers* are the proxies of
//! other nodes. A *published* port exposes a service on the host's address, and is opened and closed as the
//! routes change. A proxy process that replaces another inherits its listening sockets, so that no port is
//! closed in between.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_listener::{Limiter, Limits};
use serde::{Deserialize, Serialize};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Error;
use crate::shared::Proxy;
use crate::socket::{self, BACKLOG};
use crate::{balancer, frontend, peer};

/// The delay after `accept` fails, for example because the process is out of file descriptors.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a published port stays open while it leads nowhere. New routes arrive sooner than that.
const DEAD_END_GRACE: Duration = Duration::from_secs(5);
/// An agent that has made no request for this long is down.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The bound addresses. They are kept across restarts, because the firewall and the peers know them.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Ports {
    #[serde(rename = "redirect")]
    pub(super) redirect: Option<SocketAddr>,
    pub(super) peer: Option<SocketAddr>,
}

#[derive(Debug)]
pub(super) struct Listeners {
    proxy: Arc<Proxy>,
    redirect: Option<Listener>,
    peer: Option<Listener>,
    published: BTreeMap<u16, Listener>,
    /// The published ports that could not be bound, with the error. Each update tries them again.
    pub(super) unavailable: BTreeMap<u16, String>,
    /// The published ports that lead to no instance, and since when.
    dead_ends: BTreeMap<u16, Instant>,
    /// When the agent last made a request.
    pub(super) agent_seen: Instant,
    /// The predecessor's sockets. Empty after startup.
    inherited: HashMap<SocketAddr, TcpListener>,
}

impl Listeners {
    pub(super) fn open(
        proxy: &Arc<Proxy>,
        previous: Ports,
        inherited: HashMap<SocketAddr, TcpListener>,
    ) -> Result<Listeners, Error> {
        let mut listeners = Listeners {
            proxy: Arc::clone(proxy),
            redirect: None,
            peer: None,
            published: BTreeMap::new(),
            unavailable: BTreeMap::new(),
            dead_ends: BTreeMap::new(),
            agent_seen: Instant::now(),
            inherited,
        };

        // Bind both before accepting on either, so that a takeover that fails loses no connection.
        let peers = Role::Peer(Limiter::new("proxy peers", Limits::default()));
        let redirect = match proxy.config.redirect_listen {
            Some(address) => Some(listeners.bind(address, previous.redirect, Role::Redirect)?),
            None => None,
        };
        let peer = match proxy.config.peer_listen {
            Some(address) => Some(listeners.bind(address, previous.peer, peers)?),
            None => None,
        };

        listeners.redirect = redirect.map(Acceptor::start);
        listeners.peer = peer.map(Acceptor::start);
        listeners.update_published();
        listeners.inherited.clear();
        Ok(listeners)
    }

    /// Binds `address`. If its port is 0, which means any port, tries the `previous` one first.
    fn bind(
        &mut self,
        address: SocketAddr,
        previous: Option<SocketAddr>,
        role: Role,
    ) -> Result<Acceptor, Error> {
        let mut listen =
            |address| self.inherited.remove(&address).map_or_else(|| socket::listen(address), Ok);
        let socket = match previous {
            Some(previous) if address.port() == 0 && address.ip() == previous.ip() => {
                listen(previous).or_else(|_| listen(address))
            }
            Some(_) | None => listen(address),
        };

        let acceptor = socket.and_then(|socket| {
            if matches!(role, Role::Redirect) {
                socket::configure_for_task(&SockRef::from(&socket))?;
            }

            let address = socket.local_addr()?;
            let socket = tokio::net::TcpListener::from_std(socket)?;
            Ok(Acceptor {
                proxy: Arc::clone(&self.proxy),
                socket,
                address,
                role,
                identifying: Mutex::new(()),
            })
        });
        acceptor.map_err(|source| Error::Listen { address, source })
    }

    /// Opens and closes published ports to match the routes.
    pub(super) fn update_published(&mut self) {
        // Close the ports that are no longer wanted. This leaves only those to open in `wanted`.
        let mut wanted = self.wanted_ports();
        self.published.retain(|port, _| wanted.remove(port));

        let reported = std::mem::take(&mut self.unavailable);
        for port in wanted {
            match self.bind((self.proxy.config.publish_address, port).into(), None, Role::Published) {
                Ok(acceptor) => {
                    self.published.insert(port, acceptor.start());
                }
                Err(error) => {
                    if !reported.contains_key(&port) {
                        tracing::warn!(%error, "cannot publish a port");
                    }
                    self.unavailable.insert(port, error.to_string());
                }
            }
        }
    }

    /// Returns the published ports that should be open. One whose instances are all gone is closed, so that an external load
    /// balancer stops choosing this node even if no agent is updating its routes.
    fn wanted_ports(&mut self) -> BTreeSet<u16> {
        let is_agent_down = self.agent_seen.elapsed() >= AGENT_TIMEOUT;
        let earlier = std::mem::take(&mut self.dead_ends);

        let mut wanted = BTreeSet::new();
        for (port, route) in self.proxy.routes.load().published() {
            let all = route.backends().count();
            let gone = route.backends().filter(|backend| balancer::is_gone(&self.proxy, backend)).count();

            // A port is a dead end if all of its instances are gone. A service that is scaled to zero is an
            // exception, because a connection makes it start an instance. That works only while the agent is
            // up.
            if gone == all && (all > 0 || is_agent_down) {
                self.dead_ends.insert(port, earlier.get(&port).copied().unwrap_or_else(Instant::now));
            }

            if self.dead_ends.get(&port).is_none_or(|since| since.elapsed() < DEAD_END_GRACE) {
                wanted.insert(port);
            } else if self.published.contains_key(&port) {
                tracing::warn!(port, "closing a published port until one of its instances can be reached");
            }
        }
        wanted
    }

    /// Runs `change`, which assigns IP addresses to other tasks, after emptying the accept queue.
    ///
    /// A caller is identified by its source address at the time of `accept`. A connection that a finished
    /// task has left in the queue would otherwise be attributed to the next task with that address, and could
    /// reach the services of that task's tenant.
    pub(super) fn change_owners(&self, change: impl FnOnce()) -> io::Result<()> {
        if let Some(listener) = &self.redirect {
            listener.acceptor.accept_queued()?;
        }
        change();
        Ok(())
    }

    pub(super) fn ports(&self) -> Ports {
        let address = |listener: &Listener| listener.acceptor.address;
        Ports { redirect: self.redirect.as_ref().map(address), peer: self.peer.as_ref().map(address) }
    }

    pub(super) fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let all = self.redirect.iter().chain(&self.peer).chain(self.published.values());
        all.map(|listener| listener.acceptor.socket.as_fd())
    }
}

/// Accepts connections until it is dropped.
#[derive(Debug)]
struct Listener {
    acceptor: Arc<Acceptor>,
    _stop: DropGuard,
}

#[derive(Debug)]
enum Role {
    Redirect,
    Peer(Limiter),
    Published,
}

#[derive(Debug)]
struct Acceptor {
    proxy: Arc<Proxy>,
    socket: tokio::net::TcpListener,
    address: SocketAddr,
    role: Role,
    /// Held from `accept` until the caller is identified; see [`Listeners::change_owners`].
    identifying: Mutex<()>,
}

impl Acceptor {
    fn start(self) -> Listener {
        let acceptor = Arc::new(self);
        let dropped = CancellationToken::new();
        let running = dropped.clone().run_until_cancelled_owned(Arc::clone(&acceptor).run());
        acceptor.proxy.spawn_connection(async {
            running.await;
        });
        Listener { acceptor, _stop: dropped.drop_guard() }
    }

    async fn run(self: Arc<Self>) {
        loop {
            let accepted = poll_fn(|context| {
                let _identifying = self.lock();
                self.socket.poll_accept(context).map_ok(|(stream, from)| self.dispatch(stream, from))
            });
            if let Err(error) = accepted.await {
                tracing::debug!(%error, "cannot accept a connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }

    /// Accepts and dispatches the connections that are queued now. Calls accept(2) directly, because Tokio
    /// may not have seen the socket become readable yet.
    fn accept_queued(&self) -> io::Result<()> {
        let _identifying = self.lock();
        for _ in 0..=BACKLOG {
            let (stream, from) = match SockRef::from(&self.socket).accept() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                accepted => accepted?,
            };

            stream.set_nonblocking(true)?;
            let stream = TcpStream::from_std(stream.into())?;
            let from = from.as_socket().ok_or(io::ErrorKind::InvalidData)?;
            self.dispatch(stream, from);
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.identifying.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn dispatch(&self, stream: TcpStream, from: SocketAddr) {
        let proxy = &self.proxy;
        let from = socket::canonical(from);
        match &self.role {
            Role::Redirect => frontend::accept_redirected(proxy, stream, from),
            Role::Peer(limiter) => {
                let connection = limiter.admit(from.ip().into());
                proxy.spawn_connection(peer::serve(Arc::clone(proxy), stream, connection));
            }
            Role::Published => frontend::accept_published(proxy, stream, from),
        }
    }
}
