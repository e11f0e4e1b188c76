//! The `Lineage` service: datasets, their windows, and repairs.

mod events;
pub(super) mod facts;

use std::sync::Arc;

use berth_proto::convert::status::of_refusal;
use berth_proto::v1::lineage_server::Lineage;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_state::lineage::{Graph, RepairPlan, Vertex, subject};
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, RepairRequest, Steer, Windows};
use berth_types::id::{IdPrefix, StageHandle};
use berth_types::model::{PARALLEL_DEFAULT, Reach, Repair, Run};
use berth_types::time::Timestamp;
use tonic::{Request, Response, Status};

use super::authorize::Authorized;
use super::render::{self, sees_stage};
use super::runs::list::{FoundRun, run_with_prefix};
use super::{Api, failed, invalid, key, reach, unexpected, unknown};
use crate::auth::{Resource, Scope};
use crate::raft_log::views::View;

#[tonic::async_trait]
impl Lineage for Api {
    async fn list_stages(
        &self,
        request: Request<v1::ListStagesRequest>,
    ) -> Result<Response<v1::ListStagesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let (view, scope) = (admitted.read(request.stale_ok).await?, admitted.scope().clone());
        let list = move || {
            let state = &view.state;
            let stages = state.with_producers(visible(state, &scope).into_iter()).into_iter();
            let stages =
                stages.filter(|stage| sees_stage(&scope, state, *stage) && state.stage(*stage).job.is_some());
            let stages = stages.map(|stage| render::stage(state, stage)).collect();
            Response::new(v1::ListStagesReply { stages, as_of_index: view.applied.index })
        };
        self.tracing.run(list).await
    }

    async fn trace(&self, request: Request<v1::TraceRequest>) -> Result<Response<v1::TraceReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let (view, scope) = (admitted.read(request.stale_ok).await?, admitted.whole_scope().clone());
        let now = admitted.behind.log.time().time;
        let trace = move || {
            let (state, stages) = (&view.state, visible(&view.state, &scope));
            let (asked, run) = find(state, &scope, &stages, request, now)?;
            Ok(Response::new(v1::TraceReply {
                suggestions: run.map(|run| subject::suggestions(state, &stages, run)).unwrap_or_default(),
                as_of_index: view.applied.index,
                ..render::graph(state, &scope, &Graph::around(state, &asked))
            }))
        };
        self.tracing.run(trace).await?
    }

    async fn plan_repair(
        &self,
        request: Request<v1::PlanRepairRequest>,
    ) -> Result<Response<v1::RepairReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::Tenant(&request.tenant))?;
        let (view, scope) = (admitted.read(request.stale_ok).await?, admitted.whole_scope().clone());
        let v1::PlanRepairRequest { tenant, job, window: text, only_stale, max_parallel, .. } = request;
        let request = repair_request(
            Windows { tenant, job, text },
            only_stale,
            max_parallel,
            reach(&scope, &view.state)?,
        );
        let now = admitted.behind.log.time().time;
        let plan = move || {
            let plan = RepairPlan::new(&view.state, &request, now).map_err(refused)?;
            let repair = Some(render::planned_repair(&view.state, &scope, &request, &plan));
            Ok(Response::new(v1::RepairReply { repair, index: view.applied.index }))
        };
        self.tracing.run(plan).await?
    }

    async fn repair(&self, request: Request<v1::RepairRequest>) -> Result<Response<v1::RepairReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::Tenant(&request.tenant))?;
        let key = key(&request.key)?.ok_or_else(|| invalid("key", "is missing"))?;
        let reach = reach(admitted.whole_scope(), &admitted.read(false).await?.state)?;
        let v1::RepairRequest { tenant, job, window: text, only_stale, max_parallel, .. } = request;
        let request = repair_request(Windows { tenant, job, text }, only_stale, max_parallel, reach);
        match admitted.write(Some(key), Command::Repair(request)).await? {
            (_, Reply::Repairing { id }) => self.report(&admitted, admitted.read(true).await?, id).await,
            (_, other) => Err(unexpected(&other)),
        }
    }

    async fn accept(&self, request: Request<v1::AcceptRequest>) -> Result<Response<v1::AcceptReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::Tenant(&request.tenant))?;
        let windows = Windows { tenant: request.tenant, job: request.job, text: request.window };
        let (index, _) = admitted.write(key(&request.key)?, Command::Accept(windows)).await?;
        Ok(Response::new(v1::AcceptReply { index }))
    }

    async fn list_repairs(
        &self,
        request: Request<v1::ListRepairsRequest>,
    ) -> Result<Response<v1::ListRepairsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let (view, scope) = (admitted.read(request.stale_ok).await?, admitted.scope().clone());
        let list = move || {
            let repairs = view.state.tables().repairs.iter().rev();
            let repairs = repairs.filter(|(_, repair)| sees_stage(&scope, &view.state, repair.stage));
            let repairs =
                repairs.map(|(id, repair)| render::repair_in_short(&view.state, *id, repair)).collect();
            Response::new(v1::ListRepairsReply { repairs, as_of_index: view.applied.index })
        };
        self.tracing.run(list).await
    }

    async fn get_repair(
        &self,
        request: Request<v1::GetRepairRequest>,
    ) -> Result<Response<v1::RepairReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        self.report(&admitted, admitted.read(request.stale_ok).await?, request.id).await
    }

    async fn steer_repair(
        &self,
        request: Request<v1::SteerRepairRequest>,
    ) -> Result<Response<v1::RepairReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let steer = Steer::ALL.into_iter().find(|steer| steer.word() == request.action);
        let steer = steer.ok_or_else(|| invalid("action", "is `pause`, `resume` or `cancel`"))?;
        let (view, id) = (admitted.read(false).await?, request.id);
        // Steering starts and cancels runs in all tenants that the repair reaches.
        let repair = repair_with_id(&view.state, admitted.scope(), id)?;
        let runs_elsewhere = view.state.rebuilds(id).any(|(window, rebuild)| {
            !rebuild.is_over() && !sees_stage(admitted.scope(), &view.state, window.stage)
        });
        if runs_elsewhere {
            let why = format!("repair {id} runs jobs of tenants that you do not see; ask {}", repair.by);
            return Err(unknown(ErrorCode::Denied, why));
        }
        admitted.write(key(&request.key)?, Command::SteerRepair { id, steer }).await?;
        self.report(&admitted, admitted.read(true).await?, id).await
    }
}

impl Api {
    async fn report(
        &self,
        admitted: &Authorized<'_>,
        view: Arc<View>,
        id: u64,
    ) -> Result<Response<v1::RepairReply>, Status> {
        let scope = admitted.whole_scope().clone();
        let report = move || {
            let repair =
                Some(render::repair(&view.state, &scope, id, repair_with_id(&view.state, &scope, id)?));
            Ok(Response::new(v1::RepairReply { repair, index: view.applied.index }))
        };
        self.tracing.run(report).await?
    }
}

fn repair_request(windows: Windows, only_stale: bool, max_parallel: u32, reach: Reach) -> RepairRequest {
    let max_parallel = if max_parallel == 0 { PARALLEL_DEFAULT } else { max_parallel };
    RepairRequest { windows, only_stale, max_parallel, reach }
}

fn repair_with_id<'a>(state: &'a State, scope: &Scope, id: u64) -> Result<&'a Repair, Status> {
    let repair = state.tables().repairs.get(&id).filter(|repair| sees_stage(scope, state, repair.stage));
    repair.ok_or_else(|| {
        unknown(ErrorCode::UnknownRun, format!("no repair {id}; `berth repair list` shows which there are"))
    })
}

fn visible(state: &State, scope: &Scope) -> Vec<StageHandle> {
    let stages = state.tables().stages.iter().map(|(stage, _)| *stage);
    stages.filter(|stage| sees_stage(scope, state, *stage)).collect()
}

/// The windows that a request is about, and the run if it names one that is still known.
fn find<'a>(
    state: &'a State,
    scope: &Scope,
    stages: &[StageHandle],
    v1::TraceRequest { tenant, subject: name, window: text, .. }: v1::TraceRequest,
    now: Timestamp,
) -> Result<(Vec<Vertex>, Option<&'a Run>), Status> {
    if name.contains('/') {
        let found = subject::of_uri(state, stages, &name);
        let why =
            || format!("no job that you see declares `{name}`; `berth lineage` lists what they declare");
        return if found.is_empty() { Err(unknown(ErrorCode::UnknownJob, why())) } else { Ok((found, None)) };
    }
    let is_job = state.tenant_named(&tenant).and_then(|tenant| state.job_named(tenant, &name)).is_some();
    let Some(ids) = name.parse::<IdPrefix>().ok().filter(|_| !is_job && text.is_empty()) else {
        let found = subject::of_job(state, &Windows { tenant, job: name, text }, now);
        return Ok((found.map_err(refused)?, None));
    };
    let run = match run_with_prefix(state, &name, scope) {
        Ok(FoundRun::Kept(run)) => Some(state.run(run)),
        Ok(FoundRun::Summary(_)) | Err(_) => None,
    };
    let mut found = subject::of_runs(state, stages, &ids.range());
    if found.is_empty() {
        found.extend(
            run.and_then(|run| run.making.as_deref()).map(|making| Vertex::latest(state, making.window)),
        );
    }
    match (found.len(), run) {
        (0, None) => Err(unknown(
            ErrorCode::UnknownRun,
            format!("no job `{name}`, and no run `{name}` that has made a window"),
        )),
        (0 | 1, run) => Ok((found, run)),
        _ => Err(unknown(ErrorCode::AmbiguousRun, format!("more than one run begins with `{name}`"))),
    }
}

fn refused(refusal: Refusal) -> Status {
    failed(&of_refusal(&refusal))
}
