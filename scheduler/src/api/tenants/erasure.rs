//! Deletes and erases tenants, reports the progress, and releases their names (`docs/design/placement.md#erasure`).
//!
//! `delete` accepts only an empty tenant, whereas `erase` also destroys its contents. An erasure continues in
//! the background: the state machine removes the tenant's records and then gives the erasure a number, after
//! which every server and node deletes the tenant's files and confirms that number. The name stays reserved
//! until an operator releases it, because policies outside the state may still grant access to it.
//!
//! A token's list of tenants omits deleted ones. Access is therefore decided by whether the deleted tenant
//! lies below `top`, the caller's tenant, which is `None` for a cluster-wide caller.

use std::collections::BTreeSet;

use berth_proto::convert::status::from_rejection;
use berth_proto::convert::tenant::contents_to_proto;
use berth_proto::time;
use berth_proto::v1::{self, ErasureState, ErrorCode};
use berth_state::State;
use berth_types::command::{Command, DeleteScope};
use berth_types::id::{TenantHandle, TenantId};
use berth_types::job_spec::JobSpec;
use berth_types::model::{DataHost, TenantContents, Volume};
use tonic::Status;

use crate::api::authorize::Authorized;
use crate::api::{allowed_tenants, error_status, failed, invalid, pagination, parse_idempotency_key};

/// Maximum number of job templates that a warning names.
const NAMED_TEMPLATES_MAX: usize = 10;
/// Maximum number of remote jobs that a warning names.
const NAMED_REMOTE_JOBS_MAX: usize = 10;

pub(super) async fn delete(
    admitted: &Authorized<'_>,
    request: v1::DeleteTenantRequest,
) -> Result<v1::DeleteTenantReply, Status> {
    let admin = admitted.delegated_admin()?;
    let key = parse_idempotency_key(&request.idempotency_key)?;

    let command = Command::DeleteTenant { name: request.name, scope: DeleteScope::IfEmpty, id: None, admin };
    let (index, _) = admitted.write(key, command).await?;
    Ok(v1::DeleteTenantReply { index })
}

pub(super) async fn erase(
    admitted: &Authorized<'_>,
    request: v1::EraseTenantRequest,
) -> Result<v1::EraseTenantReply, Status> {
    let admin = admitted.delegated_admin()?;
    let key = parse_idempotency_key(&request.idempotency_key)?;
    let scope = if request.subtree { DeleteScope::Subtree } else { DeleteScope::Tenant };
    let id: Option<TenantId> = match request.id.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|_| invalid("id", "must be a tenant ID of 16 hex digits"))?),
    };

    let view = admitted.read(false).await?;
    let top = allowed_tenants(admitted.caller_scope(), &view.state)?.0;
    let tenants = view.state.tenants_to_delete(&request.name, scope, id, admin.as_deref());
    let reply = match tenants {
        Ok(tenants) => preview(&view.state, &tenants, top),
        // This may be a retry of a request that succeeded, after which the name was released. Go on to the
        // write, which finds the original reply by its idempotency key, or else rejects the request.
        Err(_) if key.is_some() && !request.dry_run => v1::EraseTenantReply::default(),
        Err(rejection) => return Err(failed(&from_rejection(&rejection))),
    };
    if request.dry_run {
        return Ok(reply);
    }

    let (index, _) =
        admitted.write(key, Command::DeleteTenant { name: request.name, scope, id, admin }).await?;
    Ok(v1::EraseTenantReply { index, ..reply })
}

pub(super) async fn get(
    admitted: &Authorized<'_>,
    request: v1::GetErasureRequest,
) -> Result<v1::GetErasureReply, Status> {
    let view = admitted.read(request.stale_ok).await?;
    let state = &view.state;
    let top = allowed_tenants(admitted.scope(), state)?.0;

    let visible =
        state.last_deleted(&request.name).filter(|tenant| state.index().quotas.is_within(*tenant, top));
    let Some(tenant) = visible else {
        let message = format!("no erasure of tenant `{}` found", request.name);
        return Err(error_status(ErrorCode::UnknownTenant, message));
    };

    Ok(v1::GetErasureReply {
        erasure: Some(progress(admitted, state, tenant)),
        as_of_index: view.applied.index,
    })
}

pub(super) async fn list(
    admitted: &Authorized<'_>,
    request: v1::ListErasuresRequest,
) -> Result<v1::ListErasuresReply, Status> {
    let first = TenantHandle(pagination::parse_token(&request.page_token)?.unwrap_or(0));
    let view = admitted.read(request.stale_ok).await?;
    let state = &view.state;
    let top = allowed_tenants(admitted.scope(), state)?.0;

    let deleted = state.tables().tenants().range(first..).filter(|(_, tenant)| tenant.is_deleted());
    let (erasures, next_page_token) = pagination::paginate(
        deleted.map(|(handle, _)| *handle).filter(|tenant| state.index().quotas.is_within(*tenant, top)),
        pagination::size(request.page_size),
        |tenant| progress(admitted, state, *tenant),
        |tenant| tenant.0.to_string(),
    );
    Ok(v1::ListErasuresReply { erasures, next_page_token, as_of_index: view.applied.index })
}

pub(super) async fn release_name(
    admitted: &Authorized<'_>,
    request: v1::ReleaseTenantNameRequest,
) -> Result<v1::ReleaseTenantNameReply, Status> {
    let key = parse_idempotency_key(&request.idempotency_key)?;
    let warning = format!(
        "a new tenant named `{}` gets whatever is granted to that name by node policies, host paths, the rules in \
         `server.sso.groups` and external stores; remove the name there before you reuse it",
        request.name
    );

    let (index, _) = admitted.write(key, Command::ReleaseTenantName { name: request.name }).await?;
    Ok(v1::ReleaseTenantNameReply { index, warning })
}

/// Describes what erasing these tenants deletes. The first is the root. `top` is the caller's tenant.
fn preview(state: &State, tenants: &[TenantHandle], top: Option<TenantHandle>) -> v1::EraseTenantReply {
    let mut warnings: Vec<String> = Vec::new();
    warnings.extend(template_warning(state, tenants, top));
    warnings.extend(lost_namesake_warning(state, tenants));
    warnings.extend(remote_job_warning(state, tenants));

    v1::EraseTenantReply {
        index: 0,
        id: tenants.first().map(|root| state.tenant(*root).id.to_string()).unwrap_or_default(),
        tenants: tenants.iter().map(|tenant| state.tenant(*tenant).name.clone()).collect(),
        contents: Some(total_contents(state, tenants)),
        warning: warnings.join("; also, "),
    }
}

/// Warns if a job template of a surviving tenant has parameter values for these tenants, in any retained
/// version. Those values belong to the template, so they are not erased. Only templates within `top` are
/// named.
fn template_warning(state: &State, tenants: &[TenantHandle], top: Option<TenantHandle>) -> Option<String> {
    let names: BTreeSet<&str> = tenants.iter().map(|tenant| state.tenant(*tenant).name.as_str()).collect();
    let has_params = |spec: &JobSpec| {
        spec.for_each_tenant()
            .is_some_and(|children| children.params.keys().any(|name| names.contains(name.as_str())))
    };

    let mut templates = Vec::new();
    for (handle, job) in state.tables().jobs().iter().filter(|(handle, _)| state.is_template(*handle)) {
        let owner = state.tenant(job.tenant);
        let is_erased = owner.is_deleted() || names.contains(owner.name.as_str());
        if is_erased || !state.index().quotas.is_within(job.tenant, top) {
            continue;
        }
        if state.versions_of(handle).any(|(_, version)| has_params(&version.spec)) {
            templates.push(format!("`{}/{}`", owner.name, job.name));
        }
    }
    if templates.is_empty() {
        return None;
    }

    if templates.len() > NAMED_TEMPLATES_MAX {
        let more = templates.len() - NAMED_TEMPLATES_MAX;
        templates.truncate(NAMED_TEMPLATES_MAX);
        templates.push(format!("and {more} more"));
    }
    Some(format!(
        "this does not erase the values under `for_each_tenant.params` in the current or earlier versions of {}; to \
         remove them, delete each template and apply it again without them",
        templates.join(", ")
    ))
}

/// Warns of remote jobs, which keep running because an erasure kills their tasks without a grace period.
fn remote_job_warning(state: &State, tenants: &[TenantHandle]) -> Option<String> {
    let mut keys = tenants.iter().flat_map(|tenant| state.remote_jobs_of(*tenant));
    let named = Vec::from_iter(keys.by_ref().take(NAMED_REMOTE_JOBS_MAX)).join(", ");
    if named.is_empty() {
        return None;
    }

    let more = if keys.next().is_some() { " and others" } else { "" };
    Some(format!(
        "this does not stop the remote jobs {named}{more}; cancel their runs first, or stop them in their services"
    ))
}

/// Warns if a node has volumes of an unknown tenant with the same name as one of these.
///
/// That happens if a tenant was created after a backup, lost in the restore, and created again with a new ID.
/// Files are erased by tenant ID, so the first tenant's volumes would remain.
fn lost_namesake_warning(state: &State, tenants: &[TenantHandle]) -> Option<String> {
    let names: BTreeSet<&str> = tenants.iter().map(|tenant| state.tenant(*tenant).name.as_str()).collect();
    let dirs = state.tables().unknown_volumes().iter().flat_map(|(_, dirs)| dirs.iter());
    let mut volumes = dirs.filter_map(|dir| Volume::parse_dir_name(dir));
    let lost =
        volumes.find(|dir| names.contains(dir.tenant) && state.tenant_with_id(dir.tenant_id).is_none())?;

    Some(format!(
        "a restore lost an earlier tenant named `{}`, whose volumes this does not erase; have an operator delete the \
         directories with `{}` in their names from the nodes",
        lost.tenant, lost.tenant_id
    ))
}

fn progress(admitted: &Authorized<'_>, state: &State, handle: TenantHandle) -> v1::ErasureView {
    let tenant = state.tenant(handle);
    let pending_nodes: Vec<String> = state.nodes_yet_to_erase(handle).map(|node| node.name.clone()).collect();
    let mut pending_servers = admitted.server.log.members();
    pending_servers.retain(|member| !state.has_erased(DataHost::Server(*member), handle));

    let is_deleting_records = tenant.erasure_number().is_none();
    let remaining = if is_deleting_records {
        total_contents(state, &state.deleted_subtree(handle))
    } else {
        v1::TenantContents::default()
    };

    let phase = if is_deleting_records {
        ErasureState::DeletingRecords
    } else if pending_nodes.is_empty() && pending_servers.is_empty() {
        ErasureState::Complete
    } else {
        ErasureState::DeletingFiles
    };

    v1::ErasureView {
        name: tenant.name.clone(),
        id: tenant.id.to_string(),
        parent: tenant.parent.map(|parent| state.tenant(parent).name.clone()).unwrap_or_default(),
        requested_at: tenant.deletion.map(|deletion| time::timestamp(deletion.at.0)),
        state: phase.into(),
        remaining: Some(remaining),
        pending_nodes,
        pending_servers,
        name_reserved: tenant.holds_name(),
    }
}

fn total_contents(state: &State, tenants: &[TenantHandle]) -> v1::TenantContents {
    let mut total = TenantContents::default();
    for tenant in tenants {
        total.add(&state.tenant_contents(*tenant));
    }
    contents_to_proto(&total)
}
