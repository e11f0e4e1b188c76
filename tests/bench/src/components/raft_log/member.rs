//! A Raft member in its own process, controlled through standard input.

use std::io::{BufRead as _, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use berth_raft::config::Settings;
use berth_raft::entry::EntryId;
use berth_raft::identity::{Identity, cluster_id};
use berth_raft::machine::{RestoreError, StateMachine, TooOldError, View};
use berth_raft::membership::Membership;
use berth_raft::metrics::Metrics;
use berth_raft::node::{Config, Deps, Node, NodeHandle};
use berth_raft::storage::recovery::StartMode;
use berth_raft::transport::ForwardHandler;
use berth_tls::Peering;
use prost::bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{PROPOSAL_BYTES, Proposer};
use crate::report::row::{Distribution, millis};

/// A member's configuration, passed to its process as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) directory: std::path::PathBuf,
    pub(super) addresses: Vec<String>,
}

/// A command sent to a member, one per line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// Asks whether the member is the leader and is ready to accept proposals.
    IsLeader,
    /// Queries the number of fsyncs and of entries written.
    Syncs,
    /// Sends proposals, either directly or forwarded to the leader.
    Propose {
        forward: bool,
        in_flight: usize,
        millis: u64,
    },
    Stop,
}

/// A member's response, one per line.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Response {
    IsLeader(bool),
    Syncs { syncs: u64, entries: u64 },
    Proposed { done: u64, seconds: f64, p50_ms: f64, p99_ms: f64 },
}

/// A state machine that counts entries and hashes their bytes.
#[derive(Debug, Clone, Default)]
struct Tally {
    entries: u64,
    mixed: u64,
}

impl StateMachine for Tally {
    type Outcome = u64;
    type View = Tally;

    fn apply(&mut self, _: EntryId, data: &[u8]) -> Result<u64, TooOldError> {
        self.entries += 1;
        self.mixed = data.iter().fold(self.mixed, |mixed, byte| mixed.rotate_left(5) ^ u64::from(*byte));
        Ok(self.entries)
    }

    fn on_term_start(&mut self, _: EntryId) {}

    fn view(&self) -> Tally {
        self.clone()
    }

    fn state_hash(&self) -> u128 {
        u128::from(self.mixed)
    }

    fn feature_level(&self) -> u32 {
        1
    }

    fn restore(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Self, RestoreError> {
        let chunk = chunks.next().unwrap_or_default();
        let (entries, mixed) = chunk.split_at_checked(8).ok_or_else(|| RestoreError("too short".into()))?;
        let number = |bytes: &[u8]| {
            bytes.try_into().map(u64::from_le_bytes).map_err(|_| RestoreError("wrong length".into()))
        };
        Ok(Tally { entries: number(entries)?, mixed: number(mixed)? })
    }
}

impl View for Tally {
    fn chunks(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        let bytes = [self.entries.to_le_bytes(), self.mixed.to_le_bytes()].concat();
        Box::new(std::iter::once(bytes))
    }
}

/// Proposes requests forwarded by other members. The handle is set once the member has started.
#[derive(Debug, Default)]
struct Forwarder {
    handle: OnceLock<NodeHandle<u64>>,
}

#[async_trait]
impl ForwardHandler for Forwarder {
    async fn forward(&self, request: Bytes) -> Result<Bytes, Status> {
        let handle = self.handle.get().ok_or_else(|| Status::unavailable("not started yet"))?;
        let term = handle.status().borrow().term;
        match handle.propose(term, request).await {
            Ok((entry, _)) => Ok(Bytes::copy_from_slice(&entry.index.to_le_bytes())),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}

/// Runs a member until it receives `Stop` or its parent exits.
pub(crate) fn run(member: &str) -> Result<ExitCode> {
    let member: Member = serde_json::from_str(member)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(serve(member))?;
    Ok(ExitCode::SUCCESS)
}

async fn serve(member: Member) -> Result<()> {
    let at = usize::try_from(member.id - 1)?;
    let address = member.addresses.get(at).context("the member has no address")?.clone();
    let membership = Membership::initial((1..).zip(member.addresses.iter().cloned()));
    let members: Vec<_> = membership.members().cloned().collect();
    let cluster = cluster_id("bench", &members);
    let identity = Identity { cluster, member: member.id, incarnation: member.id };

    let shutdown = CancellationToken::new();
    let config = Config {
        directory: member.directory,
        mode: StartMode::Bootstrap { identity, membership },
        address: address.clone(),
        peers: Vec::new(),
        listed: Vec::new(),
        settings: Settings::default(),
        seed: member.id,
        runtime: tokio::runtime::Handle::current(),
        shutdown: shutdown.clone(),
    };

    let forwarder = Arc::new(Forwarder::default());
    let metrics = Arc::new(Metrics::default());
    let deps = Deps {
        initial: Tally::default(),
        observer: (),
        listener: TcpListener::bind(&address).await?,
        peering: Peering::default(),
        forward: Arc::clone(&forwarder) as Arc<dyn ForwardHandler>,
        metrics: Arc::clone(&metrics),
    };

    let (node, handle) = tokio::task::block_in_place(|| Node::start(config, deps))?;
    if forwarder.handle.set(handle.clone()).is_err() {
        bail!("the forwarder already has a handle");
    }

    let mut requests = read_stdin_lines();
    while let Some(line) = requests.recv().await {
        let response = match serde_json::from_str(&line)? {
            Request::IsLeader => Response::IsLeader(handle.status().borrow().leader_ready_term.is_some()),
            Request::Syncs => Response::Syncs {
                syncs: metrics.writes.load(Ordering::Relaxed),
                entries: metrics.entries_written.load(Ordering::Relaxed),
            },
            Request::Propose { forward, in_flight, millis } => {
                let from = if forward { Proposer::Follower } else { Proposer::Leader };
                propose(&handle, from, in_flight, Duration::from_millis(millis)).await?
            }
            Request::Stop => break,
        };
        println!("{}", serde_json::to_string(&response)?);
        std::io::stdout().flush()?;
    }

    drop((forwarder, handle));
    shutdown.cancel();
    node.join().await?;
    Ok(())
}

/// Reads standard input on its own thread. The channel closes when the input ends.
fn read_stdin_lines() -> tokio::sync::mpsc::Receiver<String> {
    let (lines, requests) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if lines.blocking_send(line).is_err() {
                return;
            }
        }
    });
    requests
}

/// Keeps `in_flight` proposals outstanding for `duration`.
async fn propose(
    handle: &NodeHandle<u64>,
    from: Proposer,
    in_flight: usize,
    duration: Duration,
) -> Result<Response> {
    let done = Arc::new(AtomicU64::new(0));
    let rejected = Arc::new(AtomicU64::new(0));
    let start = Arc::new(Semaphore::new(0));

    let mut proposers = tokio::task::JoinSet::new();
    for proposer in 0..in_flight {
        let handle = handle.clone();
        let done = Arc::clone(&done);
        let rejected = Arc::clone(&rejected);
        let start = Arc::clone(&start);
        let data = Bytes::from(vec![u8::try_from(proposer % 251).expect("less than 251"); PROPOSAL_BYTES]);

        proposers.spawn(async move {
            let _permit = start.acquire().await;
            let started = Instant::now();
            let mut latencies = Vec::new();
            while started.elapsed() < duration {
                let sent = Instant::now();
                let succeeded = match from {
                    Proposer::Leader => {
                        let term = handle.status().borrow().term;
                        handle.propose(term, data.clone()).await.is_ok()
                    }
                    Proposer::Follower => handle.forward(data.clone()).await.is_ok(),
                };

                if succeeded {
                    latencies.push(sent.elapsed());
                    done.fetch_add(1, Ordering::Relaxed);
                } else {
                    rejected.fetch_add(1, Ordering::Relaxed);
                    tokio::task::yield_now().await;
                }
            }
            latencies
        });
    }

    // Release all proposers at once, so that spawning them is not measured.
    let started = Instant::now();
    start.add_permits(in_flight);
    let mut latencies = Vec::new();
    while let Some(more) = proposers.join_next().await {
        latencies.extend(more?);
    }
    let seconds = started.elapsed().as_secs_f64();

    let done = done.load(Ordering::Relaxed);
    let rejected = rejected.load(Ordering::Relaxed);

    // More than one rejection per ten successes invalidates the measurement.
    if rejected * 10 > done {
        bail!("{rejected} proposals were rejected and {done} succeeded: the leader changed or is overloaded");
    }

    let latencies = Distribution::new(latencies);
    let p50_ms = millis(latencies.per_mille(500));
    let p99_ms = millis(latencies.per_mille(990));
    Ok(Response::Proposed { done, seconds, p50_ms, p99_ms })
}
