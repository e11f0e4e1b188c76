//! The `Lineage` service: datasets and their windows.

mod events;
pub(super) mod facts;

use berth_proto::convert::status::from_rejection;
use berth_proto::v1::lineage_server::Lineage;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_state::lineage::{Graph, Vertex, subject};
use berth_types::command::reply::Rejection;
use berth_types::command::{Command, WindowSelector};
use berth_types::id::{DatasetHandle, IdPrefix};
use berth_types::model::Run;
use berth_types::time::Timestamp;
use tonic::{Request, Response, Status};

use super::authorize::fill_tenant;
use super::render::{self, can_see_dataset};
use super::runs::list::{FoundRun, find_run_by_prefix};
use super::{Api, error_status, failed, pagination, parse_idempotency_key};
use crate::auth::{Resource, Scope};

#[tonic::async_trait]
impl Lineage for Api {
    async fn list_datasets(
        &self,
        request: Request<v1::ListDatasetsRequest>,
    ) -> Result<Response<v1::ListDatasetsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let scope = admitted.scope().clone();
        let state = &view.state;

        // Handles never change, unlike the topological order, so no page skips a dataset.
        let first = DatasetHandle(pagination::parse_token(&request.page_token)?.unwrap_or(0));
        let rest = state.tables().datasets().range(first..).map(|(dataset, _)| *dataset);
        let (datasets, next_page_token) = pagination::paginate(
            rest.filter(|dataset| {
                can_see_dataset(&scope, state, *dataset) && state.dataset(*dataset).job.is_some()
            }),
            pagination::size(request.page_size),
            |dataset| render::dataset(state, *dataset),
            |dataset| dataset.0.to_string(),
        );

        Ok(Response::new(v1::ListDatasetsReply {
            datasets,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn trace(
        &self,
        mut request: Request<v1::TraceRequest>,
    ) -> Result<Response<v1::TraceReply>, Status> {
        fill_tenant(&mut request, |request| &mut request.tenant);
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let scope = admitted.caller_scope().clone();
        let now = admitted.server.log.time().time;

        let state = &view.state;
        let datasets = visible_datasets(&view.state, &scope);
        let (vertices, run) = resolve_subject(state, &scope, &datasets, request, now)?;

        Ok(Response::new(v1::TraceReply {
            suggestions: run.map(|run| subject::suggestions(state, &datasets, run)).unwrap_or_default(),
            as_of_index: view.applied.index,
            ..render::graph(state, &scope, &Graph::around(state, &vertices))
        }))
    }

    async fn accept(&self, request: Request<v1::AcceptRequest>) -> Result<Response<v1::AcceptReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let windows = WindowSelector { tenant: request.tenant, job: request.job, text: request.window };

        let key = parse_idempotency_key(&request.idempotency_key)?;
        let (index, _) = admitted.write(key, Command::Accept(windows)).await?;
        Ok(Response::new(v1::AcceptReply { index }))
    }
}

fn visible_datasets(state: &State, scope: &Scope) -> Vec<DatasetHandle> {
    let datasets = state.tables().datasets().iter().map(|(dataset, _)| *dataset);
    datasets.filter(|dataset| can_see_dataset(scope, state, *dataset)).collect()
}

/// Resolves the subject of a lineage request to dataset windows. Also returns the run, if the subject names
/// one that is still retained.
fn resolve_subject<'a>(
    state: &'a State,
    scope: &Scope,
    datasets: &[DatasetHandle],
    v1::TraceRequest { tenant, subject: name, window: text, .. }: v1::TraceRequest,
    now: Timestamp,
) -> Result<(Vec<Vertex>, Option<&'a Run>), Status> {
    // Only a URI contains a slash.
    if name.contains('/') {
        let found = subject::of_uri(state, datasets, &name);
        if found.is_empty() {
            let message = format!(
                "no visible job declares `{name}` as an input or output; run `berth lineage` to list the \
                 declared data"
            );
            return Err(error_status(ErrorCode::UnknownJob, message));
        }
        return Ok((found, None));
    }

    // A job's name can look like a run ID. The job then takes precedence, as it does if a window is given.
    let is_job = state.tenant_named(&tenant).and_then(|tenant| state.job_named(tenant, &name)).is_some();
    let run_ids = if is_job || !text.is_empty() { None } else { name.parse::<IdPrefix>().ok() };
    let Some(ids) = run_ids else {
        let found = subject::of_job(state, &WindowSelector { tenant, job: name, text }, now);
        return Ok((found.map_err(rejection_status)?, None));
    };

    let run = match find_run_by_prefix(state, &name, scope) {
        Ok(FoundRun::Detailed(run)) => Some(state.run(run)),
        Ok(FoundRun::Summary(_)) | Err(_) => None,
    };
    let mut found = subject::of_runs(state, datasets, &ids.range());
    if found.is_empty()
        && let Some(target) = run.and_then(|run| run.target.as_deref())
    {
        found.push(Vertex::latest(state, target.window));
    }

    match (found.len(), run) {
        (0, None) => Err(super::missing_from(
            state,
            ErrorCode::UnknownRun,
            format!("`{name}` is neither a job nor a run that materialized a dataset window"),
        )),
        (0 | 1, run) => Ok((found, run)),
        _ => Err(error_status(ErrorCode::AmbiguousRun, format!("run ID prefix `{name}` is ambiguous"))),
    }
}

pub(super) fn rejection_status(rejection: Rejection) -> Status {
    failed(&from_rejection(&rejection))
}
