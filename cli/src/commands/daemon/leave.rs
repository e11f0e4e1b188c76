//! `berth node leave` (`docs/design/agent.md#drains-and-leaving`)

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_client::{Client, Config, Error};
use berth_daemon::config::Flag;
use berth_daemon::datadir;
use berth_scheduler::config::KEYS;
use berth_spec::Code;
use berth_tls::{Credentials, Identity};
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
/// How much sooner the cluster's clock may reach the deadline than this host's.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Stop tasks that are still running after this long, and fail the runs that still need files on this node
    #[arg(long, value_name = "DURATION")]
    deadline: Option<DurationArg>,
    /// Kill tasks without waiting for their `stop_grace`: at the deadline, or immediately if there is none
    #[arg(long)]
    force: bool,
    /// The agent's configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE", value_parser = crate::config::path_parser())]
    config: Option<PathBuf>,
    /// The agent's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
}

impl Leave {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let (name, data_dir, client) = self.connect(session)?;
        let report = |status: &str| {
            let text = format!("{}: {status}\n", berth_spec::escape(&name));
            session.output.data(|| text, || json!({ "name": name, "removed": true }))
        };

        let started = Instant::now();
        let unfinished_runs = match self.drain(session, &client, &data_dir).await {
            Err(Error::NodeLeft(_)) => return report("already removed"),
            result => result?,
        };

        let deadline = self.deadline.map(DurationArg::get);
        if unfinished_runs > 0 && !may_fail_runs(deadline, self.force, started.elapsed()) {
            let runs = pluralize(unfinished_runs, "unfinished run");
            let message =
                format!("cannot leave: an earlier drain has expired, and the node has the files of {runs}");
            let help = "ask an operator to run `berth node drain` without a deadline, or give up the files with `--deadline 0s`";
            return Err(Failure::new(Exit::QuotaOrConflict, Code::Conflict, message).help(help));
        }
        client.leave().await?;

        if unfinished_runs > 0 {
            session.output.warn(&format!(
                "the files of {} are lost with the node",
                pluralize(unfinished_runs, "unfinished run")
            ));
        }
        report("removed")
    }

    /// Returns the node's name, its data directory, and a client that authenticates with its certificate.
    fn connect(&self, session: &Session) -> Result<(String, PathBuf, Client), Failure> {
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
        let dialer = berth_tls::dialer(keys.fingerprint(), Some(&keys))?;
        let client = Client::connect(Config { dialer: Some(dialer), ..Config::new(&servers) })?;
        Ok((name, agent.data_dir.clone(), client))
    }

    /// Waits until the node is drained, and returns the number of runs that have missed the deadline.
    async fn drain(&self, session: &Session, client: &Client, data_dir: &Path) -> Result<u64, Error> {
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
                    let runs = pluralize(progress.runs, "run");
                    session.output.info(&format!("draining: {tasks}, files of {runs}"));
                    if datadir::is_released(data_dir) {
                        session
                            .output
                            .warn("the agent is not running; start it, so that the drain can finish");
                    }
                    last_reported = Some(progress);
                }
                Err(error) if error.is_retryable() => session.output.warn(&Failure::from(error).summary()),
                Err(error) => return Err(error),
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns true if the command's own deadline has passed. That of an earlier drain only makes runs wait.
fn may_fail_runs(deadline: Option<Duration>, force: bool, elapsed: Duration) -> bool {
    match deadline {
        Some(deadline) => elapsed + CLOCK_TOLERANCE >= deadline,
        None => force,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_fail_only_at_the_deadline_of_the_command() {
        for (deadline, force, expected) in
            [(None, false, false), (None, true, true), (Some(50), true, false), (Some(10), false, true)]
        {
            let deadline = deadline.map(Duration::from_secs);
            assert_eq!(
                may_fail_runs(deadline, force, Duration::from_secs(10)),
                expected,
                "{deadline:?}, {force}"
            );
        }
    }
}
