//! Asks the servers for the tenant of `BERTH_TOKEN`. It is the default of `--tenant`, so this comes before the arguments are read.

use std::ffi::OsString;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches};

use crate::args::Cli;
use crate::args::global::{Global, TOKEN_VARIABLE};
use crate::session::Session;
use crate::session::contexts::{DEFAULT_TENANT, usual_tenant};

/// Some commands also work without a server.
const PATIENCE: Duration = Duration::from_secs(3);

/// `None` if the command needs no tenant or has one, if the token sees the tenant `default`, or if no server answers.
pub(crate) fn ask(args: &[OsString]) -> Option<String> {
    std::env::var_os(TOKEN_VARIABLE).filter(|token| !token.is_empty() && usual_tenant() == DEFAULT_TENANT)?;
    let command = Cli::command();
    let found =
        command.clone().try_get_matches_from(args).ok().filter(|found| lacks_tenant(&command, found))?;
    let session = Session::new(&Global::from_arg_matches(&found).ok()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(Box::pin(async {
        let client = session.impatient_client(PATIENCE).ok()?.reading_stale();
        let caller = client.who_am_i().await.inspect_err(|_| {
            session.output.warn("no server has said whose BERTH_TOKEN is, so the tenant is `default`; BERTH_TENANT names another")
        });
        let tenant = Some(caller.ok()?.tenant).filter(|tenant| !tenant.is_empty() && tenant != DEFAULT_TENANT)?;
        let seen = client.tenants().collect().await.ok()?;
        seen.iter().all(|seen| seen.name != DEFAULT_TENANT).then_some(tenant)
    }))
}

/// Whether the verb has `--tenant`, and neither the command line nor the environment gives it.
fn lacks_tenant(command: &Command, found: &ArgMatches) -> bool {
    match found.subcommand() {
        Some((name, found)) => command.find_subcommand(name).is_some_and(|verb| lacks_tenant(verb, found)),
        None => {
            command.get_arguments().any(|argument| argument.get_id().as_str() == "tenant")
                && found.value_source("tenant").is_none_or(|source| source == ValueSource::DefaultValue)
        }
    }
}
