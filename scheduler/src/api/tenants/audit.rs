//! The `Audit` service.

use berth_proto::v1;
use berth_proto::v1::audit_server::Audit;
use berth_types::model::DeedRecord;
use tonic::{Request, Response, Status};

use crate::api::{Api, invalid, pagination};
use crate::auth::Resource;

#[tonic::async_trait]
impl Audit for Api {
    async fn list(
        &self,
        request: Request<v1::ListDeedsRequest>,
    ) -> Result<Response<v1::ListDeedsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let last = match request.page_token.as_str() {
            "" => u64::MAX,
            token => token.parse().map_err(|_| invalid("page_token", "comes from the page before"))?,
        };
        let view = admitted.read(request.stale_ok).await?;
        let tables = view.state.tables();
        let is_seen = |record: &DeedRecord| {
            record.at.0 >= request.since_ms && admitted.scope().sees(&record.deed.tenant)
        };
        let size = pagination::size(request.page_size);
        // The newest of each table are enough to find the newest of all.
        let mut deeds: Vec<(u64, &DeedRecord)> =
            [&tables.deeds_of_rule, &tables.deeds_of_work, &tables.deeds_of_runs]
                .into_iter()
                .flat_map(|table| {
                    let newest = table.range(..=last).rev().filter(|(_, record)| is_seen(record));
                    newest.map(|(index, record)| (*index, record)).take(size + 1)
                })
                .collect();
        deeds.sort_unstable_by_key(|(index, _)| std::cmp::Reverse(*index));
        let (deeds, next_page_token) = pagination::cut(
            deeds.into_iter(),
            size,
            |(index, record)| view_of(*index, record),
            |(index, _)| index.to_string(),
        );
        Ok(Response::new(v1::ListDeedsReply { deeds, next_page_token, as_of_index: view.applied.index }))
    }
}

fn view_of(index: u64, record: &DeedRecord) -> v1::DeedView {
    let DeedRecord { at, by, from, deed } = record.clone();
    v1::DeedView {
        index,
        at_ms: at.0,
        by,
        from,
        tenant: deed.tenant,
        action: deed.action,
        object: deed.object,
        difference: deed.difference,
    }
}
