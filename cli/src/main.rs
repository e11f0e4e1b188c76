//! The `berth` binary: the server, the agent, `berth dev` and the client subcommands.
//!
//! ```text
//!   main ─ shim? ──> berth_shim::main            before any thread or runtime exists
//!     └─ clap ──> commands ──> berth_client ──> servers
//!                   │   └──> view (tables) or json ──> stdout
//!                   └──────> daemons: server, agent, dev
//! ```
//!
//! Data goes to stdout and diagnostics to stderr. With `-o json`, a command prints one JSON document, a
//! streaming command prints one per line, and errors are JSON documents on stderr.
//!
//! The CLI reaches servers only through the SDK, so any other client can do everything the CLI does.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]
#![cfg_attr(
    not(feature = "daemons"),
    allow(dead_code, unused_imports, reason = "shared modules have items that only the daemons use")
)]

mod args;
mod commands;
#[cfg(feature = "daemons")]
mod config;
#[cfg(feature = "daemons")]
mod daemons;
mod doctor;
mod failure;
mod host;
#[cfg(feature = "daemons")]
mod join;
mod join_token;
mod output;
mod progress;
mod session;
mod spec_file;
mod temp_dir;
mod transfer_program;
mod view;

#[cfg(test)]
mod docs;

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use berth_client::IdempotencyKey;
use berth_json as json;
use berth_transfer_spec::secrets;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use clap_complete::CompleteEnv;

use crate::commands::cli::{Cli, guesses, help, token_tenant};

/// Uses mimalloc, because the system allocator accounted for much of the CPU time in benchmarks. See
/// `docs/design/building.md#the-allocator`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The arguments that narrow a command. To the API, an empty one would mean all.
const FILTERS: [&str; 8] = ["tenant", "job", "run", "task", "channel", "stall", "from", "until"];

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    #[cfg(feature = "daemons")]
    if berth_shim::is_shim(&args) {
        return berth_shim::main(&args);
    }

    // Handles a shell completion request, if this is one, and exits.
    CompleteEnv::with_factory(Cli::command).complete();

    if let Some(tenant) = token_tenant::look_up(&args) {
        session::contexts::TOKEN_TENANT.get_or_init(|| tenant);
    }

    let mut command = help::group_commands(help::add_examples(Cli::command()));
    let parsed = command.try_get_matches_from_mut(&args).and_then(|matches| match empty_filter(&matches) {
        Some(message) => Err(command.error(ErrorKind::ValueValidation, message)),
        None => Ok(matches),
    });
    let key = parsed.as_ref().ok().and_then(supplied_key);
    let cli = parsed
        .and_then(|matches| Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command)));
    let cli = match cli {
        Ok(cli) => cli,
        Err(error) => return print_usage_error(&guesses::add_pointers(error, &command, &args), &args),
    };

    let output = cli.global.output();
    let result = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(failure::Failure::from)
        .and_then(|runtime| runtime.block_on(Box::pin(commands::run(cli))));

    match result {
        Ok(exit) => exit.into(),
        Err(mut failure) => {
            if let Some(key) = key {
                failure = failure.with_supplied_key(key);
            }
            output.print_error(&failure);
            failure.exit().into()
        }
    }
}

/// Explains why a command is rejected if one of its [`FILTERS`] is empty, as after expanding an unset shell variable.
fn empty_filter(matches: &ArgMatches) -> Option<String> {
    if let Some((_, inner)) = matches.subcommand() {
        return empty_filter(inner);
    }

    for name in FILTERS {
        let Ok(Some(mut values)) = matches.try_get_raw(name) else { continue };
        if !values.any(OsStr::is_empty) {
            continue;
        }

        match matches.value_source(name) {
            Some(ValueSource::CommandLine) => {
                return Some(format!("`{name}` is empty; pass a value, or omit an optional argument"));
            }
            Some(ValueSource::EnvVariable) => {
                return Some(format!("BERTH_{} is empty; name a {name}, or unset it", name.to_uppercase()));
            }
            _ => {}
        }
    }
    None
}

/// Leaves the output to clap, unless it must be JSON or would repeat a secret.
fn print_usage_error(error: &clap::Error, args: &[OsString]) -> ExitCode {
    let wants_json = commands::wants_json(args);
    let text = error.render().to_string();
    let needs_own_form = wants_json || secrets::redact(&text) != text;
    if !error.use_stderr() || !needs_own_form {
        error.exit();
    }

    let format = if wants_json { output::Format::Json } else { output::Format::Table };
    let failure = failure::Failure::from_clap(error);
    output::Output { format }.print_error(&failure);
    failure.exit().into()
}

/// Returns the value of `--idempotency-key`, whichever subcommand has it.
fn supplied_key(matches: &ArgMatches) -> Option<IdempotencyKey> {
    match matches.subcommand() {
        Some((_, inner)) => supplied_key(inner),
        None => matches.try_get_one("key").ok().flatten().copied(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_filter_is_rejected() {
        let check = |line: &str| empty_filter(&Cli::command().get_matches_from(line.split(' ')));
        assert_eq!(check("berth job list --tenant acme"), None);
        assert_eq!(check("berth node list"), None);
        for line in
            ["berth job list --tenant=", "berth notify retry --all --tenant=", "berth logs nightly --task="]
        {
            assert!(check(line).is_some_and(|message| message.contains("is empty")), "{line}");
        }
    }
}
