//! The `Audit` service.

use berth_proto::v1::audit_server::Audit;
use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::{TenantHandle, TenantId};
use berth_types::model::AuditRecord;
use tonic::{Request, Response, Status};

use crate::api::{Api, allowed_tenants, pagination};
use crate::auth::Resource;
use crate::raft_log::audit;

#[tonic::async_trait]
impl Audit for Api {
    async fn list(
        &self,
        request: Request<v1::ListAuditEventsRequest>,
    ) -> Result<Response<v1::ListAuditEventsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let last = pagination::parse_token(&request.page_token)?.unwrap_or(u64::MAX);
        let since_ms = time::timestamp_ms(request.since);

        let view = admitted.read(request.stale_ok).await?;
        let tables = view.state.tables();
        let top = allowed_tenants(admitted.caller_scope(), &view.state)?.0;
        let is_visible = |tenant: &str, id: Option<TenantId>| {
            (request.tenant.is_empty() || request.tenant == tenant) && is_within(&view.state, id, top)
        };
        let size = pagination::size(request.page_size);

        // Take one page of the newest events from each audit log, which is enough to build the
        // combined page.
        let logs = [
            tables.admin_audit_log(),
            tables.job_audit_log(),
            tables.run_audit_log(),
            tables.rejection_audit_log(),
        ];
        let mut audit_events: Vec<v1::AuditEventView> = Vec::new();
        for log in logs {
            let newest = log.range(..=last).rev().filter(|(_, record)| record.at.0 >= since_ms);
            audit_events.extend(
                newest.filter_map(|(index, record)| view_of(*index, record, is_visible)).take(size + 1),
            );
        }
        audit_events.sort_unstable_by_key(|event| std::cmp::Reverse(event.index));

        let (audit_events, next_page_token) =
            pagination::paginate(audit_events.into_iter(), size, Clone::clone, |event| {
                event.index.to_string()
            });
        Ok(Response::new(v1::ListAuditEventsReply {
            audit_events,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }
}

/// Returns true if a tenant is `top` or one of its descendants, even a deleted one. `None` means the whole cluster. The
/// tenant's name would not do, because a later tenant can have it.
fn is_within(state: &State, id: Option<TenantId>, top: Option<TenantHandle>) -> bool {
    match id.and_then(|id| state.tenant_with_id(id)) {
        Some(tenant) => state.index().quotas.is_within(tenant, top),
        None => top.is_none(),
    }
}

/// Returns a record as a whole if its tenant is visible, or else what it means to the visible tenants.
fn view_of(
    index: u64,
    record: &AuditRecord,
    is_visible: impl Fn(&str, Option<TenantId>) -> bool,
) -> Option<v1::AuditEventView> {
    let event = &record.audit_event;
    let view = |tenant: &str, action: &str, object: &str, diff: Vec<String>| v1::AuditEventView {
        index,
        time: Some(time::timestamp(record.at.0)),
        by: record.by.clone(),
        from: record.from.clone(),
        tenant: tenant.to_owned(),
        action: action.to_owned(),
        object: object.to_owned(),
        diff,
    };
    if is_visible(&event.tenant, record.tenant_id) {
        return Some(view(&event.tenant, &event.action, &event.object, event.diff.clone()));
    }

    let parts = Vec::from_iter(event.parts.iter().filter(|part| is_visible(&part.tenant, part.tenant_id)));
    match parts[..] {
        [] => None,
        [only] => Some(view(&only.tenant, &only.action, &only.object, only.diff.clone())),
        [first, ..] => {
            let lines = parts.iter().flat_map(|part| {
                let lines = part.diff.iter().map(|line| audit::with_owner(&part.object, line));
                std::iter::once(format!("{} {}", part.action, part.object)).chain(lines)
            });
            let mut diff = lines.collect();
            audit::shorten(&mut diff);
            Some(view(&first.tenant, &event.action, &format!("{} tenants", parts.len()), diff))
        }
    }
}
