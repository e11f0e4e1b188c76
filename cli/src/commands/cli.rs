//! The top level of the command line: its subcommands, its help, pointers for guesses, and the default tenant.

pub(crate) mod guesses;
pub(crate) mod help;
pub(crate) mod token_tenant;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::commands::access::{audit, channel, context, login, secret, tenant, token};
use crate::commands::cluster::{node, operator, pool, ui};
use crate::commands::daemon::{agent, config, dev, server};
use crate::commands::data::{connection, cp, lineage, repair, transfer, volume};
use crate::commands::jobs::{
    batch, calendar, event, explain, import, job, schedule, semaphore, service, variable,
};
use crate::commands::runs::{exec, logs, notify, progress, queue, run, search, top, why};
use crate::session::global::Global;

/// Berth is a multi-tenant cluster scheduler for batch jobs, data pipelines and services
#[derive(Debug, Parser)]
#[command(name = "berth", version, max_term_width = 100, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 success, 1 other error, 2 usage error, 3 invalid spec, 4 not found, 5 permission \
 denied, 6 quota exceeded or conflict, 7 unavailable, 8 timed out, 10 plan has changes, 11 doctor \
 found a problem, 20 run or update failed, 130 interrupted while waiting (the run continues).\n\nExamples:\n  \
 berth job run job.yaml --wait        run a job and wait for it to finish\n  berth run list --state \
 failed        list failed runs\n  berth logs nightly -f                stream the logs of a job's \
 latest run\n  berth explain tasks.retry            show the documentation of a spec field\n\nTo \
 enable shell completion in bash: source <(COMPLETE=bash berth)";

/// Top-level subcommands. Each has its own module.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a single-node development cluster in a temporary directory
    Dev(dev::Dev),
    /// Validate, register, run and stop jobs
    #[command(subcommand)]
    Job(job::Job),
    /// Deploy, inspect, scale and roll back long-running services
    #[command(subcommand)]
    Service(service::Service),
    /// List, inspect, wait for, cancel and retry runs
    #[command(subcommand)]
    Run(run::Run),
    /// Explain why a run's tasks are pending or were preempted, or why a service is not ready
    Why(why::Why),
    /// List queued tasks in each tenant's scheduling order
    Queue(queue::Queue),
    /// Show the upstream and downstream data of a file, run or job, and what is stale
    Lineage(lineage::Lineage),
    /// Rebuild time windows in which a job's output is bad, and everything downstream of them
    Repair(repair::Repair),
    /// List, inspect, wait for, pause, resume and cancel backfills and repairs
    #[command(subcommand)]
    Batch(batch::Batch),
    /// Send and list the events that trigger jobs
    #[command(subcommand)]
    Event(event::Event),
    /// Print the logs of a run or a service
    Logs(logs::Logs),
    /// Search task logs, events, errors and the audit log
    Search(search::Search),
    /// Run a command in a running task's sandbox, with its user, files, network and limits
    Exec(exec::Exec),
    /// Show live resource usage of running tasks
    Top(top::Top),
    /// Open the web UI in a browser
    Ui(ui::Ui),
    /// Report progress from inside a task
    Progress(progress::Progress),
    /// List and resend notifications, and test notification channels
    #[command(subcommand)]
    Notify(notify::Notify),
    /// Show the documentation of a spec field or an error code
    Explain(explain::Explain),
    /// Print the JSON Schema of job specs, for completion and validation in editors
    Schema,
    /// Preview schedules
    #[command(subcommand)]
    Schedule(schedule::Schedule),
    /// Manage business calendars: the working days and holidays of schedules
    #[command(subcommand)]
    Calendar(calendar::Calendar),
    /// Convert a crontab or Chronos jobs to job specs
    #[command(subcommand)]
    Import(import::Import),
    /// Copy files between this host and data stores, without a server
    Cp(Box<cp::Cp>),
    /// Preview and verify transfers, and list the files in a store
    #[command(subcommand)]
    Transfer(transfer::Transfer),
    /// Manage connections to data stores
    #[command(subcommand)]
    Connection(connection::Connection),
    /// Manage a tenant's notification channels
    #[command(subcommand)]
    Channel(channel::Channel),
    /// Manage semaphores, which limit concurrency across jobs
    #[command(subcommand)]
    Semaphore(semaphore::Semaphore),
    /// Manage a tenant's variables, such as settings that differ by environment
    #[command(subcommand)]
    Variable(variable::Variable),
    /// Manage secrets for tasks
    #[command(subcommand)]
    Secret(secret::Secret),
    /// List and delete volumes
    #[command(subcommand)]
    Volume(volume::Volume),
    /// Log in to a cluster with a token or by single sign-on
    Login(login::Login),
    /// Show your identity and role
    Whoami,
    /// Print the cluster's CA certificate (PEM), with which gRPC clients verify the servers
    Ca,
    /// Manage and switch between cluster contexts
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Create, list and revoke tokens
    #[command(subcommand)]
    Token(token::Token),
    /// Show the audit log
    Audit(audit::Audit),
    /// Manage tenants and their quotas
    #[command(subcommand)]
    Tenant(tenant::Tenant),
    /// List, inspect, drain and remove nodes
    #[command(subcommand)]
    Node(node::Node),
    /// Manage node pools and autoscaling
    #[command(subcommand)]
    Pool(pool::Pool),
    /// Administer the cluster: membership, backups and upgrades
    #[command(subcommand)]
    Operator(operator::Operator),
    /// Run a server
    Server(Box<server::Server>),
    /// Run an agent on this node
    Agent(agent::Agent),
    /// Show the server and agent configuration
    #[command(subcommand)]
    Config(config::Config),
    /// Run this node's service proxy; the agent starts it
    #[command(hide = true)]
    Proxy {
        /// The proxy's settings, as JSON
        settings: String,
    },
    /// Generate man pages in a directory
    #[command(hide = true)]
    Manual { dir: PathBuf },
}

/// Splits a command line on whitespace, keeping double-quoted arguments together.
#[cfg(test)]
pub(crate) fn split_args(command: &str) -> Vec<String> {
    let mut args = Vec::new();
    for (position, part) in command.split('"').enumerate() {
        let is_quoted = position % 2 == 1;
        if is_quoted {
            args.push(part.to_owned());
        } else {
            args.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_in_comparison_table_parse() {
        let guide = include_str!("../../../docs/guides/migration.md");
        let (_, section) = guide.split_once("## Equivalent commands").unwrap();
        let rows = section.lines().skip_while(|line| !line.starts_with("| "));
        let rows = rows.take_while(|line| line.starts_with("| "));
        let cells = rows.filter_map(|row| row.split(" | ").nth(1));
        let commands: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
        assert!(commands.len() >= 50, "{commands:?}");

        for command in commands {
            // Replace the `RUN` placeholder with a valid run ID.
            let command = command.replace(" RUN", " 1z");
            if let Err(error) = Cli::try_parse_from(split_args(&command)) {
                panic!("{command}: {error}");
            }
        }
    }

    #[test]
    fn commands_and_fields_in_migration_guide_exist() {
        let rows =
            include_str!("../../../docs/guides/migration.md").lines().filter(|line| line.starts_with("| "));
        let ours = rows.filter_map(|row| row.split(" | ").nth(1));
        let field_paths = berth_spec::field_paths();
        for code in ours.flat_map(|cell| cell.split('`').skip(1).step_by(2)) {
            if code.starts_with("berth ") {
                assert!(Cli::try_parse_from(split_args(&code.replace(" RUN", " 1z"))).is_ok(), "{code}");
            } else if !code.contains([' ', '$']) {
                assert!(field_paths.iter().any(|path| path == code), "{code}");
            }
        }
    }

    #[test]
    fn rejects_path_as_connection_name() {
        assert!(Cli::try_parse_from(split_args("berth connection delete --local lake")).is_ok());
        assert!(Cli::try_parse_from(split_args("berth connection delete --local ../contexts.toml")).is_err());
    }
}
