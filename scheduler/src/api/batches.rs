//! The `Batches` service: starts, lists and controls backfills and repairs.
//!
//! A *batch* requests many runs with limited parallelism, and is paused or cancelled as a whole. A *backfill*
//! runs one job for a range of past scheduled times (logical dates). A *repair* rebuilds some time windows of
//! a job's output and everything downstream of them, which can include other tenants' jobs.
//!
//! `read(false)` is a linearizable read. `read(true)` returns this server's latest state, which is enough
//! after a write, because a write returns only once it has been applied locally.

mod backfill;

use berth_proto::convert::ProtoEnum;
use berth_proto::v1::batches_server::Batches;
use berth_proto::v1::{self, BackfillMode, BatchKind, ErrorCode};
use berth_state::State;
use berth_state::lineage::RepairPlan;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{BackfillRequest, BatchAction, Command, RepairRequest, WindowSelector};
use berth_types::id::RequestId;
use berth_types::model::{Batch, PARALLEL_DEFAULT, TenantScope};
use tonic::{Request, Response, Status};

use super::authorize::{Authorized, fill_tenant};
use super::jobs::{find_job, normalize_params};
use super::lineage::rejection_status;
use super::render::{self, can_see_dataset};
use super::{
    Api, allowed_tenants, can_see_tenant, error_status, key_or_random, malformed, pagination, parse_enum,
    parse_idempotency_key, unexpected,
};
use crate::auth::{Resource, Scope};
use crate::raft_log::views::View;

type BatchResult = Result<Response<v1::BatchReply>, Status>;

#[tonic::async_trait]
impl Batches for Api {
    async fn backfill(&self, request: Request<v1::BackfillRequest>) -> BatchResult {
        let (admitted, mut request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = key_or_random(&request.idempotency_key)?;
        let mode: BackfillMode = parse_enum(request.mode, "mode")?;
        let view = admitted.read(false).await?;
        let job = find_job(&view.state, admitted.scope(), &request.job)?;

        // A retried request gets the batch that it has already started.
        if !request.dry_run
            && let Some(id) = backfill::find_existing(&view.state, job, admitted.scoped_key(key))
        {
            return batch_reply(&admitted, &view, id);
        }

        normalize_params(view.state.spec(view.state.job(job).spec), &mut request.params);
        let selection = backfill::select(&view.state, job, &request, admitted.server.log.time().time)?;
        let exclusions = selection.exclusions();
        let command = BackfillRequest {
            rerun: mode == BackfillMode::All,
            tenant: request.tenant,
            job: request.job,
            logical_dates: selection.dates,
            max_parallel: request.max_parallel.max(1),
            no_downstream: request.no_downstream,
            params: request.params,
        };

        let mut response = if request.dry_run || command.logical_dates.is_empty() {
            reply(&view, render::planned_backfill(&command))
        } else {
            start_batch(&admitted, key, Command::Backfill(command)).await?
        };
        if let Some(batch) = &mut response.get_mut().batch {
            batch.exclusions = exclusions;
        }

        Ok(response)
    }

    async fn repair(&self, request: Request<v1::RepairRequest>) -> BatchResult {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = key_or_random(&request.idempotency_key)?;
        let scope = allowed_tenants(admitted.caller_scope(), &admitted.read(false).await?.state)?;

        let v1::RepairRequest { tenant, job, window: text, only_stale, max_parallel, .. } = request;
        let request = repair_request(WindowSelector { tenant, job, text }, only_stale, max_parallel, scope);
        start_batch(&admitted, key, Command::Repair(request)).await
    }

    async fn plan_repair(&self, request: Request<v1::PlanRepairRequest>) -> BatchResult {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;
        let scope = admitted.caller_scope().clone();

        let v1::PlanRepairRequest { tenant, job, window: text, only_stale, max_parallel, .. } = request;
        let allowed = allowed_tenants(&scope, &view.state)?;
        let request = repair_request(WindowSelector { tenant, job, text }, only_stale, max_parallel, allowed);

        let now = admitted.server.log.time().time;
        let plan = RepairPlan::new(&view.state, &request, now).map_err(rejection_status)?;
        Ok(reply(&view, render::planned_repair(&view.state, &scope, &request, &plan)))
    }

    async fn get(&self, request: Request<v1::GetBatchRequest>) -> BatchResult {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        batch_reply(&admitted, admitted.read(request.stale_ok).await?.as_ref(), request.id)
    }

    async fn list(
        &self,
        mut request: Request<v1::ListBatchesRequest>,
    ) -> Result<Response<v1::ListBatchesReply>, Status> {
        if !request.get_ref().job.is_empty() {
            fill_tenant(&mut request, |request| &mut request.tenant);
        }
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let v1::ListBatchesRequest { tenant, job, kind, stale_ok, page_size, page_token } = request;
        let kind: BatchKind = parse_enum(kind, "kind")?;
        let newest = pagination::parse_token(&page_token)?.unwrap_or(u64::MAX);

        let view = admitted.read(stale_ok).await?;
        let scope = admitted.scope().clone();
        let state = &view.state;
        let batches = state.tables().batches().range(..=newest).rev().filter(|(_, batch)| {
            can_see_tenant(&scope, state, batch.tenant)
                && (job.is_empty() || (batch.job == job && state.tenant(batch.tenant).name == tenant))
                && (kind == BatchKind::Unspecified || render::batch_kind(batch) == kind)
        });

        let (batches, next_page_token) = pagination::paginate(
            batches,
            pagination::size(page_size),
            |(id, batch)| render::batch_summary(state, **id, batch),
            |(id, _)| id.to_string(),
        );

        // Batches outlive their job, so an unknown job is an error only if it has none.
        if batches.is_empty() && page_token.is_empty() && !job.is_empty() {
            find_job(state, &scope, &job)?;
        }

        Ok(Response::new(v1::ListBatchesReply { batches, next_page_token, as_of_index: view.applied.index }))
    }

    async fn control(&self, request: Request<v1::ControlBatchRequest>) -> BatchResult {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let action = BatchAction::from_proto(request.action, "action").map_err(malformed)?;
        let view = admitted.read(false).await?;
        let id = request.id;
        let batch = find_batch(&view.state, admitted.scope(), id)?;

        // Pausing, resuming or cancelling a repair affects runs in every tenant that it covers.
        let exceeds_scope = view.state.rebuilds(id).any(|(window, rebuild)| {
            !rebuild.is_finished() && !can_see_dataset(admitted.scope(), &view.state, window.dataset)
        });
        if exceeds_scope {
            let message =
                format!("repair {id} includes jobs of tenants that you cannot access; contact {}", batch.by);
            return Err(error_status(ErrorCode::Denied, message));
        }

        let key = parse_idempotency_key(&request.idempotency_key)?;
        admitted.write(key, Command::ControlBatch { id, action }).await?;
        batch_reply(&admitted, admitted.read(true).await?.as_ref(), id)
    }
}

async fn start_batch(admitted: &Authorized<'_>, key: RequestId, command: Command) -> BatchResult {
    match admitted.write(Some(key), command).await? {
        (_, Reply::BatchStarted { id }) => batch_reply(admitted, admitted.read(true).await?.as_ref(), id),
        (_, other) => Err(unexpected(&other)),
    }
}

fn batch_reply(admitted: &Authorized<'_>, view: &View, id: u64) -> BatchResult {
    let scope = admitted.caller_scope();
    let batch = find_batch(&view.state, scope, id)?;
    Ok(reply(view, render::batch(&view.state, scope, id, batch)))
}

fn reply(view: &View, batch: v1::BatchView) -> Response<v1::BatchReply> {
    Response::new(v1::BatchReply { batch: Some(batch), index: view.applied.index })
}

fn repair_request(
    windows: WindowSelector,
    only_stale: bool,
    max_parallel: u32,
    scope: TenantScope,
) -> RepairRequest {
    let max_parallel = if max_parallel == 0 { PARALLEL_DEFAULT } else { max_parallel };
    RepairRequest { windows, only_stale, max_parallel, scope }
}

/// Finds a batch. One that belongs to a tenant outside the scope is reported as unknown.
fn find_batch<'a>(state: &'a State, scope: &Scope, id: u64) -> Result<&'a Batch, Status> {
    let batch = state.tables().batches().get(&id).filter(|batch| can_see_tenant(scope, state, batch.tenant));
    batch.ok_or_else(|| rejection_status(Rejection::UnknownBatch(id)))
}
