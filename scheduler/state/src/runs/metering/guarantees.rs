//! Counts preemptions, and the time during which a tenant's guarantee was unmet.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::id::TenantHandle;
use berth_types::model::TenantDay;
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use super::{DAY, day_of, first_retained_day};
use crate::State;
use crate::cluster::Shortage;
use crate::runs::tables;

const DAY_S: u64 = DAY.0 / 1000;

/// Counts the whole seconds between the state's time and `now`, during which the queues have not changed.
pub(super) fn count_owed_until(state: &mut State, now: Timestamp) {
    let from = state.time().0 / 1000;
    let until = now.0 / 1000;
    if until <= from {
        return;
    }

    for tenant in owed(state) {
        for day in (from / DAY_S).max(first_retained_day(now))..=(until - 1) / DAY_S {
            let seconds = from.max(day * DAY_S)..until.min((day + 1) * DAY_S);
            update_day(state, (day, tenant), |record| count_owed(record, seconds));
        }
    }
}

pub(in crate::runs) fn count_preemption(state: &mut State, victim: TenantHandle) {
    let today = day_of(state.time());
    update_day(state, (today, victim), |record| record.preempted += 1);
}

fn update_day(state: &mut State, key: (u64, TenantHandle), change: impl FnOnce(&mut TenantDay)) {
    if state.tables.tenant_days().get(&key).is_none() {
        tables::tenant_days::insert(state, key, TenantDay::default());
    }
    tables::tenant_days::update(state, &key, change);
}

fn count_owed(record: &mut TenantDay, seconds: Range<u64>) {
    let start = if record.last_owed.1 == seconds.start { record.last_owed.0 } else { seconds.start };
    record.last_owed = (start, seconds.end);
    record.owed_s += seconds.end - seconds.start;
    record.longest_owed_s = record.longest_owed_s.max(seconds.end - start);
}

/// Returns the tenants whose guarantee is unmet: they have a task that is still queued even though it fits
/// within their guarantee.
fn owed(state: &State) -> BTreeSet<TenantHandle> {
    let quotas = &state.index.quotas;
    let waiting = state.waiting_tenants(TenantHandle(0));
    let capacity = LazyCell::new(|| state.capacity());
    let mut owed = BTreeSet::new();
    for tenant in waiting.filter(|tenant| quotas.is_guaranteed(*tenant)) {
        for step in state.queue_head(tenant) {
            let tasks = state.placed_together(step);
            let short = Shortage::first_to_run_out(&state.request_of(step).times(tasks), |resource| {
                Resources::get(&capacity, resource).saturating_sub(quotas.used().get(resource))
            });

            let owners = quotas.path(tenant).filter(|(_, account)| {
                short.is_within_guarantee(state, &account.tree, state.claim_of(step), tasks)
            });
            owed.extend(owners.map(|(owner, _)| owner));
        }
    }
    owed
}
