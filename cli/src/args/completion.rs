//! Shell completion of names and IDs from the cluster's state.

use std::time::Duration;

use berth_client::api::{JobView, RunView};
use berth_client::{Client, Error, RunFilter};
use berth_types::job_spec::CONNECTIONS;
use clap_complete::engine::CompletionCandidate;
use futures_util::{StreamExt, TryStreamExt};

use crate::args::global::Global;
use crate::output::words;
use crate::session::Session;
use crate::session::contexts::usual_tenant;

/// People wait for this while they type.
const PATIENCE: Duration = Duration::from_millis(800);
/// The most candidates.
const MOST: usize = 100;

/// The newest runs, each with its job and state.
pub(crate) fn runs() -> Vec<CompletionCandidate> {
    found(async |client| {
        let runs: Vec<RunView> = client.runs(RunFilter::default()).take(MOST).try_collect().await?;
        let candidate = |run: &RunView| {
            let help = format!("{}/{}: {}", run.tenant, run.job, words::run(run));
            CompletionCandidate::new(words::short(&run.id)).help(Some(help.into()))
        };
        Ok(runs.iter().map(candidate).collect())
    })
}

/// The jobs, those of the usual tenant without it.
pub(crate) fn jobs() -> Vec<CompletionCandidate> {
    found(async |client| {
        let jobs: Vec<_> = client.jobs(None).take(MOST).try_collect().await?;
        let name = |job: &JobView| match job.tenant == usual_tenant() {
            true => job.name.clone(),
            false => format!("{}/{}", job.tenant, job.name),
        };
        Ok(jobs.iter().map(|job| CompletionCandidate::new(name(job))).collect())
    })
}

/// What has a latest run, and the newest runs.
pub(crate) fn runs_and_jobs() -> Vec<CompletionCandidate> {
    jobs().into_iter().chain(runs()).collect()
}

/// The tokens, as `berth token revoke` takes them.
pub(crate) fn tokens() -> Vec<CompletionCandidate> {
    found(async |client| {
        let tokens = client.tokens("").await?;
        Ok(tokens.iter().map(|token| CompletionCandidate::new(words::token_name(token))).collect())
    })
}

pub(crate) fn secrets() -> Vec<CompletionCandidate> {
    found(async |client| {
        let secrets = client.secrets(usual_tenant()).await?;
        Ok(secrets.into_iter().map(|secret| CompletionCandidate::new(secret.name)).collect())
    })
}

pub(crate) fn connections() -> Vec<CompletionCandidate> {
    found(async |client| {
        let secrets = client.secrets(usual_tenant()).await?;
        let names = secrets.iter().filter_map(|secret| secret.name.strip_prefix(CONNECTIONS));
        Ok(names.map(CompletionCandidate::new).collect())
    })
}

/// What `berth explain` knows.
pub(crate) fn explained() -> Vec<CompletionCandidate> {
    let codes = berth_spec::catalogue().map(|(code, title)| (code.to_string(), title.to_owned()));
    let fields = berth_spec::field_paths().into_iter().map(|path| (path, String::new()));
    codes.chain(fields).map(|(name, help)| CompletionCandidate::new(name).help(Some(help.into()))).collect()
}

pub(crate) fn nodes() -> Vec<CompletionCandidate> {
    found(async |client| {
        let nodes: Vec<_> = client.nodes().take(MOST).try_collect().await?;
        Ok(nodes.into_iter().map(|node| CompletionCandidate::new(node.name)).collect())
    })
}

pub(crate) fn pools() -> Vec<CompletionCandidate> {
    found(async |client| {
        let specs = client.pools().await?.into_iter().filter_map(|pool| pool.spec);
        Ok(specs.map(|spec| CompletionCandidate::new(spec.name)).collect())
    })
}

pub(crate) fn tenants() -> Vec<CompletionCandidate> {
    found(async |client| {
        let tenants: Vec<_> = client.tenants().take(MOST).try_collect().await?;
        Ok(tenants.into_iter().map(|tenant| CompletionCandidate::new(tenant.name)).collect())
    })
}

/// What the cluster has, or nothing if it does not answer at once. The settings are those of the environment, because the shell
/// does not say which flags are there already.
fn found(
    ask: impl AsyncFnOnce(Client) -> Result<Vec<CompletionCandidate>, Error>,
) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let Some(global) = Global::of_environment() else { return Vec::new() };
    let Ok(client) = Session::new(&global).impatient_client(PATIENCE) else { return Vec::new() };
    runtime.block_on(ask(client)).unwrap_or_default()
}
