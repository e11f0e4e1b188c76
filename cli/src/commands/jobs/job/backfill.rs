//! `berth job backfill`

use std::time::{Duration, Instant};

use berth_client::api::BackfillView;
use berth_client::{Backfill as Request, BackfillMode};
use clap::ValueEnum;
use serde_json::json;

use super::Named;
use crate::args::duration::Span;
use crate::args::timestamp::Past;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::units;
use crate::session::Session;
use crate::view;

const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(crate) struct Backfill {
    #[command(flatten)]
    job: Named,
    /// The first instant of the schedule that may get a run: an instant, or a time ago such as 7d
    #[arg(long, value_name = "TIME", required_unless_present = "cancel")]
    from: Option<Past>,
    /// The last one; now if it is not given
    #[arg(long, value_name = "TIME")]
    until: Option<Past>,
    /// Which instants get a run
    #[arg(long, value_enum, default_value_t = Mode::Missing)]
    mode: Mode,
    /// Begin with the latest instant
    #[arg(long)]
    newest_first: bool,
    /// How many runs may be active at the same time
    #[arg(long, value_name = "N", default_value_t = 1)]
    max_parallel: u32,
    /// Start no jobs that follow this one
    #[arg(long)]
    alone: bool,
    /// Only list the instants
    #[arg(long, alias = "dry-run")]
    plan: bool,
    /// Follow the backfill to its end; exits 20 unless it has a successful run for each instant
    #[arg(long, conflicts_with_all = ["plan", "cancel"])]
    wait: bool,
    /// With --wait: exit 8 after this time; the backfill goes on
    #[arg(long, requires = "wait", value_name = "TIME")]
    wait_timeout: Option<Span>,
    /// End the backfill with this number, as `berth job show` lists it
    #[arg(long, value_name = "ID", conflicts_with_all = ["from", "until", "plan"])]
    cancel: Option<u64>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    /// Those that never had one
    Missing,
    /// Those that have no successful one
    Failed,
    All,
}

pub(crate) async fn run(session: &Session, args: Backfill) -> Result<Exit, Failure> {
    let (tenant, name) = args.job.parts();
    let client = session.client()?;
    if let Some(id) = args.cancel {
        client.cancel_backfill(tenant, name, id).await?;
        let text = format!("{tenant}/{name}: backfill {id} ends; its active runs are being cancelled\n");
        return session.output.data(|| text, || json!({ "tenant": tenant, "job": name, "cancelled": id }));
    }
    let request = Request {
        from_ms: args.from.map_or(0, |from| from.0),
        until_ms: args.until.map_or_else(units::now_ms, |until| until.0),
        mode: match args.mode {
            Mode::Missing => BackfillMode::Missing,
            Mode::Failed => BackfillMode::Failed,
            Mode::All => BackfillMode::All,
        },
        newest_first: args.newest_first,
        max_parallel: args.max_parallel,
        alone: args.alone,
    };
    let reply = client.backfill(tenant, name, request, args.plan).await?;
    let count = reply.instants_ms.len();
    let text = || match (args.plan, count) {
        (_, 0) => format!("{tenant}/{name}: no instant in that range needs a run\n"),
        (true, _) => reply.instants_ms.iter().map(|at| format!("{}\n", units::instant(*at))).collect(),
        (false, _) => format!(
            "{tenant}/{name}: backfill {0} runs {count} instants; `berth job show {tenant}/{name}` shows its progress, \
             `berth job backfill {tenant}/{name} --cancel {0}` ends it\n",
            reply.id
        ),
    };
    let id = Some(reply.id).filter(|_| !args.plan && count > 0);
    let mut json = json!({ "id": id, "instants_ms": reply.instants_ms });
    let Some(id) = id.filter(|_| args.wait) else { return session.output.data(text, || json) };
    session.output.say(text().trim_end());
    let (backfill, exit) = Box::pin(follow(session, &args, id)).await?;
    json["backfill"] = json!(backfill);
    session.output.data(|| view::job::backfills(&[backfill], units::now_ms()), || json)?;
    Ok(exit)
}

/// Waits until a backfill has ended, or until the time is over.
async fn follow(session: &Session, args: &Backfill, id: u64) -> Result<(BackfillView, Exit), Failure> {
    let (client, (tenant, name)) = (session.client()?, args.job.parts());
    let until = args.wait_timeout.map(|limit| Instant::now() + limit.get());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let is_late = until.is_some_and(|until| Instant::now() >= until);
        let job = match client.job_with_history(tenant, name, 0, 0).await {
            // The backfill is in the log, and goes on when there is a leader again.
            Err(error) if error.is_safe_to_repeat() && !is_late => continue,
            answer => answer?,
        };
        let Some(backfill) = job.backfills.into_iter().find(|backfill| backfill.id == id) else {
            return Err(Failure::other(format!(
                "cannot follow backfill {id}: its job has too many newer ones"
            )));
        };
        match backfill.ended_ms {
            Some(_) if backfill.succeeded < backfill.instants => return Ok((backfill, Exit::RunFailed)),
            Some(_) => return Ok((backfill, Exit::Ok)),
            None if is_late => return Ok((backfill, Exit::TimedOut)),
            None => {}
        }
    }
}
