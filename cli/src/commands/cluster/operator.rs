//! `berth operator members | join-token | add | remove | hold | stop-after | keep | user-ids | upgrade | status | doctor | debug`

mod upgrade;

mod diagnostics;
mod restore;
mod resume;
mod saved_logs;
mod snapshot;
mod transfer_leader;

use std::time::Duration;

use berth_client::api::MemberView;
use berth_client::{Access, AddedMember, Client, Error, KeepChange, RequestKey, Role};
use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};

use crate::args::duration::Span;
use crate::daemons::join::JoinToken;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view::operator as view;

#[derive(Debug, Subcommand)]
pub(crate) enum Operator {
    /// List the members of the cluster
    Members,
    /// Let a new server or agent into the cluster: prints the command to give on the new machine
    JoinToken {
        #[arg(value_enum)]
        who: Newcomer,
        /// How long it is valid; the machines of a pool need longer, such as 90d
        #[arg(long, value_name = "TIME", default_value = "1h")]
        expires: Span,
    },
    /// Add a member to a cluster without keys; it gets the log, and a vote when it has caught up
    Add {
        /// Where its peers will reach it
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove a member
    Remove { id: u64 },
    /// Let another member lead
    TransferLeader(transfer_leader::TransferLeader),
    /// Save a backup, look into one, or restore one
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Go on with one stopped server when most members are lost for good; on its machine
    Recover(restore::Recover),
    /// Let a restored or recovered cluster work again; lists first what that will do
    Resume(resume::Resume),
    /// Let nobody in any more without a certificate or token, also where servers have --insecure
    Close {
        /// Also if agents would lose contact
        #[arg(long)]
        force: bool,
    },
    /// See which releases the servers and agents run, and finish an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Upgrade),
    /// Announce a planned outage: until it is over, tasks go on without contact to the servers
    Hold {
        /// How long from now on
        #[arg(value_name = "TIME", required_unless_present = "end")]
        span: Option<Span>,
        /// It is over
        #[arg(long, conflicts_with = "span")]
        end: bool,
    },
    /// Set how long tasks go on without contact if their specs do not say; for those placed from now on
    StopAfter {
        #[arg(value_name = "TIME")]
        span: Span,
    },
    /// Set how much is kept of runs that are over: steps, tasks, attempts, outputs and parameters
    #[command(group = clap::ArgGroup::new("kept").required(true).multiple(true))]
    Keep {
        /// How long runs that succeeded keep them
        #[arg(long, group = "kept", value_name = "TIME")]
        succeeded: Option<Span>,
        /// How long runs that did not succeed keep them
        #[arg(long, group = "kept", value_name = "TIME")]
        failed: Option<Span>,
        /// The most memory for all of them, such as 1Gi; the oldest runs that succeeded make room first
        #[arg(long, group = "kept", value_name = "BYTES", value_parser = memory)]
        memory: Option<u64>,
    },
    /// Set the range from which each run gets a user id of its own, for runs that are made from now on
    UserIds {
        /// The first id
        #[arg(long, value_name = "ID")]
        first: u32,
        /// How many there are
        #[arg(long, value_name = "N")]
        count: u32,
    },
    /// Ask each server given with --server how it is
    Status,
    /// Look for what is wrong with the cluster, and say what to do; ends with 11 if there is a problem
    Doctor,
    /// Write a file about the cluster for a bug report, without secrets, specs, parameters and logs
    Debug(diagnostics::DebugBundle),
}

/// Who may come in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Newcomer {
    Server,
    Agent,
}

/// How long `status` waits for the list of members.
const MEMBERS_WITHIN: Duration = Duration::from_secs(3);
async fn join_token(
    session: &Session,
    client: &Client,
    who: Newcomer,
    expires: Span,
) -> Result<Exit, Failure> {
    let members = client.members().await?;
    let servers: Vec<String> = members.into_iter().map(|member| member.client_address).collect();
    let servers: Vec<String> = servers.into_iter().filter(|address| !address.is_empty()).collect();
    let role = if who == Newcomer::Server { Role::Server } else { Role::Node };
    let name = format!("join-{}", &RequestKey::random().to_string()[18..]);
    let access = Access { tenant: String::new(), name, role, lifetime: Some(expires.get()) };
    let word = JoinToken { servers, token: client.create_token(access).await? };
    // Others on a machine see the arguments of a process, and not its variables.
    let command = match who {
        Newcomer::Server => format!("BERTH_SERVER_JOIN={} berth server --address IP", word.text()),
        Newcomer::Agent => format!("BERTH_AGENT_JOIN={} berth agent", word.text()),
    };
    let is_local = |server: &String| server.starts_with("127.") || server.starts_with("localhost");
    if word.servers.iter().all(is_local) {
        session.output.warn(
            "the servers listen only on their own machine; a server that others shall reach is begun with `--address IP`",
        );
    }
    session.output.say(&format!("on the new machine, within {}:", expires.millis()));
    let json = || json!({ "join": word.text(), "command": command });
    session.output.data(|| format!("{command}\n"), json)
}

impl Operator {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Operator::Members => {
                let members = match client.members().await {
                    // Without a leader, any member can still say what it knows.
                    Err(Error::NoLeader { .. }) => client.reading_stale().members().await?,
                    members => members?,
                };
                let json = || json!({ "members": members.iter().map(json::member).collect::<Vec<Value>>() });
                session.output.data(|| view::members(&members), json)
            }
            Operator::JoinToken { who, expires } => join_token(session, &client, who, expires).await,
            Operator::Add { address } => {
                let added = client.add_member(&address).await?;
                let id = added.id;
                // The member is added. It is not an error if the others cannot be listed.
                let members = client.members().await.unwrap_or_default();
                let command = start_command(&added, &address, &members);
                let json = || json!({ "id": id, "cluster_id": added.cluster_id, "address": address, "start": command });
                session.output.say(&format!(
                    "member {id} is expected at {}; start it there with a data directory that is empty:",
                    berth_spec::escape(&address),
                ));
                session.output.data(|| format!("{command}\n"), json)
            }
            Operator::Remove { id } => {
                client.remove_member(id).await?;
                session.output.data(|| format!("member {id} removed\n"), || json!({ "removed": id }))
            }
            Operator::TransferLeader(verb) => verb.run(session).await,
            Operator::Snapshot(verb) => verb.run(session).await,
            Operator::Recover(verb) => verb.run(session).await,
            Operator::Resume(verb) => verb.run(session).await,
            Operator::Close { force } => {
                client.close(force).await?;
                let text = "nobody gets in any more without a certificate or token\n".to_owned();
                session.output.data(|| text, || json!({ "closed": true }))
            }
            Operator::Upgrade(verb) => verb.run(session, &client).await,
            Operator::Hold { span, .. } => {
                client.hold(span.map(Span::get)).await?;
                let text = match span {
                    Some(span) => format!("tasks go on without contact for {span}\n"),
                    None => "the outage is over\n".to_owned(),
                };
                session.output.data(|| text, || json!({ "hold_ms": span.map(|span| span.millis().0) }))
            }
            Operator::StopAfter { span } => {
                client.set_stop_after(span.get()).await?;
                let text = format!("tasks that are placed from now on go on without contact for {span}\n");
                session.output.data(|| text, || json!({ "stop_after_ms": span.millis().0 }))
            }
            Operator::Keep { succeeded, failed, memory } => {
                let keep = KeepChange {
                    succeeded: succeeded.map(Span::get),
                    failed: failed.map(Span::get),
                    bytes: memory,
                };
                client.set_keep(keep).await?;
                let json = || {
                    json!({
                        "succeeded_ms": succeeded.map(|span| span.millis().0),
                        "failed_ms": failed.map(|span| span.millis().0),
                        "bytes": memory,
                    })
                };
                session.output.data(|| "done; `berth operator status` shows it\n".to_owned(), json)
            }
            Operator::UserIds { first, count } => {
                client.set_user_ids(first, count).await?;
                let last = u64::from(first) + u64::from(count) - 1;
                let text = format!("new runs get user ids from {first} to {last}\n");
                session.output.data(|| text, || json!({ "first": first, "count": count }))
            }
            Operator::Doctor => diagnostics::run_doctor(session).await,
            Operator::Debug(verb) => verb.run(session).await,
            Operator::Status => {
                let answers = client.status_of_each().await;
                // The leader knows of servers that nobody has named here.
                let members = session.impatient_client(MEMBERS_WITHIN)?.members().await.unwrap_or_default();
                status(session, &answers, &members)
            }
        }
    }
}

/// Reads an amount of memory such as `1.5Gi`.
pub(crate) fn memory(text: &str) -> Result<u64, berth_spec::NotTyped> {
    berth_spec::parse_amount("memory", text)
}

/// The command that starts a new member. It names the present members.
fn start_command(added: &AddedMember, address: &str, members: &[MemberView]) -> String {
    let mut command =
        format!("berth server --id {} --join {} --peer-listen {address}", added.id, added.cluster_id);
    for member in members.iter().filter(|member| member.id != added.id) {
        command.push_str(&format!(" --member {}={}", member.id, member.address));
    }
    command.push_str(" --data-dir DIR --listen IP:PORT --metrics-listen IP:PORT");
    berth_spec::escape(&command)
}

fn status(
    session: &Session,
    answers: &[(String, Result<berth_client::api::StatusReply, Error>)],
    members: &[MemberView],
) -> Result<Exit, Failure> {
    let lost: Vec<&MemberView> = members.iter().filter(|member| member.reachable == Some(false)).collect();
    let json = || {
        let servers: Vec<Value> = answers
            .iter()
            .map(|(endpoint, answer)| match answer {
                Ok(status) => json!({ "server": endpoint, "status": json::status(status) }),
                Err(error) => json!({ "server": endpoint, "error": error.to_string() }),
            })
            .collect();
        json!({ "servers": servers, "unreachable": lost.iter().map(|member| member.id).collect::<Vec<u64>>() })
    };
    session.output.data(|| view::status(answers), json)?;
    for member in &lost {
        session.output.warn(&format!("server {} at {} cannot be reached", member.id, member.address));
    }
    let one_is_down = !lost.is_empty() || answers.iter().any(|(_, answer)| answer.is_err());
    Ok(if one_is_down { Exit::Unavailable } else { Exit::Ok })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_is_started_with_the_members_that_are_there() {
        let added = AddedMember { id: 4, cluster_id: "7zq0".into() };
        let member = |id| MemberView { id, address: format!("10.0.0.{id}:7071"), ..MemberView::default() };
        assert_eq!(
            start_command(&added, "10.0.0.4:7071", &[member(1), member(2), member(4)]),
            "berth server --id 4 --join 7zq0 --peer-listen 10.0.0.4:7071 --member 1=10.0.0.1:7071 \
             --member 2=10.0.0.2:7071 --data-dir DIR --listen IP:PORT --metrics-listen IP:PORT"
        );
    }
}
