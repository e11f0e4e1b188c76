//! Simulates thousands of nodes in one process. Each node runs the real agent logic with the fake executor,
//! and has its own connection and session. It has no dedicated thread, disk or logs.

mod connection;
mod node;

use std::env;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_daemon::{open_files, shutdown};
use berth_proto::bearer::{self, Bearer};
use berth_tls::Dialer;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use connection::Credentials;
use node::{Node, Observed};

pub(crate) use node::CORES;

/// Maximum number of nodes connecting concurrently, because a server's accept backlog is short.
const DIALING_MAX: usize = 100;
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Nodes {
    tasks: Tasks,
    observed: Vec<Arc<Observed>>,
}

/// Runs the nodes until a signal arrives. `servers` is a comma-separated list. `BERTH_TOKEN` may hold a token
/// with the `operator` role.
pub(crate) fn run(count: &str, servers: &str) -> Result<ExitCode> {
    let count: usize = count.parse().context("COUNT must be a number")?;
    let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
    Runtime::new()?.block_on(async {
        let nodes = Nodes::start(count, &servers, env::var("BERTH_TOKEN").ok().as_deref()).await?;
        shutdown::on_signals(&nodes.tasks)?;
        println!("{count} agents are up");
        nodes.tasks.stopping().await;
        nodes.stop().await.map(|()| ExitCode::SUCCESS)
    })
}

impl Nodes {
    /// Starts nodes named `node-0001` and so on, and waits until the leader has accepted `count` sessions.
    pub(crate) async fn start(count: usize, servers: &[String], token: Option<&str>) -> Result<Nodes> {
        open_files::raise()?;

        let dialer = match token.and_then(|token| bearer::split_token(token).1) {
            Some(ca) => berth_tls::dialer(ca.parse().ok().context("invalid token")?, None)?,
            None => Dialer::Plain,
        };
        let credentials = Credentials { dialer, bearer: Bearer::new(token)? };

        let mut nodes = Nodes { tasks: Tasks::new(), observed: Vec::new() };
        for number in 1..=count {
            let observed = Arc::<Observed>::default();
            nodes.observed.push(Arc::clone(&observed));
            let node = Node::new(number as u64, servers, credentials.clone(), observed)?;
            let stop = nodes.tasks.child_token();
            nodes.tasks.spawn("node", OnFailure::StopProcess, async move {
                stop.run_until_cancelled(node.run()).await.unwrap_or(Ok(()))
            });
            nodes.wait_for_sessions(number.saturating_sub(DIALING_MAX)).await?;
        }

        nodes.wait_for_sessions(count).await?;
        Ok(nodes)
    }

    /// Returns the number of sessions accepted so far. It exceeds the node count if sessions were dropped.
    pub(crate) fn sessions(&self) -> usize {
        self.observed.iter().map(|node| node.sessions.load(Ordering::Relaxed)).sum()
    }

    /// Returns true if every node has a session with the leader of a later term than `term`.
    pub(crate) fn have_leader_after(&self, term: u64) -> bool {
        self.observed.iter().all(|node| node.term.load(Ordering::Relaxed) > term)
    }

    /// Returns the epoch of each node's registration.
    pub(crate) fn epochs(&self) -> Vec<u64> {
        self.observed.iter().map(|node| node.epoch.load(Ordering::Relaxed)).collect()
    }

    /// Returns the number of tasks that the nodes have stopped so far, for any reason.
    pub(crate) fn stopped_tasks(&self) -> usize {
        self.observed.iter().map(|node| node.stopped_tasks.load(Ordering::Relaxed)).sum()
    }

    pub(crate) async fn stop(self) -> Result<()> {
        self.tasks.shutdown(STOP_TIMEOUT).await?;
        match self.tasks.failure() {
            Some(failure) => bail!("an agent failed: {failure}"),
            None => Ok(()),
        }
    }

    async fn wait_for_sessions(&self, sessions: usize) -> Result<()> {
        let established = async {
            while self.sessions() < sessions {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(SESSION_TIMEOUT, established).await.with_context(|| {
            format!(
                "only {} agents established a session; check the addresses, BERTH_TOKEN and `ulimit -Hn`",
                self.sessions()
            )
        })
    }
}
