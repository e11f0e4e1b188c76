//! A leader whose process is suspended for longer than a lease (`docs/design/replication.md#node-leases`).
//!
//! A lease is how long a node counts as alive after a heartbeat. A leader that wakes up may have been
//! replaced, so it must not renew a lease without a quorum. `with_cluster(n, ..)` starts `n` servers: of
//! three, the resumed leader is a minority, while a single server is its own quorum.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::{self, from_agent, to_agent};
use berth_proto::convert::facts;
use berth_types::fixtures::test_node;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Endpoint;

use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::waiting::until;

#[test]
fn resumed_leader_without_a_quorum_acknowledges_no_heartbeat() {
    with_cluster(3, async |cluster| {
        let mut session = until("a session", READY_TIMEOUT, async || Session::open(cluster).await).await?;
        session.suspend_cluster_and_resume_leader(cluster).await?;
        ensure!(!session.is_acknowledged().await?, "the leader acknowledged a heartbeat without a quorum");
        Ok(())
    });
}

#[test]
fn resumed_leader_with_a_quorum_keeps_its_nodes() {
    with_cluster(1, async |cluster| {
        let mut session = until("a session", READY_TIMEOUT, async || Session::open(cluster).await).await?;
        session.suspend_cluster_and_resume_leader(cluster).await?;
        ensure!(session.is_acknowledged().await?, "the leader closed the session");
        Ok(())
    });
}

/// An agent session that sends only what the test tells it to.
struct Session {
    /// The index of the leader in `Cluster::servers`.
    leader: usize,
    lease: Duration,
    outbound: mpsc::Sender<agent::FromAgent>,
    inbound: Streaming<agent::ToAgent>,
}

impl Session {
    /// Registers a node with the leader. Returns `None` if the leader does not welcome it.
    async fn open(cluster: &Cluster) -> Result<Option<Session>> {
        let leader = cluster.leader().await?;
        let hello = agent::Hello {
            node: "a".to_owned(),
            // Two arbitrary 128-bit IDs.
            journal: vec![7; 16].into(),
            incarnation: vec![8; 16].into(),
            facts: Some(facts::to_proto(&test_node("a").facts)),
            ..agent::Hello::default()
        };
        let (outbound, queue) = mpsc::channel(1);
        outbound.send(agent::FromAgent { message: Some(from_agent::Message::Hello(hello)) }).await?;
        let address = format!("http://{}", cluster.servers[leader].clients);
        let mut client = AgentsClient::new(Endpoint::from_shared(address)?.connect().await?);
        let mut inbound = client.session(ReceiverStream::new(queue)).await?.into_inner();
        let Some(to_agent::Message::Welcome(welcome)) = receive(&mut inbound).await? else { return Ok(None) };
        Ok(Some(Session { leader, lease: Duration::from_millis(welcome.lease_ms), outbound, inbound }))
    }

    /// Suspends all servers for longer than a lease, and sends a heartbeat meanwhile. The followers stay
    /// suspended, which the leader cannot distinguish from a partition.
    async fn suspend_cluster_and_resume_leader(&self, cluster: &Cluster) -> Result<()> {
        let daemon = |at: usize| cluster.servers[at].daemon.as_ref().context("the server is not running");
        // Suspend the leader last, so that the followers cannot start an election and depose it.
        for follower in (0..cluster.servers.len()).filter(|at| *at != self.leader) {
            daemon(follower)?.suspend()?;
        }
        daemon(self.leader)?.suspend()?;
        let heartbeat = from_agent::Message::Heartbeat(agent::Heartbeat::default());
        self.outbound.send(agent::FromAgent { message: Some(heartbeat) }).await?;
        sleep(self.lease).await;
        daemon(self.leader)?.resume()
    }

    /// Returns `true` if the leader acknowledges a heartbeat, and `false` if it closes the session first.
    async fn is_acknowledged(&mut self) -> Result<bool> {
        loop {
            match receive(&mut self.inbound).await? {
                Some(to_agent::Message::HeartbeatAck(_)) => return Ok(true),
                Some(to_agent::Message::Desired(_)) => {}
                Some(other) => bail!("unexpected message: {other:?}"),
                None => return Ok(false),
            }
        }
    }
}

/// Returns the next message, or `None` if the leader has closed the session.
async fn receive(inbound: &mut Streaming<agent::ToAgent>) -> Result<Option<to_agent::Message>> {
    let received = timeout(READY_TIMEOUT, inbound.message()).await.context("the leader is silent")??;
    Ok(received.and_then(|received| received.message))
}
