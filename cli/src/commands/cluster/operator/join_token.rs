//! `berth operator join-token`

use berth_client::api::{MemberRole, NodeBinding, Role};
use berth_client::{Client, IdempotencyKey, JoinTerms, TokenOptions};
use clap::{Args, ValueEnum};
use serde_json::json;

use crate::args::duration::DurationArg;
use crate::commands::cluster::binding::BindingFlags;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::join_token::JoinToken;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct CreateJoinToken {
    /// Kind of daemon that will join
    #[arg(value_enum)]
    role: JoinRole,
    /// Token lifetime; autoscaled pools need a long one (e.g. 90d)
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    expires: DurationArg,
    /// Admit only an agent with this name; if the node exists, its certificate is replaced
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    binding: BindingFlags,
}

/// The kind of daemon that a join token admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum JoinRole {
    Server,
    Agent,
}

impl CreateJoinToken {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let CreateJoinToken { role, expires, node, binding } = self;
        let name_flag = node.as_ref().map(|node| format!(" --name {node}")).unwrap_or_default();
        let binding = if binding.is_empty() { None } else { Some(binding.into_binding()) };
        let access = describe_access(role, node.as_deref(), binding.as_ref());
        let options = TokenOptions {
            tenant: String::new(),
            name: format!("join-{}", &IdempotencyKey::random().to_string()[24..]),
            role: if role == JoinRole::Server { Role::Server } else { Role::Node },
            lifetime: Some(expires.get()),
        };

        // The token lists standby servers last.
        let mut members = client.members().await?;
        members.sort_by_key(|member| member.role() == MemberRole::Standby);
        let addresses = members.into_iter().map(|member| member.client_address);
        let servers = addresses.filter(|address| !address.is_empty()).collect();

        let token = client.create_join_token(options, JoinTerms { node, binding }).await?;
        let join_token = JoinToken { servers, token };

        // Pass the token in the environment: other users on the host can read a process's arguments.
        let command = match role {
            JoinRole::Server => format!("BERTH_SERVER_JOIN={} berth server --address IP", join_token.text()),
            JoinRole::Agent => format!("BERTH_AGENT_JOIN={} berth agent{name_flag}", join_token.text()),
        };

        let is_local = |server: &String| server.starts_with("127.") || server.starts_with("localhost");
        if join_token.servers.iter().all(is_local) {
            session.output.warn(
                "the servers listen on loopback only; start them with `--address IP` to make them \
                 reachable from other hosts",
            );
        }

        session.output.info(&format!("a host with this token {access}"));
        session.output.info(&format!("run this on the new host within {}:", expires.millis()));
        let json = || json!({ "join": join_token.text(), "command": command });
        session.output.data(|| format!("{command}\n"), json)
    }
}

/// Describes whose data a host can obtain by joining.
fn describe_access(role: JoinRole, node: Option<&str>, binding: Option<&NodeBinding>) -> String {
    if role == JoinRole::Server {
        return "receives the state and the secrets of the whole cluster".to_owned();
    }

    let tenants = match (binding, node) {
        (Some(binding), _) if !binding.tenants.is_empty() => {
            format!("these tenants and their descendants: {}", binding.tenants.join(", "))
        }
        (None, Some(node)) => format!("any tenant, unless node `{node}` is already bound to some"),
        _ => "any tenant; --tenants limits that".to_owned(),
    };
    format!("can receive the tasks and secrets of {tenants}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_whose_secrets_the_host_can_receive() {
        let pool = NodeBinding { pool: "edge".into(), ..NodeBinding::default() };
        let tenant = NodeBinding { tenants: vec!["acme".into()], ..NodeBinding::default() };

        for (role, node, binding, expected) in [
            (JoinRole::Server, None, None, "whole cluster"),
            (JoinRole::Agent, None, None, "any tenant;"),
            (JoinRole::Agent, Some("n1"), None, "unless node `n1`"),
            (JoinRole::Agent, Some("n1"), Some(&pool), "any tenant;"),
            (JoinRole::Agent, None, Some(&tenant), "descendants: acme"),
        ] {
            let text = describe_access(role, node, binding);
            assert!(text.contains(expected), "{text}");
        }
    }
}
