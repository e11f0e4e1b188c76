//! The `Audit` service.

use berth_proto::v1::audit_server::Audit;
use berth_proto::{time, v1};
use berth_types::model::AuditRecord;
use tonic::{Request, Response, Status};

use crate::api::{Api, pagination};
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
        let is_visible = |record: &AuditRecord| {
            record.at.0 >= since_ms && admitted.scope().includes(&record.audit_event.tenant)
        };
        let size = pagination::size(request.page_size);
        // Take one page of the newest events from each audit log, which is enough to build the
        // combined page.
        let mut audit_events: Vec<(u64, &AuditRecord)> = [
            tables.admin_audit_log(),
            tables.job_audit_log(),
            tables.run_audit_log(),
            tables.rejection_audit_log(),
        ]
        .into_iter()
        .flat_map(|table| {
            let newest = table.range(..=last).rev().filter(|(_, record)| is_visible(record));
            newest.map(|(index, record)| (*index, record)).take(size + 1)
        })
        .collect();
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
