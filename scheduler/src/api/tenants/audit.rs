//! The `Audit` service.

use berth_proto::v1::audit_server::Audit;
use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::TenantHandle;
use berth_types::model::AuditRecord;
use tonic::{Request, Response, Status};

use crate::api::{Api, allowed_tenants, pagination};
use crate::auth::Resource;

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
        let is_visible = |record: &AuditRecord| {
            record.at.0 >= since_ms
                && (request.tenant.is_empty() || request.tenant == record.audit_event.tenant)
                && is_within(&view.state, record, top)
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
        let mut audit_events: Vec<(u64, &AuditRecord)> = Vec::new();
        for log in logs {
            let newest = log.range(..=last).rev().filter(|(_, record)| is_visible(record));
            audit_events.extend(newest.map(|(index, record)| (*index, record)).take(size + 1));
        }
        audit_events.sort_unstable_by_key(|(index, _)| std::cmp::Reverse(*index));

        let (audit_events, next_page_token) = pagination::paginate(
            audit_events.into_iter(),
            size,
            |(index, record)| view_of(*index, record),
            |(index, _)| index.to_string(),
        );
        Ok(Response::new(v1::ListAuditEventsReply {
            audit_events,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }
}

/// Returns true if a record concerns `top` or one of its descendants, even a deleted one. `None` means the whole
/// cluster. The record's tenant name would not do, because a later tenant can have it.
fn is_within(state: &State, record: &AuditRecord, top: Option<TenantHandle>) -> bool {
    match record.tenant_id.and_then(|id| state.tenant_with_id(id)) {
        Some(tenant) => state.index().quotas.is_within(tenant, top),
        None => top.is_none(),
    }
}

fn view_of(index: u64, record: &AuditRecord) -> v1::AuditEventView {
    let AuditRecord { at, by, from, audit_event, .. } = record.clone();
    v1::AuditEventView {
        index,
        time: Some(time::timestamp(at.0)),
        by,
        from,
        tenant: audit_event.tenant,
        action: audit_event.action,
        object: audit_event.object,
        diff: audit_event.diff,
    }
}
