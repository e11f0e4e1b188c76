//! Looks up the tenant of `BERTH_TOKEN`. This runs before argument parsing, because the result is the default
//! for `--tenant`.

use std::ffi::OsString;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches};

use crate::commands::cli::Cli;
use crate::session::Session;
use crate::session::contexts::{DEFAULT_TENANT, default_tenant};
use crate::session::global::{Global, TOKEN_VARIABLE};

/// Timeout for the lookup. Kept short, because some commands also work without a server.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the servers which tenant `BERTH_TOKEN` belongs to. Returns `None` if the command does not need a
/// default tenant, if the token can access the tenant `default`, or if no server responds.
pub(crate) fn look_up(args: &[OsString]) -> Option<String> {
    std::env::var_os(TOKEN_VARIABLE)
        .filter(|token| !token.is_empty() && default_tenant() == DEFAULT_TENANT)?;
    let command = Cli::command();
    let matches =
        command.clone().try_get_matches_from(args).ok().filter(|matches| lacks_tenant(&command, matches))?;
    let session = Session::new(&Global::from_arg_matches(&matches).ok()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(Box::pin(async {
        let client = session.client_with_timeout(TIMEOUT).ok()?.with_stale_reads();
        let caller = client.who_am_i().await.inspect_err(|_| {
            session.output.warn(
                "cannot look up the tenant of BERTH_TOKEN; using `default` (set BERTH_TENANT to override)",
            )
        });
        let tenant =
            Some(caller.ok()?.tenant).filter(|tenant| !tenant.is_empty() && tenant != DEFAULT_TENANT)?;
        let visible = client.tenants().collect().await.ok()?;
        visible.iter().all(|visible| visible.name != DEFAULT_TENANT).then_some(tenant)
    }))
}

/// Returns true if the subcommand takes `--tenant` and neither the command line nor the environment sets it.
fn lacks_tenant(command: &Command, matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((name, matches)) => {
            command.find_subcommand(name).is_some_and(|subcommand| lacks_tenant(subcommand, matches))
        }
        None => {
            command.get_arguments().any(|argument| argument.get_id().as_str() == "tenant")
                && matches.value_source("tenant").is_none_or(|source| source == ValueSource::DefaultValue)
        }
    }
}
