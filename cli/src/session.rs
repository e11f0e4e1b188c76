//! The context of one invocation: its output format, and the client for the selected servers and credentials.

pub(crate) mod cache;
pub(crate) mod contexts;
pub(crate) mod local_socket;
use std::sync::OnceLock;
use std::time::Duration;

use berth_client::{Client, Config};
use tokio::time::sleep;

use crate::args::duration::Span;
use crate::args::global::{DEFAULT_SERVER, Global};
use crate::failure::Failure;
use crate::output::Output;
use crate::session::contexts::Contexts;

/// How long a command waits before it says for what.
const SILENCE: Duration = Duration::from_secs(1);
/// How long commands go on asking while nothing listens anywhere. A server that is restarted is back by then.
const REFUSALS: Duration = Duration::from_millis(1_900);
/// How long one request may take if the command line does not say.
const DEADLINE: Duration = Duration::from_secs(15);

/// The form of the output, and the way to the cluster.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) output: Output,
    global: Global,
    /// All of a command's requests go over the same connections.
    client: OnceLock<Client>,
}

impl Session {
    pub(crate) fn new(global: &Global) -> Session {
        Session { output: global.output(), global: global.clone(), client: OnceLock::new() }
    }

    pub(crate) fn client(&self) -> Result<Client, Failure> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let client = Client::connect(self.config()?)?;
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// Whether the command line or the environment says where the cluster is.
    pub(crate) fn names_servers(&self) -> bool {
        self.global.servers().is_some()
    }

    /// The context that the command line or the environment names.
    pub(crate) fn context(&self) -> Option<&str> {
        self.global.context.as_deref()
    }

    /// Which servers to ask, and with which token. Without any setting it is the server of this machine.
    pub(crate) fn config(&self) -> Result<Config, Failure> {
        let (servers, token) = match (self.global.servers(), self.context()) {
            // A token is only shown to the servers for which it was kept.
            (Some(servers), None) => (servers, None),
            (servers, name) => match Contexts::load()?.find(name)? {
                Some(context) => {
                    let own = servers.as_ref().is_none_or(|servers| *servers == context.servers);
                    let token = context.token.clone().filter(|_| own);
                    (servers.unwrap_or_else(|| context.servers.clone()), token)
                }
                None => match local_socket::server() {
                    Some(socket) => (vec![local_socket::address(&socket)], None),
                    None => (vec![DEFAULT_SERVER.to_owned()], None),
                },
            },
        };
        let timeout = self.global.timeout.map(Span::get);
        let deadline = timeout.unwrap_or(DEADLINE);
        let config = Config::new(cache::last_server_first(servers)).deadline(deadline);
        let token = self.global.token().or(token);
        let epoch = cache::load_epoch(token.as_deref());
        Ok(Config { token, epoch, refusals: timeout.unwrap_or(REFUSALS), ..config })
    }

    /// Says, after a moment, whose answer this command waits for, if no server has answered yet.
    pub(crate) async fn tell_of_silence(&self) {
        sleep(SILENCE).await;
        let Some(client) = self.client.get().filter(|client| !client.has_answered()) else { return };
        let servers = client.config().endpoints.join(", ");
        self.output.say(&format!("no answer yet from {servers}; asking again"));
    }

    /// Keeps in mind which of several servers has answered, so that the next command asks it first, and its epoch.
    pub(crate) fn remember_who_answered(&self) {
        let Some(client) = self.client.get().filter(|client| client.has_answered()) else { return };
        cache::remember_epoch(client.config());
        if client.config().endpoints.len() > 1 {
            cache::remember_server(&client.preferred());
        }
    }

    /// A client that waits at most this long for an answer. For requests whose answer is useful but not
    /// necessary.
    pub(crate) fn impatient_client(&self, patience: Duration) -> Result<Client, Failure> {
        let config = self.config()?;
        let deadline = config.deadline.min(patience);
        Ok(Client::connect(config.deadline(deadline))?)
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use crate::args::Cli;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn servers_come_as_a_list_or_repeated_and_before_or_after_the_verb() {
        let cli = Cli::parse_from(["berth", "--server", "a:1,b:2", "node", "list", "-o", "json"]);
        assert_eq!(cli.global.server, ["a:1", "b:2"]);
        assert!(cli.global.output().is_json());
        let cli = Cli::parse_from(["berth", "node", "list", "--server", "a:1", "--server", "b:2"]);
        assert_eq!(cli.global.server, ["a:1", "b:2"]);
    }
}
