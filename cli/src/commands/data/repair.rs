//! `berth repair`: rebuilds part of a job's output, and everything that was derived from it.
//!
//! The output is divided into time *windows*, such as days, each written by one run. A window is *stale* if
//! an input has changed since it was built. The servers take a job and a range of windows, so the URI of a
//! bad file is first translated to those with a lineage query.

use berth_client::Client;
use berth_client::api::{BatchView, TraceReply};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use super::lineage::is_uri;
use crate::commands::completion;
use crate::commands::jobs::batch::StartArgs;
use crate::commands::jobs::job::{JobArg, split_qualified};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::contexts::{DEFAULT_TENANT, default_tenant};
use crate::view::lineage::is_table;

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    arg_required_else_help = true
)]
pub(crate) struct Repair {
    #[command(subcommand)]
    command: Option<RepairCommand>,
    /// Job whose output needs rebuilding (NAME or TENANT/NAME), or the URI of a bad file or directory
    #[arg(required = true, value_name = "JOB|URI", add = ArgValueCandidates::new(completion::jobs))]
    job: Option<String>,
    /// Time windows to rebuild, in UTC: 2026-03-01T05, 2026-03-01, 2026-03 or FIRST..LAST (inclusive);
    /// windows that were never built are included. A table needs none
    #[arg(long)]
    window: Option<String>,
    /// Rebuild only the job's own time windows that are stale
    #[arg(long)]
    stale: bool,
    /// Maximum number of concurrent runs [default: 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: Option<u32>,
    #[command(flatten)]
    start: StartArgs,
    /// Tenant of an unqualified job name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

#[derive(Debug, Subcommand)]
enum RepairCommand {
    /// Mark missing and stale time windows as up to date, without running the job
    Accept {
        #[command(flatten)]
        job: JobArg,
        /// Time windows to accept, in UTC: 2026-03-01T05, 2026-03-01, 2026-03 or FIRST..LAST (inclusive). A table
        /// needs none
        #[arg(long)]
        window: Option<String>,
    },
}

impl Repair {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        if let Some(RepairCommand::Accept { job, window }) = &self.command {
            let (tenant, job) = job.parts();
            if window.is_none() && has_windows(&client, tenant, job).await? {
                return Err(Failure::usage("accepting a job with time windows requires --window"));
            }

            let selected = window.as_deref().unwrap_or_default();
            client.accept_windows(tenant, job, selected).await?;
            let text =
                format!("{}: marked as materialized\n", format!("{tenant}/{job} {selected}").trim_end());
            let json = || json!({ "tenant": tenant, "job": job, "accepted": window });
            return session.output.data(|| text, json);
        }

        let batch = self.start(&client).await?;
        self.start.wait.report(session, &client, batch).await
    }

    async fn start(&self, client: &Client) -> Result<BatchView, Failure> {
        let subject = self.job.as_deref().unwrap_or_default();
        let (tenant, job, window) = if is_uri(subject, self.window.as_deref())? {
            let trace = client.lineage("", subject, "").await?;
            let Some((tenant, job, window)) = subject_windows(&trace) else {
                let message = "the URI does not map to one contiguous range of time windows of a single job, \
                               or its lineage is too large";
                let help = "run `berth lineage URI` to see its time windows, then specify a job and --window";
                return Err(Failure::usage(message).help(help));
            };

            // The URI determines the tenant. A mismatch is an error only if `--tenant` is not the default
            // one.
            if self.tenant != tenant && self.tenant != DEFAULT_TENANT {
                let message = format!("this URI is written by tenant {tenant}; pass --tenant {tenant}");
                return Err(Failure::usage(message));
            }
            (tenant, job, window)
        } else {
            let (tenant, job) = split_qualified(subject, &self.tenant);
            if self.window.is_none() && !self.stale && has_windows(client, tenant, job).await? {
                return Err(Failure::usage("repairing a job with time windows requires --window or --stale"));
            }
            (tenant.to_owned(), job.to_owned(), self.window.clone().unwrap_or_default())
        };

        let repair = berth_client::Repair {
            tenant,
            job,
            window,
            only_stale: self.stale,
            max_parallel: self.max_parallel.unwrap_or_default(),
        };
        if self.start.dry_run {
            return Ok(client.plan_repair(repair).await?);
        }
        Ok(client.repair(repair, self.start.key).await?)
    }
}

/// Returns false for a table, and for a job without a dataset, which the servers reject.
async fn has_windows(client: &Client, tenant: &str, job: &str) -> Result<bool, Failure> {
    let datasets = client.datasets(tenant).await?;
    Ok(datasets.iter().any(|dataset| dataset.tenant == tenant && dataset.job == job && !is_table(dataset)))
}

/// Returns the tenant, job and range of time windows that a lineage query matched. Returns `None` if the
/// response is truncated, spans several jobs or has a gap.
fn subject_windows(trace: &TraceReply) -> Option<(String, String, String)> {
    if trace.truncated {
        return None;
    }

    // The windows at depth 0 are those that the query matched. The others are upstream or downstream of them.
    let mut subject = trace.windows.iter().filter(|window| window.depth == 0);
    let first = subject.next()?;
    let from = first.range.as_ref()?;

    let mut last = from;
    for next in subject {
        let is_same_job = next.tenant == first.tenant && next.job == first.job;
        let range = next.range.as_ref()?;
        if !is_same_job || range.start_time != last.end_time {
            return None;
        }
        last = range;
    }

    let text = if last == from { from.window.clone() } else { format!("{}..{}", from.window, last.window) };
    Some((first.tenant.clone(), first.job.clone(), text))
}
