//! The `History` service: the grid of a job's runs by its tasks, and resource usage over time (`docs/design/observability.md`).

mod grid;
mod sampler;
mod series;
mod store;

use berth_proto::convert::optional_duration;
use berth_proto::time;
use berth_proto::v1::history_server::History;
use berth_proto::v1::{self, ErrorCode};
use berth_types::time::Millis;
use tonic::{Request, Response, Status};

use super::authorize::Authorized;
use super::jobs::find_job;
use super::logs::find_attempt;
use super::runs::list::Cursor;
use super::services::find_service;
use super::{Api, error_status, find_tenant, invalid, malformed, pagination, require_leader};
use crate::auth::Resource;
use store::{Owner, RETENTION};

pub use sampler::Sampler;
pub use store::UsageStore;

const PERIOD_DEFAULT: Millis = Millis::from_secs(3600);

#[tonic::async_trait]
impl History for Api {
    async fn get_grid(
        &self,
        request: Request<v1::GetGridRequest>,
    ) -> Result<Response<v1::GetGridReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;
        let job = find_job(&view.state, admitted.scope(), &request.job)?;
        let cursor = Cursor::from_token(&request.page_token).ok_or_else(pagination::invalid_token)?;
        let page = grid::page(&view.state, job, cursor, pagination::size(request.page_size), grid::CELLS_MAX);
        Ok(Response::new(v1::GetGridReply { as_of_index: view.applied.index, ..page }))
    }

    async fn get_task_usage(
        &self,
        request: Request<v1::GetTaskUsageRequest>,
    ) -> Result<Response<v1::UsageHistory>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        require_leader(&admitted.server.log).await?;
        let v1::GetTaskUsageRequest { run, tenant, task, index, attempt } = request;
        let state = &admitted.read(false).await?.state;
        let found =
            find_attempt(state, &v1::TaskRef { run, tenant, task, index, attempt }, admitted.scope())?;
        let current = Some(sampler::task_allocation(state.task_spec(state.step(found.step))));
        Ok(Response::new(v1::UsageHistory {
            current,
            ..admitted.server.usage.lock().of_attempt(found.attempt)
        }))
    }

    async fn get_service_usage(
        &self,
        request: Request<v1::GetServiceUsageRequest>,
    ) -> Result<Response<v1::UsageHistory>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        require_leader(&admitted.server.log).await?;
        let state = &admitted.read(false).await?.state;
        let owner = Owner::Service(find_service(state, admitted.scope(), &request.name)?.job);
        usage_history(&admitted, owner, request.period, sampler::allocation(state, owner))
    }

    async fn get_node_usage(
        &self,
        request: Request<v1::GetUsageHistoryRequest>,
    ) -> Result<Response<v1::UsageHistory>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        require_leader(&admitted.server.log).await?;
        let state = &admitted.read(false).await?.state;
        let unknown = || error_status(ErrorCode::UnknownNode, format!("node `{}` not found", request.name));
        let owner = Owner::Node(state.node_named(&request.name).ok_or_else(unknown)?);
        usage_history(&admitted, owner, request.period, sampler::allocation(state, owner))
    }

    async fn get_tenant_usage(
        &self,
        request: Request<v1::GetUsageHistoryRequest>,
    ) -> Result<Response<v1::UsageHistory>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::Tenant(&request.name))?;
        require_leader(&admitted.server.log).await?;
        let state = &admitted.read(false).await?.state;
        let owner = Owner::Tenant(find_tenant(state, &request.name)?);
        usage_history(&admitted, owner, request.period, sampler::allocation(state, owner))
    }
}

fn usage_history(
    admitted: &Authorized<'_>,
    owner: Owner,
    period: Option<time::Duration>,
    current: v1::UsageSample,
) -> Result<Response<v1::UsageHistory>, Status> {
    let period = match optional_duration(period, "period").map_err(malformed)? {
        None | Some(Millis(0)) => PERIOD_DEFAULT,
        Some(period) => period,
    };
    if period > RETENTION {
        return Err(invalid("period", "must be at most 7 days"));
    }
    let history = admitted.server.usage.lock().of_owner(owner, period);
    Ok(Response::new(v1::UsageHistory { current: Some(current), ..history }))
}
