//! `berth node leave` (ADR 175)

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_client::{Client, Config, Credentials, Identity};
use berth_daemon::config::Flag;
use berth_scheduler::config::KEYS;
use berth_types::name::pluralize;
use clap::Args;
use serde_json::json;
use tokio::time::sleep;

use crate::args::duration::DurationArg;
use crate::daemons::server_addresses;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::join::credentials_error;
use crate::session::{Session, local_socket};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time that the agent gets to upload the last output of its tasks, before its certificate is revoked.
const LOG_UPLOAD_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Stop tasks that are still running after this long, and fail the runs that still need files on this node
    #[arg(long, value_name = "DURATION")]
    deadline: Option<DurationArg>,
    /// Kill tasks without waiting for their `stop_grace`: at the deadline, or immediately if there is none
    #[arg(long)]
    force: bool,
    /// The agent's configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The agent's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
}

impl Leave {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let (name, client) = self.connect(session)?;
        let unfinished_runs = self.drain(session, &client).await?;
        client.leave().await?;

        if unfinished_runs > 0 {
            session.output.warn(&format!(
                "the files of {} are lost with the node",
                pluralize(unfinished_runs, "unfinished run")
            ));
        }
        let text = format!("{}: removed\n", berth_spec::escape(&name));
        session.output.data(|| text, || json!({ "name": name, "removed": true }))
    }

    /// Returns the node's name, and a client that authenticates with its certificate.
    fn connect(&self, session: &Session) -> Result<(String, Client), Failure> {
        let flags = self.data_dir.iter().map(|dir| Flag::new("agent.data_dir", "--data-dir", dir.clone()));
        let mut agent = crate::config::load(self.config.as_deref(), flags.collect())?.value.agent;
        if session.has_explicit_servers() {
            agent.servers = session.config()?.endpoints;
        }

        let no_certificate = || {
            Failure::usage(format!("cannot leave: {} has no node certificate", agent.data_dir.display()))
                .help("pass the agent's --data-dir; if it never joined with a token, use `berth node drain` and `berth node remove`")
        };
        let keys = Credentials::open(&agent.data_dir.join(KEYS))
            .map_err(credentials_error)?
            .ok_or_else(no_certificate)?;
        let Identity::Node(name) = keys.certificate().identity else { return Err(no_certificate()) };

        // A Unix socket carries no certificate.
        let mut servers = server_addresses(&agent, Some(&keys));
        servers.retain(|server| !server.starts_with(local_socket::SCHEME));
        let client = Client::connect(Config { keys: Some(Arc::new(keys)), ..Config::new(&servers) })?;
        Ok((name, client))
    }

    /// Waits until the node is drained, and returns the number of runs that have missed the deadline.
    async fn drain(&self, session: &Session, client: &Client) -> Result<u64, Failure> {
        let mut last_reported = None;
        loop {
            match client.begin_leave(self.deadline.map(DurationArg::get), self.force).await {
                Ok(progress) if progress.drained => {
                    let had_work = last_reported.is_some();
                    if had_work {
                        sleep(LOG_UPLOAD_TIME).await;
                    }
                    return Ok(progress.runs);
                }
                Ok(progress) if last_reported == Some(progress) => {}
                Ok(progress) => {
                    let tasks = pluralize(progress.attempts, "task");
                    session
                        .output
                        .info(&format!("draining: {tasks}, files of {}", pluralize(progress.runs, "run")));
                    last_reported = Some(progress);
                }
                Err(error) if error.is_retryable() => session.output.warn(&Failure::from(error).summary()),
                Err(error) => return Err(error.into()),
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
