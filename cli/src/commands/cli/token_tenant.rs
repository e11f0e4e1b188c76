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
    let token = std::env::var_os(TOKEN_VARIABLE)?;
    if token.is_empty() || default_tenant() != DEFAULT_TENANT {
        return None;
    }

    let command = Cli::command();
    let matches = command.clone().try_get_matches_from(args).ok()?;
    if !lacks_tenant(&command, &matches) {
        return None;
    }

    let session = Session::new(&Global::from_arg_matches(&matches).ok()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(Box::pin(ask_servers(&session)))
}

async fn ask_servers(session: &Session) -> Option<String> {
    let client = session.client_with_timeout(TIMEOUT).ok()?.with_stale_reads();
    let Ok(caller) = client.who_am_i().await else {
        let warning =
            "cannot look up the tenant of BERTH_TOKEN; using `default` (set BERTH_TENANT to override)";
        session.output.warn(warning);
        return None;
    };
    if caller.tenant.is_empty() || caller.tenant == DEFAULT_TENANT {
        return None;
    }

    let visible = client.tenants().collect().await.ok()?;
    let can_access_default = visible.iter().any(|tenant| tenant.name == DEFAULT_TENANT);
    if can_access_default { None } else { Some(caller.tenant) }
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
