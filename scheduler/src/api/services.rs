//! The `Services` API: shows, scales, restarts, promotes and rolls back services.
//!
//! A service is a job that keeps a number of long-running instances, so it is created and updated through the
//! `Jobs` API. Each change here proposes one `ControlService` command, and returns without waiting for the
//! instances to follow. To promote is to let an update continue beyond its canary instances.

use berth_calendar::ScheduleCache;
use berth_planner::replicas::scheduled_minimum;
use berth_proto::v1::services_server::Services;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, ServiceAction};
use tonic::{Request, Response, Status};

use super::jobs::list;
use super::render::ServiceSnapshot;
use super::{Api, error_status, find_tenant, invalid, pagination, parse_idempotency_key, unexpected};
use crate::auth::{Resource, Scope};

#[tonic::async_trait]
impl Services for Api {
    async fn get(
        &self,
        request: Request<v1::GetServiceRequest>,
    ) -> Result<Response<v1::GetServiceReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;

        let snapshot = find_service(&view.state, admitted.scope(), &request.name)?;
        let service = snapshot.details(request.awaited_version);
        Ok(Response::new(v1::GetServiceReply { service: Some(service), as_of_index: view.applied.index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListServicesRequest>,
    ) -> Result<Response<v1::ListServicesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;

        let selector = list::parse_selector(&request.selector)?;
        let matching = list::jobs_from(state, admitted.scope(), &request.page_token)?
            .filter(|job| state.job(*job).name.contains(&request.name_contains))
            .filter(|job| list::is_selected(state, selector.as_ref(), *job))
            .filter_map(|job| ServiceSnapshot::of(state, job))
            .filter(|service| !request.unhealthy_only || service.is_unhealthy());

        let (services, next_page_token) = pagination::paginate(
            matching,
            pagination::size(request.page_size),
            |service| service.summary(None),
            |service| list::page_token(state, service.job),
        );

        Ok(Response::new(v1::ListServicesReply {
            services,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn scale(
        &self,
        request: Request<v1::ScaleServiceRequest>,
    ) -> Result<Response<v1::ScaleServiceReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let replicas = request.replicas.ok_or_else(|| invalid("replicas", "missing"))?;

        // A service's schedule can set a minimum number of replicas for certain times. Check that here: the
        // state machine must be deterministic, and servers may have different time zone data.
        let view = admitted.read(false).await?;
        let state = &view.state;
        let name = &request.name;
        let now = admitted.server.log.clocks().cluster_time(state);
        let job = state.tenant_named(&request.tenant).and_then(|tenant| state.job_named(tenant, name));
        let minimum = job.and_then(|job| scheduled_minimum(state, &mut ScheduleCache::default(), job, now));
        if let Some(minimum) = minimum
            && replicas < minimum
        {
            let message = format!(
                "cannot scale `{name}`: its schedule currently sets a minimum of {minimum}; change \
                 `replicas.schedule` in its spec"
            );
            return Err(error_status(ErrorCode::Invalid, message));
        }

        let action = ServiceAction::Scale { replicas };
        let command = Command::ControlService { tenant: request.tenant, service: request.name, action };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::ScaleServiceReply { index }))
    }

    async fn restart(
        &self,
        request: Request<v1::RestartServiceRequest>,
    ) -> Result<Response<v1::RestartServiceReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let action = ServiceAction::Restart { index: request.instance };
        let command = Command::ControlService { tenant: request.tenant, service: request.name, action };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::RestartServiceReply { index }))
    }

    async fn promote(
        &self,
        request: Request<v1::PromoteServiceRequest>,
    ) -> Result<Response<v1::PromoteServiceReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let action = ServiceAction::Promote { version: request.version };
        let command = Command::ControlService { tenant: request.tenant, service: request.name, action };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::PromoteServiceReply { index }))
    }

    async fn rollback(
        &self,
        request: Request<v1::RollbackServiceRequest>,
    ) -> Result<Response<v1::RollbackServiceReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let action = ServiceAction::Rollback { version: request.version };
        let command = Command::ControlService { tenant: request.tenant, service: request.name, action };
        let (index, reply) = admitted.write(key, command).await?;

        let Reply::Submitted { version, .. } = reply else { return Err(unexpected(&reply)) };
        Ok(Response::new(v1::RollbackServiceReply { version, index }))
    }
}

/// Finds a service by name in the topmost tenant of `scope`.
pub(super) fn find_service<'a>(
    state: &'a State,
    scope: &Scope,
    name: &str,
) -> Result<ServiceSnapshot<'a>, Status> {
    let tenant = scope.top().ok_or_else(|| invalid("tenant", "must be set with a service name"))?;
    let job = state.job_named(find_tenant(state, tenant)?, name);
    if let Some(service) = job.and_then(|job| ServiceSnapshot::of(state, job)) {
        return Ok(service);
    }

    let hint = if job.is_some() { "; this is the name of a job" } else { "" };
    Err(error_status(ErrorCode::UnknownJob, format!("service `{name}` not found in tenant `{tenant}`{hint}")))
}
