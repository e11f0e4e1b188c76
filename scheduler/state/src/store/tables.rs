//! The tables that only `store` writes, with the indexes and charges that follow from their records.

use berth_types::id::{RequestId, TenantHandle};
use berth_types::model::{RequestRecord, Timer, WorkItem};
use berth_types::time::Timestamp;

use super::schema::tables;
use super::table::ColdTable;

tables! {
    owner: store;

    15: timers: ColdTable<(Timestamp, Timer), ()>,
    /// Cached replies by idempotency key.
    16: requests: ColdTable<RequestId, RequestRecord> {
        charge replies = |&key, request| Some((request.payer, (request.at, key), 1));
    },
    /// Each tenant's work queue.
    53: work_items: ColdTable<(TenantHandle, WorkItem), ()> {
        charge queued_requests =
            |(tenant, item), ()| item.creates_records().then(|| (*tenant, weight_of(item)));
    },
}

/// Returns the size of an item, as a multiple of that of a plain request.
fn weight_of(item: &WorkItem) -> u64 {
    const PARTNERS_PER_REQUEST: u64 = 8;

    let WorkItem::Request(request) = item else { return 1 };
    1 + request.partners.len() as u64 / PARTNERS_PER_REQUEST
}
