//! Prometheus targets for service instances, and the relay of their metrics from the nodes.

use std::time::Duration;

use berth_proto::agent::Scrape;
use berth_proto::agent::inspection_frame::Message as NodeMessage;
use berth_proto::agent::inspection_open::Purpose;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::id::{JobHandle, RunHandle};
use tokio::time::timeout;
use tonic::Status;

use super::error_to_status;
use crate::api::authorize::Authorized;
use crate::api::{can_see_job, error_status, pagination};
use crate::auth::Scope;
use crate::auth::vault::{Mask, Origin};

/// Longer than the agent waits for the application.
const NODE_TIMEOUT: Duration = Duration::from_secs(4);

/// Lists the instances in the scope. One that is not running stays listed, so that Prometheus reports it as down.
pub(super) fn targets(
    state: &State,
    scope: &Scope,
    request: &v1::ListScrapeTargetsRequest,
) -> Result<v1::ListScrapeTargetsReply, Status> {
    let first = parse_page_token(&request.page_token).ok_or_else(pagination::invalid_token)?;
    let instances = state.tables().service_instances().range(first..).map(|(key, _)| *key);

    let (targets, next_page_token) = pagination::paginate(
        instances.filter(|((job, _), _)| can_see_job(scope, state, *job)),
        pagination::size(request.page_size),
        |&((job, index), run)| v1::ScrapeTarget {
            tenant: state.tenant(state.job(job).tenant).name.clone(),
            service: state.job(job).name.clone(),
            index,
            run: state.run(run).id.to_string(),
        },
        |((job, index), run)| format!("{}/{index}/{}", job.0, run.0),
    );
    Ok(v1::ListScrapeTargetsReply { targets, next_page_token })
}

/// Parses the key of a page's first instance.
fn parse_page_token(token: &str) -> Option<((JobHandle, u32), RunHandle)> {
    if token.is_empty() {
        return Some(((JobHandle(0), 0), RunHandle(0)));
    }

    let (job, rest) = token.split_once('/')?;
    let (index, run) = rest.split_once('/')?;
    Some(((JobHandle(job.parse().ok()?), index.parse().ok()?), RunHandle(run.parse().ok()?)))
}

/// Returns an instance's metrics, with its secrets masked because viewers may read them.
pub(super) async fn fetch(admitted: &Authorized<'_>, request: v1::ScrapeRequest) -> Result<String, Status> {
    let task = v1::TaskRef { run: request.run, tenant: request.tenant, ..v1::TaskRef::default() };
    let (source, run) = admitted.locate(task).await?;
    let mut inspection =
        admitted.inspection(&source, Purpose::Scrape(Scrape { attempt: source.attempt.0 })).await?;
    let text = match timeout(NODE_TIMEOUT, inspection.next()).await {
        Ok(Some(NodeMessage::Metrics(text))) => text,
        Ok(Some(NodeMessage::Error(error))) => return Err(error_to_status(error)),
        Ok(_) | Err(_) => {
            return Err(error_status(ErrorCode::LogsUnavailable, "the task's node is not responding"));
        }
    };
    let state = &admitted.server.log.latest().state;
    if state.tables().health().get(&source.attempt).is_none() {
        return Err(error_status(ErrorCode::RunState, format!("run `{}` is not a running service", run.id)));
    }
    Ok(Mask::of(state, Origin::Run(source.run), admitted.server.vault.as_deref()).text(&text))
}
