//! Peer transport: gRPC between members, on a separate listener.
//!
//! Raft messages use one ordered stream per peer, with a bounded queue. On overflow they are dropped and
//! reported, because Raft retransmits. Data is exchanged only with peers whose cluster, ID and incarnation
//! have been verified.

pub(crate) mod backlog;
mod addresses;
mod admission;
mod fetch;
mod forward;
mod peer;
mod server;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use berth_tls::{Connector, Dialer};
use prost::bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::transport::{Channel, Endpoint};

use crate::driver::ReadError;
use crate::identity::Identity;
use crate::membership::{MemberId, Membership};
use crate::peer::peer_client::PeerClient;
use crate::storage::snapshots::SnapshotStore;
use crate::transport::addresses::AddressBook;
use crate::transport::backlog::Backlog;

pub use admission::{Admission, Rejection};
pub(crate) use fetch::{FetchResult, Fetcher};
pub(crate) use server::serve;

/// Maximum size of a peer message. An append carries up to 1 MiB plus one more entry.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of Raft messages queued for one peer. On overflow, messages are dropped and the peer is
/// reported as unreachable.
const QUEUE_MAX: usize = 4_096;
/// Maximum number of bytes queued for one peer. Raft never has more unacknowledged data than this, so the
/// queue of a healthy peer does not reach the limit.
const QUEUE_BYTES_MAX: usize = 256 << 20;
/// The limit of the timeouts that double whenever they expire (`docs/design/replication.md#deadlines`).
const TIMEOUT_MAX: Duration = Duration::from_secs(24);
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time that a peer has to answer an HTTP/2 ping.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to a peer failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no leader is currently known")]
    NoLeader,
    #[error("unknown server {0}")]
    UnknownMember(MemberId),
    /// The member timed out or lost leadership. The request may have been processed.
    #[error("server {member} did not respond or lost leadership")]
    NoResponse { member: MemberId },
    /// The queue for this member is full. The request was not sent.
    #[error("too many requests are queued for server {member}")]
    Overloaded { member: MemberId },
    /// The member rejected the request, or the connection failed.
    #[error("request to server {member} failed")]
    Failed {
        member: MemberId,
        #[source]
        status: Box<tonic::Status>,
    },
}

/// The queues and connections to all peers. Clones share them.
#[derive(Debug, Clone)]
pub struct Transport {
    shared: Arc<Shared>,
}

struct Shared {
    own: crate::peer::Identity,
    admission: Admission,
    local: Arc<dyn LocalMember>,
    /// Locked while `peers` is replaced, so that the two agree.
    addresses: Mutex<AddressBook>,
    peers: ArcSwap<BTreeMap<MemberId, Peer>>,
    connector: Connector,
    tasks: Tasks,
}

#[derive(Debug, Clone)]
struct Peer {
    address: String,
    queue: mpsc::Sender<Bytes>,
    /// Requests to forward to this peer while it is the leader.
    requests: forward::RequestQueue,
    queued: Arc<Backlog>,
    /// The channel for all calls except the Raft message stream, which has its own connection to avoid
    /// head-of-line blocking.
    channel: Channel,
    /// Set while the Raft message stream has been down for several seconds.
    unreachable: Arc<AtomicBool>,
    cancel: CancellationToken,
}

impl Peer {
    fn try_send(&self, message: Bytes) -> bool {
        let bytes = message.len();
        if !self.queued.add(bytes, QUEUE_BYTES_MAX) {
            return false;
        }

        let accepted = self.queue.try_send(message).is_ok();
        if !accepted {
            self.queued.remove(bytes);
        }
        accepted
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("own", &self.own).finish_non_exhaustive()
    }
}

/// The identity that this member presents to its peers.
#[derive(Debug, Clone, Copy)]
pub struct LocalIdentity<'a> {
    pub identity: &'a Identity,
    /// The peer address to advertise.
    pub address: &'a str,
    pub listen: SocketAddr,
    /// Distinguishes this process from earlier processes of the same member.
    pub start: u64,
    /// See [`crate::node::Config::peers`].
    pub configured_peers: &'a [(MemberId, String)],
    /// See [`crate::node::Config::listed`].
    pub listed: &'a [String],
}

impl Transport {
    /// Creates a transport with no peers. Add them with [`Transport::set_members`].
    pub fn new(
        own: LocalIdentity<'_>,
        admission: Admission,
        local: Arc<dyn LocalMember>,
        dialer: Dialer,
        tasks: Tasks,
    ) -> Self {
        let LocalIdentity { identity, address, listen, start, configured_peers, listed } = own;
        let own = crate::peer::Identity {
            start,
            listen: listen.to_string(),
            written: admission.written(),
            signed_epoch: admission.signed_epoch(),
            ..identity.to_proto(address)
        };

        let peers = ArcSwap::default();
        let connector = Connector(dialer);
        let addresses = Mutex::new(AddressBook::new(identity.member, configured_peers, listed));
        Self { shared: Arc::new(Shared { own, admission, local, addresses, peers, connector, tasks }) }
    }

    /// Connects to new members and disconnects from removed ones.
    pub fn set_members(&self, membership: &Membership) {
        self.with_addresses(|addresses| addresses.set_members(membership));
    }

    /// Returns the number of peers to which this member has had no connection for several seconds.
    pub fn unreachable_peers(&self) -> usize {
        self.shared.peers.load().values().filter(|peer| peer.unreachable.load(Ordering::Relaxed)).count()
    }

    /// Runs `change` on the address book, then reconnects to every peer whose address it has changed.
    fn with_addresses<T>(&self, change: impl FnOnce(&mut AddressBook) -> T) -> T {
        // A panic aborts the process, so the book is never left half changed.
        let mut addresses = self.shared.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut addresses);
        self.set_peers(addresses.preferred());
        result
    }

    fn set_peers(&self, desired: BTreeMap<MemberId, String>) {
        let before = self.shared.peers.load_full();
        let mut after = BTreeMap::new();
        for (id, address) in desired {
            let peer = match before.get(&id) {
                Some(peer) if peer.address == address => Some(peer.clone()),
                Some(_) | None => self.connect(id, address),
            };
            if let Some(peer) = peer {
                after.insert(id, peer);
            }
        }

        // Stop the tasks of peers that were removed or have moved.
        for (id, peer) in before.iter() {
            if after.get(id).is_none_or(|kept| kept.address != peer.address) {
                peer.cancel.cancel();
            }
        }

        self.shared.peers.store(Arc::new(after));
    }

    /// Starts a peer's two tasks: one streams Raft messages, and the other forwards requests.
    fn connect(&self, id: MemberId, address: String) -> Option<Peer> {
        let endpoint = match endpoint(&address) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                tracing::error!(peer = id, address, %error, "invalid server address");
                return None;
            }
        };

        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let cancel = self.shared.tasks.shutdown.child_token();
        // A lazy channel needs the runtime's context, although it does not connect yet.
        let _context = self.shared.tasks.runtime.enter();
        let channel = endpoint.connect_with_connector_lazy(self.shared.connector.clone());

        let queued = Arc::<Backlog>::default();
        let waiting = peer::SendQueue { queue: waiting, queued: Arc::clone(&queued) };
        let unreachable = Arc::<AtomicBool>::default();
        let link = peer::Link {
            shared: Arc::clone(&self.shared),
            peer: id,
            address: address.clone(),
            unreachable: Arc::clone(&unreachable),
            send_queue: waiting,
        };
        let cancelled = cancel.clone();
        self.shared.tasks.spawn(async move {
            cancelled.run_until_cancelled(link.run()).await;
        });

        let (requests, waiting) = forward::RequestQueue::new();
        let forwarder = forward::Forwarder {
            shared: Arc::clone(&self.shared),
            channel: channel.clone(),
            receiver: waiting,
        };
        let cancelled = cancel.clone();
        self.shared.tasks.spawn(async move {
            cancelled.run_until_cancelled(forwarder.run()).await;
        });

        Some(Peer { address, queue, queued, requests, channel, unreachable, cancel })
    }

    /// Queues a Raft message. Returns `false` if the peer is unknown or its queue is full.
    pub fn send(&self, to: MemberId, message: Bytes) -> bool {
        self.shared.peers.load().get(&to).is_some_and(|peer| peer.try_send(message))
    }

    /// Sends a small request to a member immediately, bypassing the forwarding queue.
    pub async fn query(&self, member: MemberId, request: Bytes) -> Result<Bytes, Error> {
        let response = forward::query(&self.shared, self.peer(member)?.channel, request).await;
        response.map_err(|status| failed(member, status))
    }

    /// Sends a request to the leader through the forwarding queue.
    pub async fn forward(&self, member: MemberId, request: Bytes) -> Result<Bytes, Error> {
        let response =
            self.peer(member)?.requests.try_enqueue(request).ok_or(Error::Overloaded { member })?;
        let Ok(reply) = response.await else {
            return Err(failed(
                member,
                tonic::Status::unavailable("the connection to the server was closed"),
            ));
        };

        reply.map_err(|status| failed(member, status))
    }

    /// Gets the read index from the leader.
    pub async fn read_index(&self, leader: MemberId) -> Result<u64, Error> {
        let request = crate::peer::ReadIndexRequest { identity: Some(self.shared.own.clone()) };
        let reply = self.client(leader)?.read_index(request).await;
        Ok(reply.map_err(|status| failed(leader, status))?.into_inner().index)
    }

    pub(crate) fn fetcher(&self, snapshots: Arc<SnapshotStore>) -> Fetcher {
        Fetcher::new(self.clone(), snapshots)
    }

    fn client(&self, member: MemberId) -> Result<PeerClient<Channel>, Error> {
        Ok(client(self.peer(member)?.channel))
    }

    fn peer(&self, member: MemberId) -> Result<Peer, Error> {
        self.shared.peers.load().get(&member).cloned().ok_or(Error::UnknownMember(member))
    }
}

/// Announces a signed cluster epoch to the member at `address`, and returns whether one of another epoch responded.
pub async fn announce(address: &str, dialer: Dialer, signed_epoch: String) -> bool {
    let Ok(endpoint) = endpoint(address) else { return false };
    let identity = Some(crate::peer::Identity { signed_epoch, ..Default::default() });
    let channel = endpoint.connect_with_connector_lazy(Connector(dialer));
    client(channel).hello(crate::peer::HelloRequest { identity, ..Default::default() }).await.is_ok()
}

fn failed(member: MemberId, status: tonic::Status) -> Error {
    Error::Failed { member, status: Box::new(status) }
}

fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(TIMEOUT_MAX)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT))
}

/// Callbacks from the transport to the local member. They do not block unless documented otherwise.
#[async_trait]
pub trait LocalMember: Send + Sync + 'static {
    /// Delivers a Raft message from a verified peer. Drops it if the queue is full.
    fn on_raft_message(&self, from: MemberId, message: Bytes);
    /// Reports that this member and a peer have persisted each other's incarnation (the ID of a member's data
    /// directory). Waits until the report is queued.
    async fn on_handshake(&self, peer: MemberId, incarnation: u64);
    /// Reports that a member, possibly this one, was reached at `address`. Waits until the report is queued.
    async fn on_located(&self, member: MemberId, address: String);
    /// A peer could not be reached. Messages to it were lost.
    fn on_unreachable(&self, peer: MemberId);
    /// Reports that a peer requested a snapshot chunk. `found` is `false` if the snapshot no longer exists.
    fn on_chunk_request(&self, peer: MemberId, index: u64, found: bool);
    /// Reports that a peer permanently rejected this member's identity.
    fn on_rejected(&self, by: MemberId, rejection: Rejection);
    /// Confirms that this member is the leader and returns the read index.
    async fn confirm_read(&self) -> Result<u64, ReadError>;
}

/// Handles requests that other members forward to this member.
#[async_trait]
pub trait ForwardHandler: Send + Sync + 'static {
    /// Handles a forwarded request. The bytes are opaque to the transport.
    async fn forward(&self, request: Bytes) -> Result<Bytes, tonic::Status>;
}

/// Spawns the transport's tasks and ties them to shutdown.
#[derive(Debug, Clone)]
pub struct Tasks {
    /// The transport's dedicated runtime. It carries heartbeats, so it must not run slow work.
    pub runtime: Handle,
    /// The server's main runtime, which serves clients and agents.
    pub server: Handle,
    pub shutdown: CancellationToken,
    /// Tracks the tasks, so that shutdown can wait for them.
    pub tracker: TaskTracker,
}

impl Tasks {
    /// Spawns a transport task. All transport tasks are spawned here. Shutdown cancels them immediately; Raft
    /// retransmits anything lost.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        let until_shutdown = async move {
            shutdown.run_until_cancelled(task).await;
        };
        self.tracker.spawn_on(until_shutdown, &self.runtime);
    }

    /// Runs `work` on the server's runtime. Dropping the future aborts it. Returns `None` on shutdown.
    pub(crate) async fn run_on_server<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let work = self.shutdown.clone().run_until_cancelled_owned(work);
        AbortOnDropHandle::new(self.tracker.spawn_on(work, &self.server)).await.ok().flatten()
    }

    /// Runs blocking work, such as disk I/O, on the blocking thread pool.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // The panic hook has already logged a panic, so just return `None`.
        self.tracker.spawn_blocking_on(work, &self.runtime).await.ok()
    }
}
