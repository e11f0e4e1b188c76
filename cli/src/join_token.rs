//! The text form of a join token.

use std::fmt::Display;

use berth_client::api::Role;
use berth_proto::bearer;

use crate::failure::Failure;

/// Refuses a token that says it is for another role than the setting needs. `origin` names the file or setting.
pub(crate) fn check_role(token: &str, needed: Role, origin: impl Display) -> Result<(), Failure> {
    let Some(stated) = bearer::stated_role(token).filter(|stated| *stated != needed) else { return Ok(()) };

    let [stated, needed] = [stated, needed].map(bearer::role_prefix);
    let message = format!(
        "cannot use {origin}: its token is for another role (`{stated}...` instead of `{needed}...`)"
    );
    Err(Failure::usage(message).help(
        "agents need `agent.token` or a token from `berth operator join-token agent`, and `server.operator_token_file` \
         needs `operator.token`; check whether the files are swapped",
    ))
}

/// A cluster's server addresses and a token: `10.0.0.1:7070,10.0.0.2:7070/berth_...`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JoinToken {
    pub(crate) servers: Vec<String>,
    pub(crate) token: String,
}

impl JoinToken {
    /// Also accepts the whole command that `berth operator join-token` prints, so that its output can be saved as a file.
    pub(crate) fn parse(text: &str) -> Option<JoinToken> {
        let text = text.trim();
        let assigned =
            text.strip_prefix("BERTH_AGENT_JOIN=").or_else(|| text.strip_prefix("BERTH_SERVER_JOIN="));
        let text = match assigned {
            Some(command) => command.split_whitespace().next()?,
            None => text,
        };

        let (servers, token) = text.split_once('/')?;
        let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
        let is_valid = servers.iter().all(|server| server.contains(':')) && token.starts_with("berth_");
        is_valid.then(|| JoinToken { servers, token: token.to_owned() })
    }

    pub(crate) fn text(&self) -> String {
        format!("{}/{}", self.servers.join(","), self.token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_command_is_a_join_token() {
        let token = "a:7070,b:7070/berth_secret.pin";
        for text in [
            format!("{token}\n"),
            format!("BERTH_AGENT_JOIN={token} berth agent --name a\n"),
            format!("BERTH_SERVER_JOIN={token} berth server --address IP\n"),
        ] {
            assert_eq!(JoinToken::parse(&text).map(|parsed| parsed.text()).as_deref(), Some(token));
        }
    }
}
