//! The work queue of each tenant (`docs/design/state-machine.md`). `apply/work.rs` passes its items to their subsystems.

use berth_types::id::TenantHandle;
use berth_types::model::{PostponedWork, Timer, WorkItem};
use berth_types::time::{Millis, Timestamp};

use super::change::Change;
use super::{CHILD_FACTOR, tables};
use crate::{State, hooks};

/// The interval at which postponed work is retried.
const POSTPONEMENT: Millis = Millis::from_secs(5);

impl Change<'_> {
    /// Adds an item to its tenant's queue, unless the queue already contains it.
    pub(crate) fn enqueue_work(&mut self, item: WorkItem) {
        self.spend_saturating(1);
        let Some(tenant) = hooks::queue_for(self, &item) else { return };
        self.queues.insert(tenant);
        tables::work_items::insert(self.state, (tenant, item), ());
    }

    /// Enqueues work again in a few seconds.
    pub(crate) fn postpone(&mut self, work: PostponedWork) {
        // Round up, so that postponing the same work repeatedly arms one timer.
        self.arm(Timestamp((self.now.0 / POSTPONEMENT.0 + 1) * POSTPONEMENT.0), Timer::Postponed(work));
    }
}

/// Returns true if a tenant's queue accepts no more items that create records.
pub(crate) fn is_queue_full(cx: &Change<'_>, tenant: TenantHandle) -> bool {
    let index = &cx.state.index;
    let tree_limit = cx.state.limits.queued_requests as u64;
    let child_limit = tree_limit - tree_limit / (CHILD_FACTOR + 1);

    index.quotas.path(tenant).any(|(ancestor, account)| {
        let limit = if account.parent.is_some() { child_limit } else { tree_limit };
        index.ledger.queued_requests.held(ancestor) >= limit
    })
}

pub(crate) fn dequeue_work(cx: &mut Change<'_>, tenant: TenantHandle, item: &WorkItem) {
    tables::work_items::remove(cx.state, &(tenant, item.clone()));
}

pub fn next_work_item(state: &State, tenant: TenantHandle) -> Option<WorkItem> {
    let (owner, item) = first_work_item_from(state, tenant)?;
    (*owner == tenant).then(|| item.clone())
}

impl State {
    /// Returns the tenants whose work queue is not empty.
    pub fn tenants_with_work(&self) -> impl Iterator<Item = TenantHandle> {
        let first_from = |tenant| first_work_item_from(self, TenantHandle(tenant)).map(|(owner, _)| *owner);
        std::iter::successors(first_from(0), move |tenant| first_from(tenant.0 + 1))
    }
}

fn first_work_item_from(state: &State, tenant: TenantHandle) -> Option<&(TenantHandle, WorkItem)> {
    state.tables.work_items().range((tenant, WorkItem::FIRST)..).next().map(|(key, ())| key)
}
