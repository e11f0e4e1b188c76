//! `berth batch list | show | wait | pause | resume | cancel`, and the options that `berth job backfill` and
//! `berth repair` share.

use std::time::Duration;

use berth_client::api::{BatchKind, BatchState, BatchView};
use berth_client::{BatchAction, BatchFilter, Client, IdempotencyKey};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::duration::DurationArg;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::scope;
use crate::view::batch as view;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Batch {
    /// List backfills and repairs, newest first
    List {
        /// Only list this job's batches (NAME or TENANT/NAME)
        #[arg(long, add = ArgValueCandidates::new(completion::jobs))]
        job: Option<String>,
        /// Only list this kind of batch
        #[arg(long, value_parser = PossibleValuesParser::new(["backfill", "repair"]).try_map(|name| name.parse::<BatchKind>()))]
        kind: Option<BatchKind>,
        /// Only list this tenant's batches
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Show a batch's progress and what it is waiting for, or its final report
    Show(BatchArg),
    /// Wait for a batch to finish; exits with code 20 if it fails or is cancelled
    Wait {
        #[command(flatten)]
        batch: BatchArg,
        /// Exit with code 8 after this long; the batch continues
        #[arg(long, value_name = "DURATION")]
        timeout: Option<DurationArg>,
    },
    /// Pause a batch; active runs continue, but no new ones start
    Pause(BatchArg),
    /// Resume a paused or failed batch, and run its failed dates or time windows again
    Resume {
        #[command(flatten)]
        batch: BatchArg,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Cancel a batch and its unfinished runs; stale time windows remain stale
    Cancel(BatchArg),
}

#[derive(Debug, Args)]
pub(crate) struct BatchArg {
    /// Batch ID (see `berth batch list`)
    #[arg(value_parser = parse_id)]
    id: u64,
}

fn parse_id(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "a batch ID is a number; run `berth batch list` to find it")
}

/// The options of a command that starts a batch.
#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// Show what would run, without starting anything
    #[arg(long, conflicts_with_all = ["wait", "key"])]
    pub(crate) dry_run: bool,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY")]
    pub(crate) key: Option<IdempotencyKey>,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct WaitArgs {
    /// Wait for the batch to finish; exits with code 20 if it fails or is cancelled
    #[arg(long)]
    wait: bool,
    /// With --wait, exit with code 8 after this long; the batch continues
    #[arg(long, requires = "wait", value_name = "DURATION")]
    timeout: Option<DurationArg>,
}

impl Batch {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let (id, action, wait) = match self {
            Batch::List { job, kind, tenant } => {
                let (tenant, job) = scope(tenant.as_deref(), job.as_deref());
                let tenant = tenant.unwrap_or_default();
                let job = job.unwrap_or_default();
                let kind = kind.unwrap_or_default();

                let batches = client.batches(BatchFilter { tenant, job, kind }).await?;
                let json = || json!({ "batches": json::render_all(&batches) });
                return session.output.data(|| view::list(&batches, units::now_ms()), json);
            }
            Batch::Show(batch) => (batch.id, None, WaitArgs::default()),
            Batch::Wait { batch, timeout } => (batch.id, None, WaitArgs { wait: true, timeout }),
            Batch::Pause(batch) => (batch.id, Some(BatchAction::Pause), WaitArgs::default()),
            Batch::Resume { batch, wait } => (batch.id, Some(BatchAction::Resume), wait),
            Batch::Cancel(batch) => (batch.id, Some(BatchAction::Cancel), WaitArgs::default()),
        };

        let batch = match action {
            Some(action) => client.control_batch(id, action).await?,
            None => client.batch(id).await?,
        };
        wait.report(session, &client, batch).await
    }
}

impl WaitArgs {
    /// Prints a batch. With `--wait`, first follows its progress until it finishes.
    pub(crate) async fn report(
        &self,
        session: &Session,
        client: &Client,
        mut batch: BatchView,
    ) -> Result<Exit, Failure> {
        let exit = if self.wait {
            let limit = self.timeout.map_or(Duration::MAX, DurationArg::get);
            let finished = Box::pin(follow(session, client, &mut batch));
            tokio::time::timeout(limit, finished).await.unwrap_or(Ok(Exit::TimedOut))?
        } else {
            Exit::Ok
        };

        session.output.data(|| view::show(&batch), || json::render(&batch))?;
        Ok(exit)
    }
}

/// Keeps `batch` up to date and prints its progress until it finishes.
async fn follow(session: &Session, client: &Client, batch: &mut BatchView) -> Result<Exit, Failure> {
    let client = client.reconnecting();
    let mut last_progress = String::new();
    loop {
        match batch.state() {
            // A backfill without dates is never started, so it remains `planned`.
            BatchState::Succeeded | BatchState::Planned => return Ok(Exit::Ok),
            BatchState::Failed | BatchState::Cancelled => return Ok(Exit::RunFailed),
            _ => {}
        }

        let progress = view::progress(batch);
        if progress != last_progress {
            session.output.info(&progress);
            last_progress = progress;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let newer = client.batch(batch.id).await?;

        // The batch does not record the dates that were left out.
        *batch = BatchView { exclusions: std::mem::take(&mut batch.exclusions), ..newer };
    }
}
