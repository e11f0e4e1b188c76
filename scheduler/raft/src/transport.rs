//! The connections between members: gRPC on a separate listener.
//!
//! One ordered stream for each peer carries raft messages. The queue of the stream is bounded. Messages that
//! do not fit are dropped and reported, because raft repeats them. A member exchanges data only with peers
//! whose cluster, id and incarnation were checked.

pub(crate) mod backlog;
mod admission;
mod fetch;
mod forward;
mod peer;
mod server;

use std::collections::BTreeMap;
use std::sync::Arc;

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
use crate::transport::backlog::Backlog;

pub use admission::{Admission, Refusal};
pub(crate) use fetch::{Fetched, Fetcher};
pub(crate) use server::serve;

/// The greatest length of a message between members. An append carries 1 MiB, and possibly one more entry.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The most raft messages that wait for one peer. Above this, messages are dropped and the peer is reported
/// as unreachable.
const QUEUE_MAX: usize = 4_096;
/// The most bytes that wait for one peer. Raft sends no more than this without answers, so a healthy peer
/// never reaches the limit.
const QUEUE_BYTES_MAX: usize = 256 << 20;

/// Why a member could not be asked.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no leader is known at the moment")]
    NoLeader,
    #[error("member {0} is not known here")]
    UnknownMember(MemberId),
    /// The member did not answer in time, or no longer leads. The request may have been handled.
    #[error("member {member} does not answer or has lost its leadership")]
    Unanswered { member: MemberId },
    /// Too many requests wait for the member. This request was not sent.
    #[error("too many requests wait for member {member}")]
    Overloaded { member: MemberId },
    /// The member refused the request, or the connection failed.
    #[error("member {member} did not answer the request")]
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
    local: Arc<dyn Local>,
    peers: ArcSwap<BTreeMap<MemberId, Peer>>,
    connector: Connector,
    tasks: Tasks,
}

#[derive(Debug, Clone)]
struct Peer {
    address: String,
    queue: mpsc::Sender<Bytes>,
    /// Requests to forward to this peer while it leads.
    requests: forward::Requests,
    queued: Arc<Backlog>,
    /// For everything except the raft stream. The stream has a separate connection, so that nothing delays
    /// it.
    channel: Channel,
    gone: CancellationToken,
}

impl Peer {
    fn offer(&self, message: Bytes) -> bool {
        let bytes = message.len();
        if !self.queued.add(bytes, QUEUE_BYTES_MAX) {
            return false;
        }
        let taken = self.queue.try_send(message).is_ok();
        if !taken {
            self.queued.remove(bytes);
        }
        taken
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("own", &self.own).finish_non_exhaustive()
    }
}

/// What this member tells its peers about itself.
#[derive(Debug, Clone, Copy)]
pub struct Own<'a> {
    pub identity: &'a Identity,
    pub address: &'a str,
    /// Tells this process from earlier ones of the same member.
    pub start: u64,
}

impl Transport {
    /// Starts without peers; see [`Transport::set_members`].
    pub fn new(
        own: Own<'_>,
        admission: Admission,
        local: Arc<dyn Local>,
        dialer: Dialer,
        tasks: Tasks,
    ) -> Self {
        let Own { identity, address, start } = own;
        let own = crate::peer::Identity {
            start,
            written: admission.written(),
            statement: admission.statement(),
            ..identity.to_proto(address)
        };
        let (peers, connector) = (ArcSwap::default(), Connector(dialer));
        Self { shared: Arc::new(Shared { own, admission, local, peers, connector, tasks }) }
    }

    /// Connects to new members, and disconnects from removed ones. `known` are members that this member knows
    /// before it has read them in the log.
    pub fn set_members(&self, membership: &Membership, known: &[(MemberId, String)]) {
        let mut wanted: BTreeMap<MemberId, String> = known
            .iter()
            .filter(|(id, _)| !membership.was_removed(*id))
            .map(|(id, address)| (*id, address.clone()))
            .collect();
        wanted.extend(membership.members().map(|member| (member.id, member.address.clone())));
        wanted.remove(&self.shared.own.member_id);

        let before = self.shared.peers.load_full();
        let mut after = BTreeMap::new();
        for (id, address) in wanted {
            let peer = match before.get(&id) {
                Some(peer) if peer.address == address => Some(peer.clone()),
                Some(_) | None => self.connect(id, address),
            };
            after.extend(peer.map(|peer| (id, peer)));
        }
        for (id, peer) in before.iter() {
            if after.get(id).is_none_or(|kept| kept.address != peer.address) {
                peer.gone.cancel();
            }
        }
        self.shared.peers.store(Arc::new(after));
    }

    fn connect(&self, id: MemberId, address: String) -> Option<Peer> {
        let endpoint = match endpoint(&address) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                tracing::error!(peer = id, address, %error, "the address of a member cannot be used");
                return None;
            }
        };
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let gone = self.shared.tasks.shutdown.child_token();
        // A lazy channel needs the runtime's context, although it does not connect yet.
        let _context = self.shared.tasks.runtime.enter();
        let channel = endpoint.connect_with_connector_lazy(self.shared.connector.clone());
        let queued = Arc::<Backlog>::default();
        let waiting = peer::Waiting { queue: waiting, queued: Arc::clone(&queued) };
        let link = peer::Link { shared: Arc::clone(&self.shared), peer: id, endpoint, waiting };
        let ended = gone.clone();
        self.shared.tasks.spawn(async move {
            ended.run_until_cancelled(link.run()).await;
        });
        let (requests, waiting) = forward::Requests::new();
        let forwarder =
            forward::Forwarder { shared: Arc::clone(&self.shared), channel: channel.clone(), waiting };
        let ended = gone.clone();
        self.shared.tasks.spawn(async move {
            ended.run_until_cancelled(forwarder.run()).await;
        });
        Some(Peer { address, queue, queued, requests, channel, gone })
    }

    /// Queues a raft message; `false` if the peer is unknown or its queue is full.
    pub fn send(&self, to: MemberId, message: Bytes) -> bool {
        self.shared.peers.load().get(&to).is_some_and(|peer| peer.offer(message))
    }

    /// Sends a small request to a member at once, ahead of the requests that wait.
    pub async fn ask(&self, member: MemberId, question: Bytes) -> Result<Bytes, Error> {
        let answer = forward::ask(&self.shared, self.peer(member)?.channel, question).await;
        answer.map_err(|status| failed(member, status))
    }

    /// Sends a request to the leader, behind the requests that already wait.
    pub async fn forward(&self, member: MemberId, request: Bytes) -> Result<Bytes, Error> {
        let answer = self.peer(member)?.requests.offer(request).ok_or(Error::Overloaded { member })?;
        let gone = |_| tonic::Status::unavailable("the connection to the member is given up");
        answer.await.map_err(gone).flatten().map_err(|status| failed(member, status))
    }

    /// Asks the leader for the index for which a read must wait.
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

/// Shows the statement of an epoch to the member that listens at an address, if there is one.
pub async fn announce(address: &str, dialer: Dialer, statement: String) {
    let Ok(endpoint) = endpoint(address) else { return };
    let identity = Some(crate::peer::Identity { statement, ..Default::default() });
    let channel = endpoint.connect_with_connector_lazy(Connector(dialer));
    // No answer would change what the caller does.
    let _ = client(channel).hello(crate::peer::HelloRequest { identity, to: 0 }).await;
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
    use std::time::Duration;
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_secs(1))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(5)))
}

/// What the transport reports to its own member. These methods do not wait, except where they say so.
#[async_trait]
pub trait Local: Send + Sync + 'static {
    /// A raft message from a peer whose identity was checked. Dropped if the queue is full.
    fn raft_message(&self, from: MemberId, message: Bytes);
    /// A peer and this member have stored each other's incarnation for good. Waits until the member knows.
    async fn met(&self, peer: MemberId, incarnation: u64);
    /// A peer could not be reached. Messages to it were lost.
    fn unreachable(&self, peer: MemberId);
    /// A peer asked for a chunk of a snapshot. `found` is `false` if the snapshot is gone.
    fn chunk_asked(&self, peer: MemberId, index: u64, found: bool);
    /// A peer says that this member may no longer act under its id.
    fn refused(&self, by: MemberId, refusal: Refusal);
    /// Confirms that this member leads, and returns the index for which a read must wait.
    async fn confirm_read(&self) -> Result<u64, ReadError>;
}

/// Handles requests that other members forward to this member.
#[async_trait]
pub trait ForwardHandler: Send + Sync + 'static {
    /// Answers a forwarded request. The transport does not interpret the bytes.
    async fn forward(&self, request: Bytes) -> Result<Bytes, tonic::Status>;
}

/// Starts and ends the transport's asynchronous tasks.
#[derive(Debug, Clone)]
pub struct Tasks {
    /// The transport's own runtime. Heartbeats pass through it, so nothing that takes long may run on it.
    pub runtime: Handle,
    /// The runtime of the server, with all its clients and agents.
    pub server: Handle,
    pub shutdown: CancellationToken,
    /// Counts the tasks, so that a stop can wait for their end.
    pub tracker: TaskTracker,
}

impl Tasks {
    /// Starts an asynchronous task of the transport. No other function does. The shutdown ends the task at
    /// once; raft repeats what is lost.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.tracker.spawn_on(
            async move {
                shutdown.run_until_cancelled(task).await;
            },
            &self.runtime,
        );
    }

    /// Runs work for the server on the server's runtime. Dropping the future ends the work. Returns `None` at
    /// the shutdown.
    pub(crate) async fn at_server<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let work = self.shutdown.clone().run_until_cancelled_owned(work);
        AbortOnDropHandle::new(self.tracker.spawn_on(work, &self.server)).await.ok().flatten()
    }

    /// Runs blocking work, such as disk access, outside the asynchronous tasks.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // The panic hook has already reported a panic. Here it counts as no answer.
        self.tracker.spawn_blocking_on(work, &self.runtime).await.ok()
    }
}
