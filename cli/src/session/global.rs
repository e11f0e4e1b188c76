//! Global options: the servers to contact and the output format.

use std::path::PathBuf;

use clap::{Args, Parser};
use clap_complete::engine::ArgValueCandidates;

use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::output::{Format, Output};
use crate::session::contexts::{self, SERVER_VARIABLE};

/// The server address to use when none is configured and no server is running on this host.
pub(crate) const DEFAULT_SERVER: &str = "127.0.0.1:7070";
/// Environment variable that holds the token. There is no flag for it, because other users can read a
/// process's arguments.
pub(crate) const TOKEN_VARIABLE: &str = "BERTH_TOKEN";

/// Heading under which `--help` lists the global options, after the subcommand's own options.
const HEADING: &str = "Global options";

/// Options shared by all subcommands.
#[derive(Debug, Clone, Args)]
pub(crate) struct Global {
    /// Server addresses (repeatable or comma-separated) [env: BERTH_SERVER] [default: the context's servers,
    /// or the local server]
    // The environment variable is read by `servers()` rather than by clap, so that the agent can tell whether
    // a value came from the variable or the flag.
    #[arg(long, help_heading = HEADING, global = true, value_delimiter = ',', value_name = "HOST:PORT")]
    pub(crate) server: Vec<String>,
    /// Context to use (see `berth context`)
    #[arg(long, help_heading = HEADING, global = true, env = "BERTH_CONTEXT", value_name = "NAME", add = ArgValueCandidates::new(contexts::names))]
    pub(crate) context: Option<String>,
    /// CA certificates (PEM) for a server address that starts with `https://` [env: BERTH_CA_FILE] [default: the
    /// context's, or the host's]
    #[arg(long, help_heading = HEADING, global = true, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Output format; with json, errors on stderr are JSON too
    #[arg(short, long, help_heading = HEADING, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    output: Format,
    /// Timeout for each request, including retries across servers [default: 15s, or 2s if no server is
    /// listening]
    #[arg(long, help_heading = HEADING, global = true, value_name = "DURATION")]
    pub(crate) request_timeout: Option<DurationArg>,
}

impl Global {
    /// The servers from `--server`, falling back to `BERTH_SERVER`.
    pub(crate) fn servers(&self) -> Option<Vec<String>> {
        if !self.server.is_empty() {
            return Some(self.server.clone());
        }
        let servers = std::env::var(SERVER_VARIABLE).ok().filter(|servers| !servers.is_empty())?;
        Some(servers.split(',').map(|server| server.trim().to_owned()).collect())
    }

    /// The file from `--ca-file`, falling back to `BERTH_CA_FILE`. Unlike clap, this ignores an empty variable.
    pub(crate) fn ca_file(&self) -> Option<PathBuf> {
        let variable = std::env::var_os("BERTH_CA_FILE").filter(|path| !path.is_empty());
        self.ca_file.clone().or(variable.map(PathBuf::from))
    }

    /// The token from `BERTH_TOKEN`. An empty one is an error, because the fallback may have more rights.
    pub(crate) fn token(&self) -> Result<Option<String>, Failure> {
        let Some(token) = std::env::var_os(TOKEN_VARIABLE) else { return Ok(None) };
        if token.is_empty() {
            return Err(Failure::usage("BERTH_TOKEN is empty")
                .help("set it to a token, or unset it to use your login or the local socket"));
        }
        Ok(Some(token.to_string_lossy().into_owned()))
    }

    pub(crate) fn output(&self) -> Output {
        Output { format: self.output }
    }
}

/// Parses the global options without a subcommand.
#[derive(Debug, Parser)]
struct GlobalOnly {
    #[command(flatten)]
    global: Global,
}

impl Global {
    /// Reads the global options from the environment. Returns `None` if a value is invalid.
    pub(crate) fn from_env() -> Option<Global> {
        GlobalOnly::try_parse_from(["berth"]).ok().map(|parsed| parsed.global)
    }
}
