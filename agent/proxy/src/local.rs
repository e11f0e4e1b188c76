//! The tasks on this node. Every connection to one, from this node or another, passes [`LocalTasks::connect`].
//!
//! The agent tells the proxy which tasks exist and which private IP address each one has. This table answers
//! two questions: whose task is calling from an address, and whether a task may receive a connection.
//! Addresses are reused, possibly by another tenant, so removing a task also cancels the connections that are
//! still being opened to it.
//!
//! Before the agent stops a service instance, it *drains* it: the instance gets no new load-balanced
//! connections, and the agent waits for the open ones to end. Direct connections, which name this particular
//! instance, are neither refused nor waited for.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::control::TaskCounters;
use crate::limits::{Gauge, GaugeGuard};
use crate::socket;
use crate::source::Source;
use crate::table::{AttemptId, Task};
use crate::target::{Target, TargetPort};

/// Allows for two retransmissions of the SYN when a task's accept queue is full.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a node did not open a connection. The task has received nothing.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the tenant has no such task or port on the node")]
    #[serde(rename = "Unknown")]
    Unknown,
    #[error("the task is draining")]
    #[serde(rename = "Draining")]
    Draining,
    #[error("the task is not ready yet")]
    #[serde(rename = "Starting")]
    Starting,
    #[error("the task is no longer the leader")]
    #[serde(rename = "Deposed")]
    Deposed,
    #[error("the tenant has too many connections on the node")]
    #[serde(rename = "Limit")]
    Limit,
    #[error("cannot connect to the task: {0}")]
    #[serde(rename = "Connect")]
    Connect(String),
}

#[derive(Debug, Default)]
pub(crate) struct LocalTasks {
    index: RwLock<Index>,
    /// Changes only while `index` is locked for writing, so a drain counts every connection that was admitted.
    draining: watch::Sender<BTreeSet<AttemptId>>,
}

#[derive(Debug, Default)]
struct Index {
    by_attempt: HashMap<AttemptId, Entry>,
    by_address: HashMap<Ipv4Addr, Arc<Task>>,
}

#[derive(Debug)]
struct Entry {
    task: Arc<Task>,
    connections: Gauge,
    connections_total: AtomicU64,
    address_released: CancellationToken,
}

struct Admission {
    address: SocketAddr,
    source: Option<Ipv4Addr>,
    /// Whether the task expects a PROXY protocol header.
    needs_header: bool,
    /// Counts a load-balanced connection as open, so that a drain waits for it.
    hold: Option<GaugeGuard>,
    address_released: CancellationToken,
}

impl LocalTasks {
    /// Adds or updates a task. An update keeps the connection counts, unless the address has changed.
    pub(crate) fn add(&self, mut task: Task) {
        let mut index = self.write();
        if let Some(old) = index.by_attempt.get(&task.attempt)
            && old.task.restarts == task.restarts
        {
            // The restart count is unchanged, so this is the same process. Keep its known health, because an
            // agent that has restarted sends the task without the results of earlier health checks.
            task.health.is_ready = task.health.is_ready.or(old.task.health.is_ready);
            task.health.was_ready |= old.task.health.was_ready;
            if task.is_unready() != old.task.is_unready() {
                self.request_heartbeat();
            }
        }

        let task = Arc::new(task);
        self.remove_stale_entries(&mut index, &task);

        if let Some(address) = task.address {
            index.by_address.insert(address, Arc::clone(&task));
        }
        let entry = index.by_attempt.entry(task.attempt).and_modify(|entry| entry.task = Arc::clone(&task));
        entry.or_insert_with(|| Entry {
            task,
            connections: Gauge::default(),
            connections_total: AtomicU64::new(0),
            address_released: CancellationToken::new(),
        });
    }

    /// Removes the previous owner of the task's address, and the task's own entry if that has another address.
    fn remove_stale_entries(&self, index: &mut Index, task: &Task) {
        if let Some(address) = task.address
            && let Some(owner) = index.by_address.get(&address).map(|owner| owner.attempt)
            && owner != task.attempt
        {
            self.remove_from(index, owner);
        }

        if index.by_attempt.get(&task.attempt).is_some_and(|old| old.task.address != task.address) {
            self.remove_from(index, task.attempt);
        }
    }

    /// Makes this proxy send its tasks' state to other nodes at once. The heartbeat loops watch the set of
    /// draining tasks, so marking that set as modified wakes them.
    fn request_heartbeat(&self) {
        self.draining.send_modify(|_| ());
    }

    pub(crate) fn remove(&self, attempt: AttemptId) {
        self.remove_from(&mut self.write(), attempt);
    }

    fn remove_from(&self, index: &mut Index, attempt: AttemptId) {
        let Some(entry) = index.by_attempt.remove(&attempt) else { return };
        if let Some(address) = entry.task.address {
            index.by_address.remove(&address);
        }
        entry.address_released.cancel();
        self.draining.send_if_modified(|draining| draining.remove(&attempt));
    }

    pub(crate) fn replace(&self, tasks: Vec<Task>) {
        let kept: HashSet<_> = tasks.iter().map(|task| task.attempt).collect();
        for old in self.list().iter().filter(|old| !kept.contains(&old.attempt)) {
            self.remove(old.attempt);
        }
        for task in tasks {
            self.add(task);
        }
    }

    /// Forgets all addresses, and so refuses new connections. Drains still count the open ones.
    pub(crate) fn release_addresses(&self) {
        let mut index = self.write();
        index.by_address.clear();
        index.by_attempt.values().for_each(|entry| entry.address_released.cancel());
    }

    /// Starts draining a task, and returns the number of load-balanced connections that remain. Idempotent.
    pub(crate) fn drain(&self, attempt: AttemptId) -> u64 {
        let index = self.write();
        let Some(entry) = index.by_attempt.get(&attempt) else { return 0 };
        self.draining.send_if_modified(|draining| draining.insert(attempt));
        entry.connections.get()
    }

    pub(crate) fn is_draining(&self, attempt: AttemptId) -> bool {
        self.draining.borrow().contains(&attempt)
    }

    pub(crate) fn watch_draining(&self) -> watch::Receiver<BTreeSet<AttemptId>> {
        self.draining.subscribe()
    }

    pub(crate) fn contains(&self, attempt: AttemptId) -> bool {
        self.read().by_attempt.contains_key(&attempt)
    }

    pub(crate) fn is_unready(&self, attempt: AttemptId) -> bool {
        self.read().by_attempt.get(&attempt).is_some_and(|entry| entry.task.is_unready())
    }

    pub(crate) fn unready(&self) -> BTreeSet<AttemptId> {
        self.read()
            .by_attempt
            .iter()
            .filter(|(_, entry)| entry.task.is_unready())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the tasks that have ports.
    pub(crate) fn serving(&self) -> BTreeSet<AttemptId> {
        let index = self.read();
        index.by_attempt.iter().filter(|(_, entry)| !entry.task.ports.is_empty()).map(|(id, _)| *id).collect()
    }

    pub(crate) fn owner(&self, address: Ipv4Addr) -> Option<Arc<Task>> {
        self.read().by_address.get(&address).cloned()
    }

    pub(crate) fn list(&self) -> Vec<Task> {
        self.read().by_attempt.values().map(|entry| Task::clone(&entry.task)).collect()
    }

    pub(crate) fn counters(&self) -> BTreeMap<AttemptId, TaskCounters> {
        let count = |entry: &Entry| {
            let connections_total = entry.connections_total.load(Ordering::Relaxed);
            (entry.task.attempt, TaskCounters { connections: entry.connections.get(), connections_total })
        };
        self.read().by_attempt.values().filter(|entry| !entry.task.ports.is_empty()).map(count).collect()
    }

    /// Connects to a task, from the caller's virtual IP address if possible. A drain waits until the returned
    /// guard is dropped.
    pub(crate) async fn connect(
        &self,
        target: &Target,
        source: Source,
    ) -> Result<(TcpStream, Option<GaugeGuard>), Refusal> {
        let Admission { address, source: from, needs_header, hold, address_released } =
            self.admit(target, source.virtual_ip())?;

        let opening = async {
            let mut stream = open(address, from).await?;
            if needs_header {
                stream.write_all(&source.proxy_header()?).await?;
            }
            io::Result::Ok(stream)
        };
        tokio::select! {
            biased;
            // A retransmitted SYN must not reach the next owner of the address.
            () = address_released.cancelled() => Err(Refusal::Unknown),
            opened = opening => Ok((opened.map_err(|error| Refusal::Connect(error.to_string()))?, hold)),
        }
    }

    /// Decides whether `target` may be connected to, and how. `source` is the caller's virtual IP address.
    fn admit(&self, target: &Target, source: Option<Ipv4Addr>) -> Result<Admission, Refusal> {
        let index = self.read();
        let entry = index.by_attempt.get(&target.attempt).ok_or(Refusal::Unknown)?;
        let task = &entry.task;
        if task.tenant != target.tenant || target.run.is_some_and(|run| run != task.run) {
            return Err(Refusal::Unknown);
        }

        // A target with a term asks for the leader of a service. Leadership belongs to one process, so it
        // does not carry over if the task has been restarted since.
        if target.term.as_ref().is_some_and(|term| term.restarts != task.restarts) {
            return Err(Refusal::Deposed);
        }

        let (port, hold) = match &target.port {
            TargetPort::Balanced(_) if self.is_draining(task.attempt) => return Err(Refusal::Draining),
            // A process gets no balanced traffic until it has been ready once, unless it is called as the
            // leader.
            TargetPort::Balanced(_) if !task.health.was_ready && target.term.is_none() => {
                return Err(Refusal::Starting);
            }
            TargetPort::Balanced(name) => {
                let port = task.ports.get(name).ok_or(Refusal::Unknown)?;
                entry.connections_total.fetch_add(1, Ordering::Relaxed);
                (*port, Some(entry.connections.hold()))
            }
            // A task with an address of its own is reachable on any port. One without shares the host's
            // network, where ports that it has not declared belong to other programs.
            TargetPort::Direct(port)
                if task.address.is_some() || task.ports.values().any(|own| own == port) =>
            {
                (*port, None)
            }
            TargetPort::Direct(_) => return Err(Refusal::Unknown),
        };

        Ok(Admission {
            address: (task.address.unwrap_or(Ipv4Addr::LOCALHOST), port).into(),
            // A task would drop a packet that comes from its own address.
            source: source.filter(|source| task.address.is_some() && task.virtual_ip != Some(*source)),
            needs_header: task.proxy_protocol.contains(&port),
            hold,
            address_released: entry.address_released.clone(),
        })
    }

    fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn open(address: SocketAddr, source: Option<Ipv4Addr>) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket::configure(&SockRef::from(&socket))?;
    socket::configure_for_task(&SockRef::from(&socket))?;
    if let Some(source) = source
        && let Err(error) = bind_address(&socket, source)
    {
        tracing::debug!(%source, %error, "cannot bind the caller's address; connecting from the host's");
    }
    timeout(CONNECT_TIMEOUT, socket.connect(address)).await?
}

/// Sets the source address, and leaves the port to `connect`. A port that `bind` chooses is denied to every other
/// outgoing connection of the host until `TIME_WAIT` ends, so one busy tenant could use them all up.
fn bind_address(socket: &TcpSocket, source: Ipv4Addr) -> io::Result<()> {
    setsockopt(socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind((source, 0).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_address_reserves_no_port() {
        let socket = TcpSocket::new_v4().unwrap();
        bind_address(&socket, Ipv4Addr::LOCALHOST).unwrap();
        assert_eq!(socket.local_addr().unwrap(), SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    }
}
