//! The `Tenants` service. Its submodules serve the queues, tokens, secrets, variables, calendars, semaphores and audit
//! events of tenants.

mod audit;
mod calendars;
mod erasure;
mod queue;
mod secrets;
mod semaphores;
mod sso;
mod tokens;
mod usage;
mod variables;

use berth_proto::convert::tenant;
use berth_proto::v1::tenants_server::Tenants;
use berth_proto::{time, v1};
use berth_types::command::Command;
use berth_types::model::FileLocation;
use tonic::{Request, Response, Status};

use super::{Api, channel_checks, failed, find_tenant, malformed, pagination, parse_idempotency_key, render};
use crate::auth::Resource;
use crate::raft_log::admission;

#[tonic::async_trait]
impl Tenants for Api {
    async fn apply(
        &self,
        request: Request<v1::ApplyTenantsRequest>,
    ) -> Result<Response<v1::ApplyTenantsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let admin = admitted.delegated_admin()?;
        let tenants = tenant::all_from_proto(request.tenants, request.update_mask).map_err(malformed)?;
        let names: Vec<String> = tenants.iter().map(|(tenant, _)| tenant.spec.name.clone()).collect();

        // The state machine refuses the tenants outside the caller's scope, whose channels an error must not describe.
        let is_visible = |name: &str| admitted.caller_scope().includes(name);
        for (tenant, mask) in tenants.iter().filter(|(tenant, _)| !tenant.spec.notify.is_empty()) {
            let view = admitted.read(false).await?;
            let exists = view.state.tenant_named(&tenant.spec.name).is_some();
            if mask.covers("notify")
                && is_visible(if exists { &tenant.spec.name } else { &tenant.parent })
                && let Some(error) =
                    channel_checks::check_tenant(&mut admitted.preflight(&view.state), tenant)
            {
                return Err(failed(&error));
            }
        }

        let (index, _) = admitted
            .write(
                parse_idempotency_key(&request.idempotency_key)?,
                Command::ApplyTenants { tenants, force: request.force, admin },
            )
            .await?;

        let view = admitted.server.log.latest();
        let mut warnings = admission::stuck_runs::tenant_warnings(&view.state, &names);
        warnings.extend(channel_checks::tenant_warnings(&view.state, &names));
        Ok(Response::new(v1::ApplyTenantsReply { index, warnings }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteTenantRequest>,
    ) -> Result<Response<v1::DeleteTenantReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        erasure::delete(&admitted, request).await.map(Response::new)
    }

    async fn erase(
        &self,
        request: Request<v1::EraseTenantRequest>,
    ) -> Result<Response<v1::EraseTenantReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        erasure::erase(&admitted, request).await.map(Response::new)
    }

    async fn get_erasure(
        &self,
        request: Request<v1::GetErasureRequest>,
    ) -> Result<Response<v1::GetErasureReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        erasure::get(&admitted, request).await.map(Response::new)
    }

    async fn list_erasures(
        &self,
        request: Request<v1::ListErasuresRequest>,
    ) -> Result<Response<v1::ListErasuresReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        erasure::list(&admitted, request).await.map(Response::new)
    }

    async fn release_name(
        &self,
        request: Request<v1::ReleaseTenantNameRequest>,
    ) -> Result<Response<v1::ReleaseTenantNameReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        erasure::release_name(&admitted, request).await.map(Response::new)
    }

    async fn usage(
        &self,
        request: Request<v1::TenantUsageRequest>,
    ) -> Result<Response<v1::TenantUsageReply>, Status> {
        // A scope names only live tenants, so the report checks the requested one by its ancestry.
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let view = admitted.read(request.stale_ok).await?;

        let caller = admitted.caller_scope().top().map(|name| find_tenant(&view.state, name)).transpose()?;
        let now = admitted.server.log.clocks().cluster_time(&view.state);
        Ok(Response::new(usage::report(&view.state, caller, &request, now)?))
    }

    async fn get(
        &self,
        request: Request<v1::GetTenantRequest>,
    ) -> Result<Response<v1::GetTenantReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.name)?;
        let view = admitted.read(request.stale_ok).await?;
        let tenant = Some(render::tenant_with_shares(&view.state, find_tenant(&view.state, &request.name)?));
        Ok(Response::new(v1::GetTenantReply { tenant, as_of_index: view.applied.index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListTenantsRequest>,
    ) -> Result<Response<v1::ListTenantsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let view = admitted.read(request.stale_ok).await?;
        let first = pagination::parse_name(&request.page_token)?;
        let named = view.state.index().tenants().range(first..);
        let (tenants, next_page_token) = pagination::paginate(
            named.filter(|(name, _)| admitted.scope().includes(name)),
            pagination::size(request.page_size),
            |(_, handle)| render::tenant(&view.state, **handle),
            |(name, _)| pagination::name_token(name),
        );
        Ok(Response::new(v1::ListTenantsReply { tenants, next_page_token, as_of_index: view.applied.index }))
    }

    async fn list_queue(
        &self,
        request: Request<v1::ListQueueRequest>,
    ) -> Result<Response<v1::ListQueueReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let (steps, next_page_token) = queue::list(&view.state, admitted.scope(), &request)?;
        Ok(Response::new(v1::ListQueueReply { steps, next_page_token, as_of_index: view.applied.index }))
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListVolumesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;
        let volumes = state
            .tables()
            .volumes()
            .iter()
            .map(|((tenant, name), volume)| (state.tenant(*tenant).name.as_str(), name.as_str(), volume));

        let (volumes, next_page_token) = pagination::by_tenant_and_name(
            volumes.filter(|(tenant, ..)| admitted.scope().includes(tenant)),
            pagination::size(request.page_size),
            &request.page_token,
            |tenant, name, volume| {
                let node = match &volume.files {
                    FileLocation::Node(node) => state.tables().nodes().get(*node),
                    FileLocation::Shared(_) => None,
                };
                v1::VolumeView {
                    tenant: tenant.to_owned(),
                    name: name.to_owned(),
                    node: node.map(|node| node.name.clone()).unwrap_or_default(),
                    created_at: Some(time::timestamp(volume.created.0)),
                    owner: volume.owner.map(|job| state.job(job).name.clone()).unwrap_or_default(),
                }
            },
        )?;
        Ok(Response::new(v1::ListVolumesReply { volumes, next_page_token, as_of_index: view.applied.index }))
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> Result<Response<v1::DeleteVolumeReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let command = Command::DeleteVolume { tenant: request.tenant, volume: request.name };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::DeleteVolumeReply { index }))
    }
}
