//! Subcommand dispatch. Each subcommand has its own module, grouped by subsystem.

pub(crate) mod access;
pub(crate) mod cli;
pub(crate) mod cluster;
mod completion;
#[cfg(feature = "daemons")]
pub(crate) mod daemon;
pub(crate) mod data;
pub(crate) mod jobs;
#[cfg(not(feature = "daemons"))]
mod omitted;
pub(crate) mod runs;
mod shutdown;

use std::ffi::OsString;
use std::pin::pin;

use crate::commands::access::{ca, login};
use crate::commands::cli::{Cli, Command, help};
use crate::commands::jobs::explain;
#[cfg(not(feature = "daemons"))]
use crate::commands::omitted as daemon;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

pub(crate) async fn run(cli: Cli) -> Result<Exit, Failure> {
    let session = Session::new(&cli.global);
    let is_daemon = matches!(
        cli.command,
        Command::Dev(_) | Command::Server(_) | Command::Agent(_) | Command::Proxy { .. }
    );
    if is_daemon {
        berth_daemon::panics::abort_on_panic();
    } else {
        // A daemon starts logging later, because its log is a part of its configuration.
        berth_logging::init_from_env().map_err(Failure::usage)?;
    }

    let mut command = pin!(dispatch(cli, &session));
    let result = tokio::select! {
        result = &mut command => result,
        () = session.report_slow_response(), if !is_daemon => command.await,
    };
    session.save_hints();
    result
}

/// Returns true if the arguments request JSON output, even if they do not otherwise parse.
pub(crate) fn wants_json(args: &[OsString]) -> bool {
    let is_json = |at: usize, arg: &OsString| match arg.to_str() {
        Some("-o" | "--output") => args.get(at + 1).is_some_and(|format| format == "json"),
        Some(arg) => matches!(arg, "-ojson" | "-o=json" | "--output=json"),
        None => false,
    };
    args.iter().enumerate().any(|(at, arg)| is_json(at, arg))
}

async fn dispatch(cli: Cli, session: &Session) -> Result<Exit, Failure> {
    match cli.command {
        Command::Dev(dev) => Box::pin(dev.run(session)).await,
        Command::Server(server) => Box::pin(server.run(session)).await,
        Command::Agent(agent) => Box::pin(agent.run(session, &cli.global)).await,
        Command::Job(job) => Box::pin(job.run(session)).await,
        Command::Service(service) => Box::pin(service.run(session)).await,
        Command::Transfer(transfer) => Box::pin(transfer.run(session)).await,
        Command::Run(run) => Box::pin(run.run(session)).await,
        Command::Why(why) => Box::pin(why.run(session)).await,
        Command::Queue(queue) => Box::pin(queue.run(session)).await,
        Command::Lineage(lineage) => Box::pin(lineage.run(session)).await,
        Command::Repair(repair) => Box::pin(repair.run(session)).await,
        Command::Batch(batch) => Box::pin(batch.run(session)).await,
        Command::Event(event) => Box::pin(event.run(session)).await,
        Command::Logs(logs) => Box::pin(logs.run(session)).await,
        Command::Search(search) => Box::pin(search.run(session)).await,
        Command::Exec(exec) => Box::pin(exec.run(session)).await,
        Command::Top(top) => Box::pin(top.run(session)).await,
        Command::Ui(ui) => Box::pin(ui.run(session)).await,
        Command::Pool(pool) => Box::pin(pool.run(session)).await,
        Command::Node(node) => Box::pin(node.run(session)).await,
        Command::Notify(notify) => Box::pin(notify.run(session)).await,
        Command::Tenant(tenant) => Box::pin(tenant.run(session)).await,
        Command::Channel(channel) => Box::pin(channel.run(session)).await,
        Command::Semaphore(semaphore) => Box::pin(semaphore.run(session)).await,
        Command::Variable(variable) => Box::pin(variable.run(session)).await,
        Command::Secret(secret) => Box::pin(secret.run(session)).await,
        Command::Token(token) => Box::pin(token.run(session)).await,
        Command::Login(login) => Box::pin(login.run(session)).await,
        Command::Whoami => Box::pin(login::who_am_i(session)).await,
        Command::Ca => Box::pin(ca::run(session)).await,
        Command::Context(context) => context.run(session),
        Command::Audit(audit) => Box::pin(audit.run(session)).await,
        Command::Volume(volume) => Box::pin(volume.run(session)).await,
        Command::Operator(operator) => Box::pin(operator.run(session)).await,
        Command::Explain(explain) => explain.run(session),
        Command::Schema => explain::schema(session),
        Command::Schedule(schedule) => Box::pin(schedule.run(session)).await,
        Command::Calendar(calendar) => Box::pin(calendar.run(session)).await,
        Command::Progress(progress) => progress.run(session),
        Command::Cp(cp) => cp.run(session),
        Command::Connection(connection) => Box::pin(connection.run(session)).await,
        Command::Import(import) => import.run(session),
        Command::Config(config) => config.run(session),
        Command::Proxy { settings } => Box::pin(daemon::proxy::run(&settings)).await,
        Command::Manual { dir } => help::write_man_pages(&dir),
    }
}
