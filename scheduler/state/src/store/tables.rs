//! The tables that only `store` writes, with the indexes and charges that follow from their records.

use berth_types::id::{RequestId, TenantHandle};
use berth_types::model::{RequestRecord, Timer, WorkItem};
use berth_types::time::Timestamp;

use super::derived::Counter;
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
    126: work_items: ColdTable<(TenantHandle, WorkItem), ()> {
        /// The number of work items that create records, for each tenant that has any.
        index pub(crate) queued_requests: Counter<TenantHandle> =
            |(tenant, item), ()| item.creates_records().then_some((*tenant, 1));
    },
}
