//! `berth job backfill`

use berth_client::{Backfill as Request, BackfillMode};
use clap::ValueEnum;

use super::JobArg;
use super::run::parse_param;
use crate::args::timestamp::LogicalDateArg;
use crate::commands::jobs::batch::StartArgs;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct Backfill {
    #[command(flatten)]
    job: JobArg,
    /// Start of the range: a day or time in the job's time zone, days ago (e.g. 7d), or a timestamp
    #[arg(long, value_name = "TIME")]
    from: LogicalDateArg,
    /// End of the range; a day includes all of its times [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<LogicalDateArg>,
    /// Which scheduled times to run
    #[arg(long, value_enum, default_value_t = Mode::Missing)]
    mode: Mode,
    /// Start with the most recent scheduled time
    #[arg(long)]
    newest_first: bool,
    /// Maximum number of concurrent runs
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: u32,
    /// Set a job parameter for all runs (repeatable); a date is done only if it has succeeded with these values
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE", value_parser = parse_param)]
    params: Vec<(String, String)>,
    /// Do not trigger downstream jobs
    #[arg(long)]
    no_downstream: bool,
    #[command(flatten)]
    start: StartArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    /// Scheduled times that have never run
    Missing,
    /// Scheduled times without a successful run
    Failed,
    /// Every scheduled time in the range
    All,
}

pub(crate) async fn run(session: &Session, args: Backfill) -> Result<Exit, Failure> {
    let client = session.client()?;
    let (tenant, job) = args.job.parts();
    let request = Request {
        tenant: tenant.to_owned(),
        job: job.to_owned(),
        from: args.from.0,
        until: args.until.map(|until| until.0).unwrap_or_default(),
        mode: match args.mode {
            Mode::Missing => BackfillMode::Missing,
            Mode::Failed => BackfillMode::Failed,
            Mode::All => BackfillMode::All,
        },
        newest_first: args.newest_first,
        max_parallel: args.max_parallel,
        no_downstream: args.no_downstream,
        params: args.params.into_iter().collect(),
        dry_run: args.start.dry_run,
    };
    let batch = client.backfill(request, args.start.key).await?;
    args.start.wait.report(session, &client, batch).await
}
