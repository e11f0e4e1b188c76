//! Stand-ins for the subcommands that the client build omits. Each accepts any arguments, and fails with a remedy.
#![allow(clippy::unused_async, reason = "the signatures match those of the real subcommands")]

use std::ffi::OsString;

use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::global::Global;

const ON_LINUX: &str = "run it on a Linux host with the full installation";
const USE_CLUSTER: &str =
    "connect to a cluster with `berth login`, or run it on a Linux host with the full installation";
const USE_TASK: &str = "use a `transfer` task, or run it on a Linux host with the full installation";
const PRINT_MARKER: &str = "print a line such as `::berth progress 42/100::` instead";

fn refuse(remedy: &str) -> Result<Exit, Failure> {
    Err(Failure::usage("cannot run this command: this build of berth is only a client").help(remedy))
}

/// Defines a module with a subcommand whose `run` has the same signature as that of the real one.
macro_rules! stand_in {
    (struct $module:ident::$name:ident, $($run:tt)*) => {
        pub(crate) mod $module {
            use super::*;

            #[derive(Debug, Args)]
            #[command(hide = true, disable_help_flag = true)]
            pub(crate) struct $name {
                #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
                arguments: Vec<OsString>,
            }

            stand_in!(impl $name, $($run)*);
        }
    };
    (enum $module:ident::$name:ident, $($run:tt)*) => {
        pub(crate) mod $module {
            use super::*;

            #[derive(Debug, Subcommand)]
            #[command(hide = true)]
            pub(crate) enum $name {
                #[command(external_subcommand)]
                Any(Vec<OsString>),
            }

            stand_in!(impl $name, $($run)*);
        }
    };
    (impl $name:ident, $($keyword:ident)+ ($($parameter:ty),*), $remedy:expr) => {
        impl $name {
            pub(crate) $($keyword)+ run(self, $(_: $parameter),*) -> Result<Exit, Failure> {
                refuse($remedy)
            }
        }
    };
}

stand_in!(struct agent::Agent, async fn(&Session, &Global), ON_LINUX);
stand_in!(enum config::Config, fn(&Session), ON_LINUX);
stand_in!(struct cp::Cp, fn(&Session), USE_TASK);
stand_in!(struct dev::Dev, async fn(&Session), USE_CLUSTER);
stand_in!(struct leave::Leave, async fn(&Session), ON_LINUX);
stand_in!(struct progress::Progress, fn(&Session), PRINT_MARKER);
stand_in!(struct restore::Recover, async fn(&Session), ON_LINUX);
stand_in!(struct server::Server, async fn(&Session), USE_CLUSTER);
stand_in!(struct skip_entry::SkipEntry, fn(&Session), ON_LINUX);
stand_in!(enum snapshot::Snapshot, async fn(&Session), ON_LINUX);

pub(crate) mod proxy {
    use super::{Exit, Failure, ON_LINUX, refuse};

    pub(crate) async fn run(_settings: &str) -> Result<Exit, Failure> {
        refuse(ON_LINUX)
    }
}
