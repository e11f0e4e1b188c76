//! Runs as people name them: by an id, by the first digits of it, or by a job, whose latest run it is then.

use berth_client::api::RunView;
use berth_client::{Client, Error, RunFilter};
use berth_types::id::IdPrefix;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use futures_util::{StreamExt, TryStreamExt};

use crate::args::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::contexts::{parts, usual_tenant};

/// One run.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedRun {
    /// The run's id, the first digits of it, or the name of a job for its latest run
    #[arg(value_name = "RUN|JOB", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    run: String,
    #[command(flatten)]
    owner: Owner,
}

/// One run or several.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedRuns {
    /// Ids of runs, the first digits of them, or names of jobs for their latest runs
    #[arg(value_name = "RUN|JOB", required = true, add = ArgValueCandidates::new(completion::runs_and_jobs))]
    runs: Vec<String>,
    #[command(flatten)]
    owner: Owner,
}

#[derive(Debug, Clone, Args)]
struct Owner {
    /// The tenant of a job given without one
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
}

impl NamedRun {
    pub(crate) async fn find(&self, client: &Client) -> Result<RunView, Failure> {
        find(client, &self.run, &self.owner.tenant).await
    }
}

impl NamedRuns {
    /// Finds all of them, so that nothing is done if one does not exist.
    pub(crate) async fn find(&self, client: &Client) -> Result<Vec<RunView>, Failure> {
        let mut found: Vec<RunView> = Vec::new();
        for run in &self.runs {
            let run = find(client, run, &self.owner.tenant).await?;
            if found.iter().all(|known| known.id != run.id) {
                found.push(run);
            }
        }
        Ok(found)
    }
}

/// The run that a person means. `tenant` is that of a job that is given without one.
pub(crate) async fn find(client: &Client, what: &str, tenant: &str) -> Result<RunView, Failure> {
    let not_found = if what.parse::<IdPrefix>().is_ok() {
        match client.run(what).await {
            Err(error @ Error::NotFound { .. }) => Some(error),
            answer => return Ok(answer?),
        }
    } else {
        None
    };
    let (tenant, name) = parts(what, tenant);
    // This also finds the runs of a job that was deleted.
    let (owner, job) = (Some(tenant.to_owned()), Some(name.to_owned()));
    let runs = client.runs(RunFilter { tenant: owner, job, ..RunFilter::default() });
    let latest: Option<RunView> = match runs.take(1).try_collect::<Vec<_>>().await {
        Ok(mut runs) => runs.pop(),
        Err(Error::NotFound { .. }) if not_found.is_some() => None,
        Err(error) => return Err(error.into()),
    };
    match (latest, not_found) {
        (Some(latest), _) => Ok(client.run(&latest.id).await?),
        (None, Some(error)) => Err(error.into()),
        (None, None) => {
            Err(Failure::new(Exit::NotFound, None, format!("job {tenant}/{name} has had no run yet"))
                .help(format!("start one: berth job run {tenant}/{name}")))
        }
    }
}
