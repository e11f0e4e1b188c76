//! `berth operator`: cluster membership, backups, upgrades, cluster-wide settings and diagnostics.

mod upgrade;

mod diagnostics;
mod init;
mod join_token;
mod keys;
mod promote;
#[cfg(feature = "daemons")]
mod restore;
mod resume;
#[cfg(feature = "daemons")]
mod saved_logs;
#[cfg(feature = "daemons")]
mod skip_entry;
#[cfg(feature = "daemons")]
mod snapshot;
mod standby;
mod transfer_leader;

use std::time::Duration;

use berth_client::api::MemberView;
use berth_client::{Client, Error, RetentionUpdate, time};
use berth_types::time::Timestamp;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::args::duration::DurationArg;
#[cfg(not(feature = "daemons"))]
use crate::commands::omitted::{restore, skip_entry, snapshot};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view::operator as view;

#[derive(Debug, Subcommand)]
pub(crate) enum Operator {
    /// Generate the secrets of the servers, the agents and the first operator for a new cluster
    Init(init::Init),
    /// List the cluster's servers
    Members,
    /// Create a join token for a new server or agent, and print the command to run on its host
    JoinToken(join_token::CreateJoinToken),
    /// Rotate the cluster's CA and the key that encrypts secrets
    #[command(subcommand)]
    Keys(keys::Keys),
    /// Remove a server, which revokes its certificate
    Remove {
        /// ID of the server to remove
        id: u64,
    },
    /// Show the replication lag of the standby site, or move the cluster there
    Standby(standby::Standby),
    /// Transfer leadership to another server
    TransferLeader(transfer_leader::TransferLeader),
    /// Save, inspect and restore backups
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Recover from permanent loss of quorum using one surviving server; stop that server and run this on its
    /// host
    Recover(restore::Recover),
    /// Make a server skip a log entry that crashes the servers; stop them all and run this on each host
    SkipEntry(skip_entry::SkipEntry),
    /// Show what will run, then resume scheduling after a restore or recovery
    Resume(resume::Resume),
    /// Require authentication for all requests, even on servers started with --insecure
    RequireAuth {
        /// Proceed even if agents would be disconnected
        #[arg(long)]
        force: bool,
    },
    /// Show server and agent versions, and finalize an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Upgrade),
    /// Start a maintenance window, during which tasks keep running while the servers are unreachable
    Maintenance {
        /// Length of the maintenance window, starting now
        #[arg(value_name = "DURATION", required_unless_present = "end")]
        duration: Option<DurationArg>,
        /// End the maintenance window
        #[arg(long, conflicts_with = "duration")]
        end: bool,
    },
    /// Set the default time that tasks keep running on a disconnected node; applies to newly placed tasks
    StopAfter {
        #[arg(value_name = "DURATION")]
        duration: DurationArg,
    },
    /// Set the retention of run details: tasks, attempts, outputs and parameters
    #[command(group = clap::ArgGroup::new("retention").required(true).multiple(true))]
    Retention {
        /// Retention period for successful runs
        #[arg(long, group = "retention", value_name = "DURATION")]
        succeeded: Option<DurationArg>,
        /// Retention period for unsuccessful runs
        #[arg(long, group = "retention", value_name = "DURATION")]
        failed: Option<DurationArg>,
        /// Memory limit for all run details (e.g. 1Gi); above it, the oldest successful runs are reduced to
        /// summaries first
        #[arg(long, group = "retention", value_name = "BYTES", value_parser = parse_bytes)]
        memory: Option<u64>,
    },
    /// Set the memory that jobs and unfinished runs may use on each server; tenants' shares derive from it
    StateMemory {
        /// Memory for all tenants together (e.g. 4Gi); use at most a third of the smallest server's memory
        #[arg(value_name = "BYTES", value_parser = parse_bytes)]
        bytes: u64,
    },
    /// Set the disk space that uploads and large outputs may use on each server; tenants' shares derive from it
    BlobSpace {
        /// Space for all tenants together (e.g. 200Gi)
        #[arg(value_name = "BYTES", value_parser = parse_bytes)]
        bytes: u64,
    },
    /// Set the range from which each new run is assigned its own user ID
    UserIds {
        /// First user ID in the range
        #[arg(long, value_name = "ID")]
        first: u32,
        /// Number of user IDs in the range
        #[arg(long, value_name = "N")]
        count: u32,
    },
    /// Set cluster time to the servers' wall-clock time, after a clock was wrong; no scheduled time fires twice
    ResetClock,
    /// Show the status of each server given with --server
    Status,
    /// Diagnose cluster problems and suggest fixes; exits with code 11 if it finds a problem
    Doctor,
    /// Write a debug bundle for a bug report; it contains no secrets, specs, parameters or logs
    Debug(diagnostics::DebugBundle),
}

const KEYS_REMAIN: &str = "the `keys` directory of a removed server still holds the cluster's keys; destroy it, or \
                           rotate them with `berth operator keys`; if its name is in `server.peers`, a server that has \
                           the secret and an empty data directory is admitted there again";

const AFTER_REQUIRE_AUTH: &str = "if the cluster was open until now, its join tokens are revoked and its keys are being \
                                  replaced; once `berth operator status` shows no alarm, save a new copy of one server's \
                                  `keys` directory, and check `berth token list` and `berth operator members`";

/// How long `status` waits for the member list.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

async fn reset_clock(session: &Session, client: &Client) -> Result<Exit, Failure> {
    let reset = client.reset_clock().await?;
    for job in &reset.held_jobs {
        session.output.warn(&format!(
            "the schedule of {job} stays in the future, because too many of its times fired early; to restart it \
             now and let those times fire again, run `berth job pause {job}` and `berth job resume {job}`"
        ));
    }

    let from = Timestamp(time::timestamp_ms(reset.old_time)).rfc3339();
    let to = Timestamp(time::timestamp_ms(reset.new_time)).rfc3339();
    session.output.data(|| format!("cluster time reset from {from} to {to}\n"), || json::render(&reset))
}

impl Operator {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Operator::Init(command) => command.run(session),
            Operator::Members => list_members(session, client).await,
            Operator::JoinToken(command) => command.run(session, &client).await,
            Operator::Keys(command) => command.run(session, &client).await,
            Operator::Remove { id } => {
                client.remove_member(id).await?;
                session.output.info(KEYS_REMAIN);
                session.output.data(|| format!("server {id} removed\n"), || json!({ "removed": id }))
            }
            Operator::Standby(command) => command.run(session, &client).await,
            Operator::TransferLeader(command) => command.run(session).await,
            Operator::Snapshot(command) => command.run(session).await,
            Operator::Recover(command) => command.run(session).await,
            Operator::SkipEntry(command) => command.run(session),
            Operator::Resume(command) => command.run(session, &client).await,
            Operator::RequireAuth { force } => {
                client.require_auth(force).await?;
                session.output.info(AFTER_REQUIRE_AUTH);
                let text = "authentication is now required for all requests\n".to_owned();
                session.output.data(|| text, || json!({ "auth_required": true }))
            }
            Operator::Upgrade(command) => command.run(session, &client).await,
            Operator::Maintenance { duration, .. } => set_maintenance(session, &client, duration).await,
            Operator::StopAfter { duration } => {
                client.set_stop_after(duration.get()).await?;
                let text = format!("newly placed tasks keep running for {duration} on a disconnected node\n");
                session.output.data(|| text, || json!({ "stop_after_ms": duration.millis().0 }))
            }
            Operator::Retention { succeeded, failed, memory } => {
                set_retention(session, &client, succeeded, failed, memory).await
            }
            Operator::StateMemory { bytes } => {
                client.set_state_memory(bytes).await?;
                let text = "state memory updated; `berth tenant show` lists a tenant's shares\n";
                session.output.data(|| text.to_owned(), || json!({ "bytes": bytes }))
            }
            Operator::BlobSpace { bytes } => {
                client.set_blob_space(bytes).await?;
                let text = "blob space updated; `berth tenant show` lists a tenant's shares\n";
                session.output.data(|| text.to_owned(), || json!({ "bytes": bytes }))
            }
            Operator::UserIds { first, count } => {
                client.set_user_ids(first, count).await?;
                let last = u64::from(first) + u64::from(count) - 1;
                let text = format!("new runs are assigned user IDs from {first} to {last}\n");
                session.output.data(|| text, || json!({ "first": first, "count": count }))
            }
            Operator::ResetClock => reset_clock(session, &client).await,
            Operator::Doctor => diagnostics::run_doctor(session).await,
            Operator::Debug(command) => command.run(session).await,
            Operator::Status => {
                let responses = client.server_statuses().await;
                // Fetch the member list as well, because it includes servers that were not given with
                // `--server`.
                let members =
                    session.client_with_timeout(MEMBERS_TIMEOUT)?.members().await.unwrap_or_default();
                print_status(session, &responses, &members)
            }
        }
    }
}

async fn list_members(session: &Session, client: Client) -> Result<Exit, Failure> {
    let members = match client.members().await {
        // Without a leader, fall back to a stale read from any member.
        Err(Error::NoLeader { .. }) => client.with_stale_reads().members().await?,
        members => members?,
    };
    let json = || json!({ "members": json::render_all(&members) });
    session.output.data(|| view::members(&members), json)
}

async fn set_maintenance(
    session: &Session,
    client: &Client,
    duration: Option<DurationArg>,
) -> Result<Exit, Failure> {
    client.set_maintenance(duration.map(DurationArg::get)).await?;
    let text = match duration {
        Some(duration) => {
            format!("maintenance window started: tasks keep running without the servers for {duration}\n")
        }
        None => "maintenance window ended\n".to_owned(),
    };
    let json = || json!({ "maintenance_ms": duration.map(|duration| duration.millis().0) });
    session.output.data(|| text, json)
}

async fn set_retention(
    session: &Session,
    client: &Client,
    succeeded: Option<DurationArg>,
    failed: Option<DurationArg>,
    memory: Option<u64>,
) -> Result<Exit, Failure> {
    let keep = RetentionUpdate {
        succeeded: succeeded.map(DurationArg::get),
        failed: failed.map(DurationArg::get),
        bytes: memory,
    };
    client.set_retention(keep).await?;

    let json = || {
        json!({
            "succeeded_ms": succeeded.map(|duration| duration.millis().0),
            "failed_ms": failed.map(|duration| duration.millis().0),
            "bytes": memory,
        })
    };
    session.output.data(|| "retention updated; see `berth operator status`\n".to_owned(), json)
}

/// Parses a byte size such as `1.5Gi`.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, berth_spec::ParseValueError> {
    berth_spec::parse_amount("memory", text)
}

fn print_status(
    session: &Session,
    responses: &[(String, Result<berth_client::api::StatusReply, Error>)],
    members: &[MemberView],
) -> Result<Exit, Failure> {
    let unreachable: Vec<&MemberView> =
        members.iter().filter(|member| member.reachable == Some(false)).collect();
    let json = || {
        let servers: Vec<Value> = responses
            .iter()
            .map(|(endpoint, response)| match response {
                Ok(status) => json!({ "server": endpoint, "status": json::render(status) }),
                Err(error) => json!({ "server": endpoint, "error": error.to_string() }),
            })
            .collect();
        let unreachable_ids: Vec<u64> = unreachable.iter().map(|member| member.id).collect();
        json!({ "servers": servers, "unreachable": unreachable_ids })
    };
    session.output.data(|| view::status(responses), json)?;

    for member in &unreachable {
        session.output.warn(&format!("server {} at {} is unreachable", member.id, member.address));
    }

    let any_down = !unreachable.is_empty() || responses.iter().any(|(_, response)| response.is_err());
    Ok(if any_down { Exit::Unavailable } else { Exit::Ok })
}
