//! The cache of replies by idempotency key.

use berth_types::id::{RequestId, TenantHandle};
use berth_types::model::{RequestRecord, Timer};
use berth_types::time::Millis;

use super::change::Change;
use super::cluster_time::Shift;
use super::shares::cache::EVICTIONS_PER_INSERT;
use super::shares::cache_capacity;
use super::tables;

/// Retention of cached replies to requests with an idempotency key.
pub(crate) const REPLY_RETENTION: Millis = Millis::from_secs(24 * 3600);

pub(crate) fn rewind_replies(cx: &mut Change<'_>, shift: Shift) {
    tables::requests::rewrite(cx.state, |request| shift.move_event(&mut request.at));
}

/// Caches the reply to a request until it expires or is evicted.
pub(crate) fn cache_reply(cx: &mut Change<'_>, key: RequestId, record: RequestRecord) {
    cx.arm(record.at + REPLY_RETENTION, Timer::ExpireRequest(key));
    tables::requests::insert(cx.state, key, record);
    for _ in 0..EVICTIONS_PER_INSERT {
        let Some((_, key)) = cx.state.index.ledger.replies.victim(cache_capacity(cx.state)) else {
            break;
        };
        delete_cached_reply(cx, key);
    }
}

pub(crate) fn delete_cached_reply(cx: &mut Change<'_>, key: RequestId) {
    if let Some(record) = tables::requests::remove(cx.state, &key) {
        cx.disarm(record.at + REPLY_RETENTION, Timer::ExpireRequest(key));
    }
}

/// Removes one of a deleted tenant's cached replies. Returns false if it has none.
pub(crate) fn erase_cached_reply(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let Some((_, key)) = cx.state.index.ledger.replies.first_of(tenant) else { return false };

    delete_cached_reply(cx, key);
    true
}
