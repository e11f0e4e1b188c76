//! `berth operator standby`
//!
//! *Standbys* are servers at a second site that replicate the Raft log but do not vote. A *switchover* is a
//! planned exchange of roles between the two sites. The servers carry it out; the CLI starts it, and then
//! polls by repeating the request until the reply has nothing left in `waiting_for`.

use std::time::{Duration, Instant};

use berth_client::Client;
use clap::{Args, Subcommand};
use serde_json::json;

use super::KEYS_REMAIN;
use super::promote::{FenceAfter, Promote};
use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view::operator as view;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct Standby {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Make the standbys the voters and the voters standbys, without losing data; both sites must be up
    SwitchOver(SwitchOver),
    /// After the loss of the active site, list the work whose outcome is unknown and continue on a standby
    Promote(Promote),
    /// Make the active site stop serving when no standby has responded for some time, so that a promotion is safe
    FenceAfter(FenceAfter),
    /// Remove standbys, which revokes their certificates
    Remove(Remove),
}

#[derive(Debug, Args)]
struct SwitchOver {
    /// IDs of all servers at the target site (comma-separated), which makes the command safe to repeat [default: the
    /// standbys, or the target of the switchover in progress]
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    to: Vec<u64>,
    /// How long to wait; the switchover continues afterward
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    timeout: DurationArg,
}

#[derive(Debug, Args)]
struct Remove {
    /// IDs of the standbys to remove
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<u64>,
    /// Remove all standbys
    #[arg(long, conflicts_with = "ids")]
    all: bool,
}

impl Standby {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        match self.action {
            None => {
                let site = client.with_stale_reads().standbys().await?;
                session.output.data(|| view::standbys(&site), || json::render(&site))
            }
            Some(Action::SwitchOver(command)) => command.run(session, client).await,
            Some(Action::Promote(command)) => command.run(session, client).await,
            Some(Action::FenceAfter(command)) => command.run(session, client).await,
            Some(Action::Remove(command)) => command.run(session, client).await,
        }
    }
}

impl SwitchOver {
    async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let to = if self.to.is_empty() { default_target(client).await? } else { self.to };
        let started = Instant::now();
        let ids = view::member_ids(&to);

        let mut progress = client.switch_over(&to, None).await?;
        let resume = resume_command(&to);
        session.output.info(&format!("switching over; if this command is interrupted, run `{resume}`"));

        let mut shown = String::new();
        while !progress.waiting_for.is_empty() {
            let text = format!("waiting for {}", berth_spec::escape(&progress.waiting_for));
            if started.elapsed() >= self.timeout.get() {
                let message = format!("the switchover is still {text}");
                return Err(Failure::new(Exit::TimedOut, None, message)
                    .help(format!("check `berth operator members`, and run `{resume}` to keep waiting")));
            }

            if text != shown {
                session.output.info(&text);
                shown = text;
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            match client.switch_over(&to, Some(progress.progress_token)).await {
                Ok(newer) => progress = newer,
                Err(error) if error.is_retryable() => session.output.warn(&Failure::from(error).summary()),
                Err(error) => return Err(error.into()),
            }
        }

        session.output.data(|| format!("switchover complete; voters: {ids}\n"), || json!({ "voters": to }))
    }
}

/// Returns the command that continues to wait for a switchover. It has `--to`, because the default target is
/// the current standbys, which would switch back if the switchover has completed in the meantime.
fn resume_command(to: &[u64]) -> String {
    format!("berth operator standby switch-over --to {}", view::member_ids(to))
}

async fn default_target(client: &Client) -> Result<Vec<u64>, Failure> {
    let site = client.standbys().await?;
    if site.standbys.is_empty() {
        return Err(conflict("cannot switch over: the cluster has no standbys")
            .help("start servers at the other site with `berth server --standby --join TOKEN`"));
    }

    // During a switchover, its target already counts as the active site.
    if site.switching_over {
        return Ok(site.active);
    }

    Ok(site.standbys.iter().map(|standby| standby.id).collect())
}

impl Remove {
    async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let site = client.standbys().await?;
        if site.switching_over {
            return Err(conflict("cannot remove standbys: a switchover is in progress")
                .help(format!("wait for it with `{}`", resume_command(&site.active))));
        }

        let ids = if self.all { site.standbys.iter().map(|view| view.id).collect() } else { self.ids };
        if let Some(id) = ids.iter().find(|id| site.active.contains(id)) {
            return Err(conflict(&format!("cannot remove server {id}: it is not a standby"))
                .help(format!("to remove it anyway, run `berth operator remove {id}`")));
        }

        for id in &ids {
            client.remove_member(*id).await?;
        }

        let text = if ids.is_empty() {
            "the cluster has no standbys\n".to_owned()
        } else {
            session.output.info(KEYS_REMAIN);
            format!("standbys removed: {}\n", view::member_ids(&ids))
        };
        session.output.data(|| text, || json!({ "removed": ids }))
    }
}

fn conflict(message: &str) -> Failure {
    Failure::new(Exit::QuotaOrConflict, None, message)
}
