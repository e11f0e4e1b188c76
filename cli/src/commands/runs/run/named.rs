//! Resolves run arguments: a run ID, an ID prefix, a job name that stands for its latest run, or the name of a
//! service or of one of its instances.

use std::time::Duration;

use berth_client::api::RunView;
use berth_client::{Client, Error, RunFilter};
use berth_types::id::IdPrefix;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use futures_util::{StreamExt, TryStreamExt};

use crate::commands::completion;
use crate::commands::jobs::service::Selection;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};

const RESUME_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A command-line argument that selects one run.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RunArg {
    /// Run ID or ID prefix, a job name for its latest run, or a service or instance (web, web-0)
    #[arg(value_name = "RUN|JOB", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    run: String,
    #[command(flatten)]
    owner: Owner,
}

/// Command-line arguments that select one or more runs.
#[derive(Debug, Clone, Args)]
pub(crate) struct RunArgs {
    /// Run IDs or ID prefixes, or job names for their latest runs
    #[arg(value_name = "RUN|JOB", required = true, add = ArgValueCandidates::new(completion::runs_and_jobs))]
    runs: Vec<String>,
    #[command(flatten)]
    owner: Owner,
}

#[derive(Debug, Clone, Default, Args)]
struct Owner {
    /// Tenant of an unqualified job name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

impl RunArg {
    pub(crate) async fn resolve(&self, client: &Client) -> Result<Named, Failure> {
        resolve(client, &self.run, &self.owner.tenant).await
    }

    /// Like [`RunArg::resolve`], but waits if only the resume of a restored cluster can tell whether the run exists.
    /// It repeats the whole lookup, because a name such as `db` is also an ID prefix, and must not have to wait.
    pub(crate) async fn resolve_waiting(&self, session: &Session, client: &Client) -> Result<Named, Failure> {
        let client = &client.reconnecting();
        let mut named = self.resolve(client).await;
        if named.as_ref().is_err_and(Failure::is_awaiting_resume) {
            session.output.info("waiting for `berth operator resume`, which may recover the run");
        }
        while named.as_ref().is_err_and(Failure::is_awaiting_resume) {
            tokio::time::sleep(RESUME_POLL_INTERVAL).await;
            named = self.resolve(client).await;
        }
        named
    }

    pub(crate) async fn find(&self, client: &Client) -> Result<RunView, Failure> {
        find(client, &self.run, &self.owner.tenant).await
    }

    /// Returns true if the argument named the job of a run that it was resolved to, and not that run itself.
    pub(crate) fn names_job_of(&self, run: &RunView) -> bool {
        split_qualified(&self.run, &self.owner.tenant).1 == run.job
    }
}

impl RunArgs {
    pub(crate) fn tenant(&self) -> &str {
        &self.owner.tenant
    }

    /// Resolves all runs up front, so that nothing changes if one does not exist.
    pub(crate) async fn find(&self, client: &Client) -> Result<Vec<RunView>, Failure> {
        let mut found: Vec<RunView> = Vec::new();
        for run in &self.runs {
            let Named::Run(run) = resolve(client, run, &self.owner.tenant).await? else {
                return Err(Failure::usage(format!("`{run}` belongs to a service, which keeps running"))
                    .help("use `berth service wait`, `restart` or `stop`"));
            };
            if found.iter().all(|existing| existing.id != run.id) {
                found.push(*run);
            }
        }
        Ok(found)
    }
}

/// What a run argument refers to.
#[derive(Debug)]
pub(crate) enum Named {
    Run(Box<RunView>),
    Service(Box<Selection>),
}

impl Named {
    /// Returns the run or, for a service, the run of one instance.
    pub(crate) async fn into_run(self, client: &Client) -> Result<RunView, Failure> {
        match self {
            Named::Run(run) => Ok(*run),
            Named::Service(selection) => Ok(client.run(&selection.choose()?.run).await?),
        }
    }
}

/// Resolves a run argument. `tenant` applies to an unqualified name. A job takes precedence over an instance.
pub(crate) async fn resolve(client: &Client, reference: &str, tenant: &str) -> Result<Named, Failure> {
    let found = Box::pin(find_run_or_job(client, reference, tenant)).await.map(Box::new);
    let (tenant, name) = split_qualified(reference, tenant);

    let may_be_service = match &found {
        Ok(run) => !run.instance.is_empty() && run.job == name,
        Err(failure) => failure.exit() == Exit::NotFound || failure.is_awaiting_resume(),
    };
    if may_be_service {
        match Box::pin(Selection::find(client, tenant, name)).await {
            Ok(selection) => return Ok(Named::Service(Box::new(selection))),
            Err(Error::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    found.map(Named::Run)
}

/// Resolves a run argument to exactly one run.
pub(crate) async fn find(client: &Client, reference: &str, tenant: &str) -> Result<RunView, Failure> {
    resolve(client, reference, tenant).await?.into_run(client).await
}

/// Tries `reference` as a run ID or ID prefix first, and then as the name of a job.
async fn find_run_or_job(client: &Client, reference: &str, tenant: &str) -> Result<RunView, Failure> {
    let id_error = if reference.parse::<IdPrefix>().is_ok() {
        match client.run(reference).await {
            Err(error @ (Error::NotFound { .. } | Error::AwaitingResume(_))) => Some(error),
            response => return Ok(response?),
        }
    } else {
        None
    };

    // Look up the latest run by listing runs, which also works for deleted jobs.
    let (tenant, name) = split_qualified(reference, tenant);
    let owner = Some(tenant.to_owned());
    let job = Some(name.to_owned());
    let runs = client.runs(RunFilter { tenant: owner, job, ..RunFilter::default() });
    let latest: Option<RunView> = match runs.take(1).try_collect::<Vec<_>>().await {
        Ok(mut runs) => runs.pop(),
        Err(Error::NotFound { .. }) if id_error.is_some() => None,
        Err(error) => return Err(error.into()),
    };

    match (latest, id_error) {
        (Some(latest), _) => Ok(client.run(&latest.id).await?),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Err(Failure::new(Exit::NotFound, None, format!("job {tenant}/{name} has no runs"))
            .help(format!("start one with `berth job run {tenant}/{name}`"))),
    }
}
