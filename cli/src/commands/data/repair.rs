//! `berth repair`

use std::time::{Duration, Instant};

use berth_client::api::{RepairView, TraceReply};
use berth_client::{Client, RequestKey, Steer};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use super::lineage::is_uri;
use crate::args::completion;
use crate::args::duration::Span;
use crate::commands::jobs::job::{Named, parts};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{DEFAULT_TENANT, usual_tenant};
use crate::view::repair as view;

const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    arg_required_else_help = true
)]
pub(crate) struct Repair {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// The job whose windows are bad, as NAME or TENANT/NAME; or the URI of a bad file or folder
    #[arg(required = true, value_name = "JOB|URI", add = ArgValueCandidates::new(completion::jobs))]
    job: Option<String>,
    /// 2026-03-01T05 (in UTC), 2026-03-01, 2026-03, or FIRST..LAST with both ends; missing windows are made, too
    #[arg(long)]
    window: Option<String>,
    /// Of the job itself, make only the stale windows again
    #[arg(long)]
    stale: bool,
    /// Only list what would be made again, with cost and time
    #[arg(long, conflicts_with_all = ["wait", "key"])]
    dry_run: bool,
    /// How many runs may be active at the same time [default: 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: Option<u32>,
    #[command(flatten)]
    follow: Follow,
    /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
    #[arg(long, value_name = "KEY")]
    key: Option<RequestKey>,
    /// The tenant of a job given without one
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the repairs, the newest first
    List {
        /// Only those of this tenant
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Show how far a repair is, or its report
    Show {
        id: u64,
        #[command(flatten)]
        follow: Follow,
    },
    /// Start no more runs of a repair; active ones go on
    Pause { id: u64 },
    /// Let a repair go on, and try its failed windows again
    Resume {
        id: u64,
        #[command(flatten)]
        follow: Follow,
    },
    /// End a repair and cancel its runs; what is stale stays so
    Cancel { id: u64 },
    /// Count missing and stale windows as made, without a run
    Accept {
        #[command(flatten)]
        job: Named,
        /// 2026-03-01T05 (in UTC), 2026-03-01, 2026-03, or FIRST..LAST with both ends
        #[arg(long)]
        window: String,
    },
}

#[derive(Debug, Default, Args)]
struct Follow {
    /// Follow the repair to its end; exits 20 when it fails or is cancelled
    #[arg(long)]
    wait: bool,
    /// With --wait: exit 8 after this time; the repair goes on
    #[arg(long, requires = "wait", value_name = "TIME")]
    wait_timeout: Option<Span>,
}

impl Repair {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let (repair, follow) = match self.verb {
            Some(Verb::List { tenant }) => {
                let repairs = client.repairs(&tenant.unwrap_or_default()).await?;
                return session
                    .output
                    .data(|| view::list(&repairs, units::now_ms()), || json!({ "repairs": repairs }));
            }
            Some(Verb::Accept { job, window }) => {
                let (tenant, job) = job.parts();
                client.accept_windows(tenant, job, &window).await?;
                let text = format!("{tenant}/{job} {window} counts as made\n");
                return session
                    .output
                    .data(|| text, || json!({ "tenant": tenant, "job": job, "accepted": window }));
            }
            Some(Verb::Show { id, follow }) => (client.repair_with_id(id).await?, follow),
            Some(Verb::Pause { id }) => (client.steer_repair(id, Steer::Pause).await?, Follow::default()),
            Some(Verb::Resume { id, follow }) => (client.steer_repair(id, Steer::Resume).await?, follow),
            Some(Verb::Cancel { id }) => (client.steer_repair(id, Steer::Cancel).await?, Follow::default()),
            None => (self.begin(&client).await?, self.follow),
        };
        let (repair, exit) =
            if follow.wait { follow.to_end(session, &client, repair).await? } else { (repair, Exit::Ok) };
        session.output.data(|| view::show(&repair), || json!(repair))?;
        Ok(exit)
    }

    async fn begin(&self, client: &Client) -> Result<RepairView, Failure> {
        let subject = self.job.as_deref().unwrap_or_default();
        let (tenant, job, window) = if is_uri(subject, self.window.as_deref())? {
            let found = windows_asked(&client.lineage("", subject, "").await?).ok_or_else(|| {
                Failure::usage(
                    "this URI does not name one range of windows of one job, or too much stands on it",
                )
                .help("`berth lineage URI` shows its windows; name a job and --window")
            })?;
            if ![&*found.0, DEFAULT_TENANT].contains(&&*self.tenant) {
                return Err(Failure::usage(format!("tenant {0} writes this URI; say --tenant {0}", found.0)));
            }
            found
        } else if self.window.is_some() || self.stale {
            let (tenant, job) = parts(subject, &self.tenant);
            (tenant.to_owned(), job.to_owned(), self.window.clone().unwrap_or_default())
        } else {
            return Err(Failure::usage("the repair of a job needs --window or --stale"));
        };
        let repair = berth_client::Repair {
            tenant,
            job,
            window,
            only_stale: self.stale,
            max_parallel: self.max_parallel.unwrap_or_default(),
        };
        if self.dry_run {
            return Ok(client.plan_repair(repair).await?);
        }
        let key = self.key.unwrap_or_else(RequestKey::random);
        client.repair(repair, key).await.map_err(|error| Failure::from(error).of_request(key))
    }
}

/// The tenant, the job and the windows that a trace is about. `None` unless they are all there, of one job, and without a gap.
fn windows_asked(trace: &TraceReply) -> Option<(String, String, String)> {
    let mut asked = trace.windows.iter().filter(|window| window.depth == 0);
    let first = asked.next().filter(|_| !trace.truncated)?;
    let from = first.span.as_ref()?;
    let mut last = from;
    for next in asked {
        let is_same_job = next.tenant == first.tenant && next.job == first.job;
        last = next.span.as_ref().filter(|span| is_same_job && span.from_ms == last.until_ms)?;
    }
    let text = if last == from { from.window.clone() } else { format!("{}..{}", from.window, last.window) };
    Some((first.tenant.clone(), first.job.clone(), text))
}

impl Follow {
    async fn to_end(
        &self,
        session: &Session,
        client: &Client,
        mut repair: RepairView,
    ) -> Result<(RepairView, Exit), Failure> {
        let until = self.wait_timeout.map(|limit| Instant::now() + limit.get());
        let mut said = String::new();
        loop {
            match repair.state.as_str() {
                "succeeded" => return Ok((repair, Exit::Ok)),
                "failed" | "cancelled" => return Ok((repair, Exit::RunFailed)),
                _ if until.is_some_and(|until| Instant::now() >= until) => {
                    session
                        .output
                        .say(&format!("the repair goes on: berth repair show {} --wait", repair.id));
                    return Ok((repair, Exit::TimedOut));
                }
                _ => {}
            }
            let line = view::progress(&repair);
            if line != said {
                session.output.say(&line);
                said = line;
            }
            tokio::time::sleep(LOOK_EVERY).await;
            match client.repair_with_id(repair.id).await {
                Ok(newer) => repair = newer,
                // The repair is in the log, and goes on when there is a leader again.
                Err(error) if error.is_safe_to_repeat() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
