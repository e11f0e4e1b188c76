//! Global options: the servers to contact and the output format.

use clap::{Args, Parser};
use clap_complete::engine::ArgValueCandidates;

use crate::args::duration::Span;
use crate::output::{Format, Output};
use crate::session::contexts::{self, SERVER_VARIABLE};

/// The server that is used if none is given and none runs on this machine.
pub(crate) const DEFAULT_SERVER: &str = "http://127.0.0.1:7070";
/// The variable for a token, which no flag takes, because others can see the flags of a process.
pub(crate) const TOKEN_VARIABLE: &str = "BERTH_TOKEN";

/// These options stand behind those of the command itself.
const HEADING: &str = "Global options";

/// What holds for every verb.
#[derive(Debug, Clone, Args)]
pub(crate) struct Global {
    /// Servers to ask, as host:port; repeat it or separate them with commas [env: BERTH_SERVER] [default: those of the
    /// context, or the server of this machine]
    // `servers` reads the variable, so that an agent can distinguish it from the flag.
    #[arg(long, help_heading = HEADING, global = true, value_delimiter = ',', value_name = "HOST:PORT")]
    pub(crate) server: Vec<String>,
    /// The cluster to ask, as `berth context` knows it
    #[arg(long, help_heading = HEADING, global = true, env = "BERTH_CONTEXT", value_name = "NAME", add = ArgValueCandidates::new(contexts::names))]
    pub(crate) context: Option<String>,
    /// Form of the output; with json, errors are JSON on stderr too
    #[arg(short, long, help_heading = HEADING, global = true, value_enum, default_value_t, value_name = "FORM")]
    output: Format,
    /// How long one request may take, over all servers and repetitions [default: 15s, or 2s if no server listens]
    #[arg(long, help_heading = HEADING, global = true, value_name = "TIME")]
    pub(crate) timeout: Option<Span>,
}

impl Global {
    /// The servers of the flag, or else those of `BERTH_SERVER`.
    pub(crate) fn servers(&self) -> Option<Vec<String>> {
        if !self.server.is_empty() {
            return Some(self.server.clone());
        }
        let servers = std::env::var(SERVER_VARIABLE).ok().filter(|servers| !servers.is_empty())?;
        Some(servers.split(',').map(|server| server.trim().to_owned()).collect())
    }

    /// The token of `BERTH_TOKEN`.
    pub(crate) fn token(&self) -> Option<String> {
        std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.is_empty())
    }

    pub(crate) fn output(&self) -> Output {
        Output { format: self.output }
    }
}

/// A command line without a verb.
#[derive(Debug, Parser)]
struct Alone {
    #[command(flatten)]
    global: Global,
}

impl Global {
    /// What the environment says. `None` if that makes no sense.
    pub(crate) fn of_environment() -> Option<Global> {
        Alone::try_parse_from(["berth"]).ok().map(|alone| alone.global)
    }
}
