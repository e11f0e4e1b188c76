//! Thousands of nodes in one process. Each has the agent's own logic, a connection and a session of its own, and the fake
//! executor. It has no thread, no disk and no logs.

mod line;
mod node;

use std::env;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_daemon::{open_files, shutdown};
use berth_proto::bearer::{self, Bearer};
use berth_tls::Dialer;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use line::Access;
use node::Node;

pub(crate) use node::CORES;

/// The most nodes that dial at a time. A server's queue of new connections is short.
const DIALING_MAX: usize = 100;
const WELCOME_WITHIN: Duration = Duration::from_secs(60);
const STOP_WITHIN: Duration = Duration::from_secs(60);

pub(crate) struct Nodes {
    tasks: Tasks,
    sessions: Arc<AtomicUsize>,
}

/// Runs the nodes until a signal comes. `servers` has commas between addresses, and `BERTH_TOKEN` may have a token of the role `node`.
pub(crate) fn run(count: &str, servers: &str) -> Result<ExitCode> {
    let count: usize = count.parse().context("COUNT is the number of nodes")?;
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
    /// Starts `node-0001` and so on, and waits until the leader has welcomed so many sessions.
    pub(crate) async fn start(count: usize, servers: &[String], token: Option<&str>) -> Result<Nodes> {
        open_files::raise()?;
        let dialer = match token.and_then(|token| bearer::parts(token).1) {
            Some(authority) => {
                Dialer::trusting(authority.parse().ok().context("the token is damaged")?, None)?
            }
            None => Dialer::Plain,
        };
        let access = Access { dialer, bearer: Bearer::new(token)? };
        let nodes = Nodes { tasks: Tasks::new(), sessions: Arc::default() };
        for number in 1..=count {
            let node = Node::new(number as u64, servers, access.clone(), Arc::clone(&nodes.sessions))?;
            let stop = nodes.tasks.child_token();
            nodes.tasks.spawn("node", OnFailure::StopProcess, async move {
                stop.run_until_cancelled(node.run()).await.unwrap_or(Ok(()))
            });
            nodes.until_welcomed(number.saturating_sub(DIALING_MAX)).await?;
        }
        nodes.until_welcomed(count).await?;
        Ok(nodes)
    }

    /// How many sessions were welcomed so far. There are more than nodes if sessions broke.
    pub(crate) fn sessions(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }

    pub(crate) async fn stop(self) -> Result<()> {
        self.tasks.shutdown(STOP_WITHIN).await?;
        match self.tasks.failure() {
            Some(failure) => bail!("an agent has failed: {failure}"),
            None => Ok(()),
        }
    }

    async fn until_welcomed(&self, sessions: usize) -> Result<()> {
        let welcomed = async {
            while self.sessions() < sessions {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(WELCOME_WITHIN, welcomed).await.with_context(|| {
            format!(
                "only {} agents got a session; check the addresses, BERTH_TOKEN and `ulimit -Hn`",
                self.sessions()
            )
        })
    }
}
