//! The command line: subcommands, global options, value types, help and shell completion.

pub(crate) mod completion;
pub(crate) mod duration;
pub(crate) mod global;
pub(crate) mod help;
pub(crate) mod timestamp;
pub(crate) mod token_tenant;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::args::global::Global;
use crate::commands::access::{audit, context, login, secret, tenant, token};
use crate::commands::cluster::{node, operator, pool, ui};
use crate::commands::daemon::{agent, config, dev, server};
use crate::commands::data::{connection, cp, lineage, repair, transfer, volume};
use crate::commands::jobs::{event, explain, import, job, schedule};
use crate::commands::runs::{exec, logs, notify, progress, queue, run, search, top, why};

/// Berth runs the jobs of many tenants on the machines of a cluster
#[derive(Debug, Parser)]
#[command(name = "berth", version, max_term_width = 100, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 ok, 1 other, 2 usage, 3 invalid spec, 4 not found, 5 not allowed, 6 quota or conflict, \
7 unavailable, 8 timed out, 10 plan has changes, 11 the doctor has found a problem, 20 the awaited run failed, 130 interrupted while waiting (the run goes on).\n\n\
Examples:\n  berth job run job.yaml --wait        submit a spec and follow it\n  berth run list --state failed        what failed\n  \
berth logs nightly -f                output of the latest run of a job\n  berth explain tasks.retry            what a field means\n\n\
Complete commands, names and ids in bash: source <(COMPLETE=bash berth)";

/// The verbs, a file each.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a server and an agent in this process, on a temporary directory
    Dev(dev::Dev),
    /// Check, register, run and stop jobs
    #[command(subcommand)]
    Job(job::Job),
    /// List, show, follow, cancel and repeat runs
    #[command(subcommand)]
    Run(run::Run),
    /// Say why the tasks of a run wait, what would help, and what was preempted
    Why(why::Why),
    /// List the tasks that wait for a node, in the order of each tenant
    Queue(queue::Queue),
    /// Show what data was made from, what was made from it, and what is stale
    Lineage(lineage::Lineage),
    /// Make bad windows of a job again, and then all that stands on them
    Repair(repair::Repair),
    /// Start jobs by events, and list the events of a job
    #[command(subcommand)]
    Event(event::Event),
    /// Show what tasks wrote
    Logs(logs::Logs),
    /// Find lines in the output of all tasks, in events, errors and the audit
    Search(search::Search),
    /// Run a program beside a task: as its user, with its files and network, within its limits
    Exec(exec::Exec),
    /// Watch what running tasks use
    Top(top::Top),
    /// Open the page of the cluster in a browser
    Ui(ui::Ui),
    /// Say how far a task is, from within it
    Progress(progress::Progress),
    /// List notices, send them again, and test channels
    #[command(subcommand)]
    Notify(notify::Notify),
    /// Say what a field of a spec or the code of an error means
    Explain(explain::Explain),
    /// Print the JSON schema of specs, with which editors complete and check them
    Schema,
    /// Preview schedules
    #[command(subcommand)]
    Schedule(schedule::Schedule),
    /// Make specs from a crontab, or from jobs of Chronos, Slurm or Nomad
    #[command(subcommand)]
    Import(import::Import),
    /// Copy files between this machine and stores, without a server
    Cp(cp::Cp),
    /// Plan and verify copies, and list the files of a store
    #[command(subcommand)]
    Transfer(transfer::Transfer),
    /// Set, list, test and delete connections to stores
    #[command(subcommand)]
    Connection(connection::Connection),
    /// Set, list and delete the secrets of tasks
    #[command(subcommand)]
    Secret(secret::Secret),
    /// List and delete volumes
    #[command(subcommand)]
    Volume(volume::Volume),
    /// Save a token for later commands
    Login(login::Login),
    /// Show your name and role
    Whoami,
    /// Add clusters, and switch between them
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Create, list and revoke tokens
    #[command(subcommand)]
    Token(token::Token),
    /// Show who has done what
    Audit(audit::Audit),
    /// List, show, add and change tenants
    #[command(subcommand)]
    Tenant(tenant::Tenant),
    /// List, show, drain and remove nodes
    #[command(subcommand)]
    Node(node::Node),
    /// Group nodes, and let them come and go with the queue
    #[command(subcommand)]
    Pool(pool::Pool),
    /// Look after the servers: members, backups, upgrades
    #[command(subcommand)]
    Operator(operator::Operator),
    /// Run a server
    Server(server::Server),
    /// Run an agent on this node
    Agent(agent::Agent),
    /// Show the configuration of the daemons
    #[command(subcommand)]
    Config(config::Config),
    /// Write man pages into a directory
    #[command(hide = true)]
    Manual { dir: PathBuf },
}

/// The words of a command as a shell sees them.
#[cfg(test)]
pub(crate) fn words(command: &str) -> Vec<String> {
    let parts = command.split('"').enumerate();
    parts
        .flat_map(|(at, part)| match at % 2 {
            0 => part.split_whitespace().map(str::to_owned).collect(),
            _ => vec![part.to_owned()],
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_that_are_compared_with_others_exist() {
        let rows =
            include_str!("../../docs/commands-compared.md").lines().filter(|line| line.starts_with("| "));
        let commands = rows.filter_map(|row| row.split(" | ").nth(1)?.strip_prefix('`')?.strip_suffix('`'));
        let commands: Vec<&str> = commands.flat_map(|commands| commands.split("; ")).collect();
        assert!(commands.len() >= 50, "{commands:?}");
        for command in commands {
            // An id of a run.
            let command = command.replace(" RUN", " 1z");
            if let Err(error) = Cli::try_parse_from(words(&command)) {
                panic!("{command}: {error}");
            }
        }
    }

    #[test]
    fn the_commands_and_fields_for_those_who_come_from_others_exist() {
        let rows = include_str!("../../docs/coming-from.md").lines().filter(|line| line.starts_with("| "));
        let ours = rows.filter_map(|row| row.split(" | ").nth(1));
        for code in ours.flat_map(|cell| cell.split('`').skip(1).step_by(2)) {
            if code.starts_with("berth ") {
                assert!(Cli::try_parse_from(words(&code.replace(" RUN", " 1z"))).is_ok(), "{code}");
            } else if !code.contains([' ', '$']) {
                assert!(berth_spec::field_paths().iter().any(|path| path == code), "{code}");
            }
        }
    }

    #[test]
    fn the_name_of_a_connection_is_no_path() {
        assert!(Cli::try_parse_from(words("berth connection delete --local lake")).is_ok());
        assert!(Cli::try_parse_from(words("berth connection delete --local ../contexts.toml")).is_err());
    }
}
