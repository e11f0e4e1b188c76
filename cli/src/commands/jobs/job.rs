//! `berth job validate | example | apply | run | list | show | history | backfill | pause |
//! resume | stop | delete`

mod apply;
mod backfill;
mod control;
mod example;
mod files;
mod run;
mod specs;
mod validate;

pub(crate) use crate::commands::runs::run::conclude;
pub(crate) use crate::session::contexts::parts;
pub(crate) use files::Upload;
pub(crate) use run::{JobOrFile, Started, start};

use berth_client::api::JobView;
use berth_client::{JobSpec, RequestKey};
use berth_spec::Code;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::args::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::usual_tenant;
use crate::view::job as view;

/// The number of runs that `job show` shows.
const RUNS_SHOWN: u32 = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Job {
    /// Check a spec; what only a cluster knows is added when a server can be asked
    Validate(validate::Validate),
    /// Print a spec for common work, to begin with
    Example(example::Example),
    /// Register a job without running it
    Apply(apply::Apply),
    /// Register a job and run it, or run a registered one
    Run(run::Run),
    /// List the jobs
    List {
        /// Only of this tenant
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Show a job with its latest runs
    Show {
        #[command(flatten)]
        job: Named,
        /// Print its spec as it is registered
        #[arg(long)]
        spec: bool,
    },
    /// Show what became of each due instant of a job's schedule
    History(control::History),
    /// Run a job for instants of its schedule that have passed
    Backfill(backfill::Backfill),
    /// Suspend a job's schedule; active runs go on
    Pause(control::Pause),
    /// Let the schedule of a paused job go on from now
    Resume {
        #[command(flatten)]
        job: Named,
    },
    /// Delete a job that has no active runs
    Delete {
        #[command(flatten)]
        job: Named,
    },
    /// Stop a job's schedule and cancel its active runs
    Stop {
        #[command(flatten)]
        job: Named,
        /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
        #[arg(long, value_name = "KEY")]
        key: Option<RequestKey>,
    },
}

/// A registered job.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Named {
    /// The job, as NAME or TENANT/NAME
    #[arg(value_name = "JOB", add = ArgValueCandidates::new(completion::jobs))]
    name: String,
    /// The tenant of a job given without one
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
}

impl Named {
    pub(crate) fn parts(&self) -> (&str, &str) {
        parts(&self.name, &self.tenant)
    }
}

/// The registered spec of a job; `None` if the answer did not include it.
pub(crate) fn registered_spec(job: &JobView) -> Result<Option<JobSpec>, Failure> {
    let spec = job.spec.clone().map(berth_proto::convert::job_spec::from_proto).transpose();
    spec.map_err(|error| Failure::new(Exit::Other, Code::Internal, format!("the registered spec: {error}")))
}

impl Job {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Job::Validate(validate) => Box::pin(validate.run(session)).await,
            Job::Example(example) => example.run(session),
            Job::Apply(apply) => Box::pin(apply.run(session)).await,
            Job::Run(run) => Box::pin(run.run(session)).await,
            Job::List { tenant } => {
                let jobs = session.client()?.jobs(tenant.as_deref()).collect().await?;
                let json = || json!({ "jobs": jobs.iter().map(json::job).collect::<Vec<Value>>() });
                session.output.data(|| view::list(&jobs, units::now_ms()), json)
            }
            Job::Show { job, spec } => Box::pin(show(session, &job, spec)).await,
            Job::History(history) => Box::pin(control::history(session, history)).await,
            Job::Backfill(backfill) => Box::pin(backfill::run(session, backfill)).await,
            Job::Pause(pause) => Box::pin(control::pause(session, pause)).await,
            Job::Resume { job } => Box::pin(control::resume(session, &job)).await,
            Job::Delete { job } => Box::pin(control::delete(session, &job)).await,
            Job::Stop { job, key } => {
                let (tenant, name) = job.parts();
                let key = key.unwrap_or_else(RequestKey::random);
                let stopped = session.client()?.stop_job_with_key(tenant, name, key).await;
                stopped.map_err(|error| Failure::from(error).of_request(key))?;
                let text = format!("{tenant}/{name}: stopped; its active runs are being cancelled\n");
                session.output.data(|| text, || json!({ "tenant": tenant, "job": name, "enabled": false }))
            }
        }
    }
}

async fn show(session: &Session, job: &Named, spec: bool) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    let job = session.client()?.job(tenant, name, RUNS_SHOWN).await?;
    let yaml = registered_spec(&job)?.as_ref().map(berth_spec::to_yaml).unwrap_or_default();
    let json = || {
        let mut value = json::job(&job);
        value["spec"] = yaml.clone().into();
        value
    };
    let reader = TimeZone::try_system().unwrap_or(TimeZone::UTC);
    let table = || if spec { yaml.clone() } else { view::show(&job, units::now_ms(), &reader) };
    session.output.data(table, json)
}
