//! Shell completion of names and IDs from the cluster's state.

use std::time::Duration;

use berth_client::api::RunView;
use berth_client::{Client, Error, RunFilter};
use berth_types::job_spec::CONNECTION_PREFIX;
use clap_complete::engine::CompletionCandidate;
use futures_util::{StreamExt, TryStreamExt};

use crate::output::labels;
use crate::session::contexts::default_tenant;
use crate::session::global::Global;
use crate::session::{Session, rights};

/// Timeout for fetching completions. Kept short, because the user cannot type while it runs.
const TIMEOUT: Duration = Duration::from_millis(800);
const MAX_CANDIDATES: usize = 100;

/// Completion candidates for the most recent runs, annotated with their job and state.
pub(crate) fn runs() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        let runs: Vec<RunView> = client.runs(RunFilter::default()).take(MAX_CANDIDATES).try_collect().await?;
        let candidate = |run: &RunView| {
            let help = format!("{}/{}: {}", run.tenant, run.job, labels::run(run));
            CompletionCandidate::new(labels::short_id(&run.id)).help(Some(help.into()))
        };
        Ok(runs.iter().map(candidate).collect())
    })
}

/// Completion candidates for job names, qualified with the tenant unless it is the default tenant.
pub(crate) fn jobs() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        let jobs: Vec<_> = client.jobs(None).take(MAX_CANDIDATES).try_collect().await?;
        Ok(jobs.iter().map(|job| qualified(&job.tenant, &job.name)).collect())
    })
}

pub(crate) fn services() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        let services: Vec<_> = client.services(None, None).take(MAX_CANDIDATES).try_collect().await?;
        Ok(services.iter().map(|service| qualified(&service.tenant, &service.name)).collect())
    })
}

fn qualified(tenant: &str, name: &str) -> CompletionCandidate {
    CompletionCandidate::new(if tenant == default_tenant() {
        name.to_owned()
    } else {
        format!("{tenant}/{name}")
    })
}

/// Completion candidates for job names (each stands for its latest run), services and recent run IDs.
pub(crate) fn runs_and_jobs() -> Vec<CompletionCandidate> {
    jobs().into_iter().chain(services()).chain(runs()).collect()
}

/// Completion candidates for token names, in the form that `berth token revoke` accepts.
pub(crate) fn tokens() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        if !rights::can_list_tokens(&client).await {
            return Ok(Vec::new());
        }

        let tokens = client.tokens("").await?;
        Ok(tokens.iter().map(|token| CompletionCandidate::new(labels::token_name(token))).collect())
    })
}

pub(crate) fn secrets() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        let secrets = client.secrets(default_tenant()).await?;
        Ok(secrets.into_iter().map(|secret| CompletionCandidate::new(secret.name)).collect())
    })
}

pub(crate) fn connections() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        let secrets = client.secrets(default_tenant()).await?;
        let names = secrets.iter().filter_map(|secret| secret.name.strip_prefix(CONNECTION_PREFIX));
        Ok(names.map(CompletionCandidate::new).collect())
    })
}

/// Completion candidates for `berth explain`: error codes and spec fields.
pub(crate) fn explain_topics() -> Vec<CompletionCandidate> {
    let codes = berth_spec::catalog().map(|(code, title)| (code.to_string(), title.to_owned()));
    let fields = berth_spec::field_paths().into_iter().map(|path| (path, String::new()));
    codes.chain(fields).map(|(name, help)| CompletionCandidate::new(name).help(Some(help.into()))).collect()
}

pub(crate) fn nodes() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        if !rights::can_view_cluster(&client).await {
            return Ok(Vec::new());
        }

        let nodes: Vec<_> = client.nodes().take(MAX_CANDIDATES).try_collect().await?;
        Ok(nodes.into_iter().map(|node| CompletionCandidate::new(node.name)).collect())
    })
}

pub(crate) fn pools() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        if !rights::can_view_cluster(&client).await {
            return Ok(Vec::new());
        }

        let specs = client.pools().await?.into_iter().filter_map(|pool| pool.spec);
        Ok(specs.map(|spec| CompletionCandidate::new(spec.name)).collect())
    })
}

pub(crate) fn tenants() -> Vec<CompletionCandidate> {
    fetch_candidates(async |client| {
        let tenants: Vec<_> = client.tenants().take(MAX_CANDIDATES).try_collect().await?;
        Ok(tenants.into_iter().map(|tenant| CompletionCandidate::new(tenant.name)).collect())
    })
}

/// Fetches candidates from the cluster, or returns none on any error or timeout. Global options come from the
/// environment only, because the shell does not pass the flags typed so far.
fn fetch_candidates(
    fetch: impl AsyncFnOnce(Client) -> Result<Vec<CompletionCandidate>, Error>,
) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let Some(global) = Global::from_env() else { return Vec::new() };
    let Ok(client) = Session::new(&global).client_with_timeout(TIMEOUT) else { return Vec::new() };
    runtime.block_on(fetch(client)).unwrap_or_default()
}
