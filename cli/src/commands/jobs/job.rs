//! `berth job validate | example | apply | run | list | show | history | backfill | pause |
//! resume | stop | delete | versions | diff | rollback`

mod apply;
mod backfill;
mod checkout;
mod control;
mod example;
mod files;
mod largest_node;
mod prune;
mod run;
mod specs;
mod validate;
mod versions;

pub(crate) use crate::commands::runs::run::print_result;
pub(crate) use crate::session::contexts::split_qualified;
pub(crate) use apply::services::{ApplyServices, deploy};
pub(crate) use run::{JobOrFile, StartOptions, Started, Target, start, without_triggers};

use berth_client::IdempotencyKey;
use berth_client::api::{JobKind, JobView};
use berth_types::job_spec::JobSpec;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use jiff::tz::TimeZone;
use serde_json::json;

use super::poller;
use crate::args::selector;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::default_tenant;
use crate::spec_file;
use crate::view::job as view;

/// Number of recent runs that `berth job show` displays.
const RUNS_SHOWN: u32 = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Job {
    /// Validate job specs, including against the cluster if a server is reachable
    Validate(validate::Validate),
    /// Print an example spec to start from
    Example(example::Example),
    /// Register or update jobs without running them, and services without waiting for them
    Apply(apply::Apply),
    /// Run a file without activating its triggers, or run a registered job
    Run(run::Run),
    /// List jobs
    List {
        /// Only list this tenant's jobs
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
        /// Only list jobs whose labels match (e.g. team=data,tier!=3)
        #[arg(short = 'l', long, value_parser = selector::parse)]
        selector: Option<String>,
    },
    /// Show a job and its recent runs, or a job template and its instances
    Show {
        #[command(flatten)]
        job: JobArg,
        /// Print the registered spec
        #[arg(long)]
        spec: bool,
        /// With --spec, print this version instead of the current one
        #[arg(long, value_name = "VERSION", requires = "spec")]
        at: Option<u64>,
    },
    /// List a job's current and earlier versions
    Versions {
        #[command(flatten)]
        job: JobArg,
    },
    /// Compare two versions of a job
    Diff(versions::Diff),
    /// Register an earlier version of a job again, with its uploaded files
    Rollback(versions::Rollback),
    /// Show the outcome of each scheduled time of a job
    History(control::History),
    /// Run a job for past scheduled times, or a downstream job for those of its upstream jobs
    Backfill(backfill::Backfill),
    /// Give up on a job's stalled dates, and cancel their runs
    Dismiss(control::Dismiss),
    /// Pause a job's schedule; active runs continue
    Pause(control::Pause),
    /// Resume a paused or stopped job's schedule from now
    Resume(control::Selection),
    /// Delete a job that has no active runs
    Delete {
        #[command(flatten)]
        job: JobArg,
    },
    /// Stop a job's schedule and cancel its active runs, until it is resumed
    Stop {
        #[command(flatten)]
        job: JobArg,
        /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
        #[arg(long = "idempotency-key", value_name = "KEY")]
        key: Option<IdempotencyKey>,
    },
}

/// Identifies a registered job.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct JobArg {
    /// Job (NAME or TENANT/NAME)
    #[arg(value_name = "JOB", add = ArgValueCandidates::new(completion::jobs))]
    name: String,
    /// Tenant of an unqualified job name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

impl JobArg {
    pub(crate) fn parts(&self) -> (&str, &str) {
        split_qualified(&self.name, &self.tenant)
    }
}

/// The job's registered spec, or `None` if the response omits it.
pub(crate) fn registered_spec(job: &JobView) -> Result<Option<JobSpec>, Failure> {
    job.spec.clone().map(spec_file::from_api).transpose()
}

impl Job {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Job::Validate(validate) => Box::pin(validate.run(session)).await,
            Job::Example(example) => example.run(session),
            Job::Apply(apply) => Box::pin(apply.run(session)).await,
            Job::Run(run) => Box::pin(run.run(session)).await,
            Job::List { tenant, selector } => {
                let jobs =
                    session.client()?.jobs_matching(tenant.as_deref(), selector.as_deref()).collect().await?;
                let json = || json!({ "jobs": json::render_all(&jobs) });
                session.output.data(|| view::list(&jobs, units::now_ms()), json)
            }
            Job::Show { job, at: Some(version), .. } => {
                Box::pin(versions::show_spec(session, &job, version)).await
            }
            Job::Show { job, spec, at: None } => Box::pin(show(session, &job, spec)).await,
            Job::Versions { job } => Box::pin(versions::list(session, &job)).await,
            Job::Diff(diff) => Box::pin(versions::diff(session, diff)).await,
            Job::Rollback(rollback) => Box::pin(versions::rollback(session, rollback)).await,
            Job::History(history) => Box::pin(control::history(session, history)).await,
            Job::Backfill(backfill) => Box::pin(backfill::run(session, backfill)).await,
            Job::Dismiss(dismiss) => Box::pin(control::dismiss(session, &dismiss)).await,
            Job::Pause(pause) => Box::pin(control::pause(session, pause)).await,
            Job::Resume(jobs) => Box::pin(control::resume(session, &jobs)).await,
            Job::Delete { job } => Box::pin(control::delete(session, &job)).await,
            Job::Stop { job, key } => {
                let (tenant, name) = job.parts();
                session.client()?.stop_job_with_key(tenant, name, key).await?;
                let text = format!("{tenant}/{name}: stopped; cancelling its active runs\n");
                session.output.data(|| text, || json!({ "tenant": tenant, "job": name, "enabled": false }))
            }
        }
    }
}

async fn show(session: &Session, job: &JobArg, spec: bool) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    let client = session.client()?;
    let job = client.job(tenant, name, RUNS_SHOWN).await?;
    if job.kind() == JobKind::Service && !spec {
        session.output.info(&format!("note: this is a service; see `berth service show {tenant}/{name}`"));
    }

    let instances = if job.is_template && !spec {
        Some(client.job_instances(tenant, name).collect().await?)
    } else {
        None
    };
    let yaml = registered_spec(&job)?.as_ref().map(berth_spec::to_yaml).unwrap_or_default();
    let last_poll = if spec { String::new() } else { Box::pin(poller::describe(&client, &job)).await };

    let json = || {
        let mut value = json::render(&job);
        value["spec"] = yaml.clone().into();
        if let Some(instances) = &instances {
            value["instances"] = json!(json::render_all(instances));
        }
        value
    };

    let local_zone = TimeZone::try_system().unwrap_or(TimeZone::UTC);
    let details = || view::show(&job, units::now_ms(), &local_zone);
    let table = || match &instances {
        Some(instances) => format!("{}\n{}", details(), view::instances(instances, units::now_ms())),
        None if spec => yaml.clone(),
        None if last_poll.is_empty() => details(),
        None => format!("{}\n{last_poll}", details()),
    };
    session.output.data(table, json)
}
