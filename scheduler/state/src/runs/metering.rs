//! Usage metering: records each tenant's resource usage, and the time during which its guarantee was unmet.
//!
//! The state is constant between commands, so no timer is needed: the first command in each second accounts
//! for all whole seconds since the previous command.

mod contention;

use std::collections::BTreeSet;
use std::ops::{Range, RangeBounds, RangeInclusive};

use berth_types::id::TenantHandle;
use berth_types::model::{TenantDay, USAGE_RETENTION_DAYS};
use berth_types::time::{Millis, Timestamp};

use super::tables;
use crate::store::Balance;
use crate::{State, cluster};

pub(super) use contention::count_contended_usage;

const DAY_S: u64 = 86_400;

/// The usage records of recent days, which are summed only for the tenants that a caller asks for.
#[derive(Debug)]
pub struct RecentUsage {
    state: State,
    days: RangeInclusive<u64>,
}

impl RecentUsage {
    /// Covers the last `days` days, including today until `now`.
    pub fn new(state: &State, days: u64, now: Timestamp) -> RecentUsage {
        let first = (day_of(now) + 1).saturating_sub(days);
        let last = day_of(now.max(state.time()));

        let mut state = state.clone();
        meter_until(&mut state, now);
        RecentUsage { state, days: first..=last }
    }

    /// Returns the start of the first day.
    pub fn since(&self) -> Timestamp {
        Timestamp(self.days.start() * DAY_S * 1000)
    }

    pub fn total(&self, tenant: TenantHandle) -> TenantDay {
        let mut sum = TenantDay::default();
        for number in self.days.clone() {
            let Some(day) = self.state.tables.tenant_days().get(&(number, tenant)) else { continue };
            for (sum, day) in [(&mut sum.used, &day.used), (&mut sum.borrowed, &day.borrowed)] {
                day.iter().for_each(|(resource, amount)| *sum.entry(*resource).or_default() += amount);
            }
            sum.owed_s += day.owed_s;
            sum.longest_owed_s = sum.longest_owed_s.max(day.longest_owed_s);
            sum.preempted += day.preempted;
        }
        sum
    }
}

/// Records usage for the whole seconds between the state's current time and `now`.
pub(crate) fn meter_until(state: &mut State, now: Timestamp) {
    let from = state.time().0 / 1000;
    let until = now.0 / 1000;
    if until <= from {
        return;
    }

    contention::count_idle_reservations(state, Millis::from_secs(until - from));

    let oldest = (until / DAY_S + 1).saturating_sub(USAGE_RETENTION_DAYS);
    let owed = owed(state);
    let quotas = state.index.quotas.clone();
    for day in (from / DAY_S).max(oldest)..=(until - 1) / DAY_S {
        let seconds = from.max(day * DAY_S)..until.min((day + 1) * DAY_S);
        for (tenant, account) in quotas.accounts() {
            let is_owed = owed.contains(&tenant);
            if is_owed || account.tree.running > 0 {
                retain_new_resources(state, (day, tenant), &account.tree);
                update_day(state, (day, tenant), |record| count(record, &account.tree, is_owed, &seconds));
            }
        }
    }
    let retained = (day_of(state.retention_time(now)) + 1).saturating_sub(USAGE_RETENTION_DAYS);
    delete_days(state, ..(retained, TenantHandle(0)));
}

/// Deletes the usage records in a range of `(day, tenant)`.
pub(crate) fn delete_days(state: &mut State, range: impl RangeBounds<(u64, TenantHandle)>) {
    let old: Vec<_> = state.tables.tenant_days().range(range).map(|(key, _)| *key).collect();
    for key in old {
        let used = tables::tenant_days::remove(state, &key).map(|day| day.used).unwrap_or_default();
        used.into_keys().for_each(|resource| cluster::release_resource(state, resource));
    }
}

pub(super) fn count_preemption(state: &mut State, victim: TenantHandle) {
    let today = day_of(state.time());
    let quotas = state.index.quotas.clone();
    for (tenant, _) in quotas.path(victim) {
        update_day(state, (today, tenant), |record| record.preempted += 1);
    }
}

/// Returns the number of days since the Unix epoch.
pub(crate) fn day_of(time: Timestamp) -> u64 {
    time.0 / 1000 / DAY_S
}

/// Keeps the names of the resources that are about to be added to a day's record.
fn retain_new_resources(state: &mut State, key: (u64, TenantHandle), balance: &Balance) {
    for (resource, _) in balance.used.iter() {
        if !state.tables.tenant_days().get(&key).is_some_and(|day| day.used.contains_key(&resource)) {
            cluster::retain_resource(state, resource);
        }
    }
}

fn update_day(state: &mut State, key: (u64, TenantHandle), f: impl FnOnce(&mut TenantDay)) {
    if state.tables.tenant_days().get(&key).is_none() {
        tables::tenant_days::insert(state, key, TenantDay::default());
    }
    tables::tenant_days::update(state, &key, f);
}

fn count(record: &mut TenantDay, balance: &Balance, is_owed: bool, seconds: &Range<u64>) {
    let duration = seconds.end - seconds.start;
    for (resource, used) in balance.used.iter() {
        *record.used.entry(resource).or_default() += u128::from(used) * u128::from(duration);
        *record.borrowed.entry(resource).or_default() +=
            u128::from(balance.borrowed(resource)) * u128::from(duration);
    }
    if is_owed {
        let start = if record.last_owed.1 == seconds.start { record.last_owed.0 } else { seconds.start };
        record.last_owed = (start, seconds.end);
        record.owed_s += duration;
        record.longest_owed_s = record.longest_owed_s.max(seconds.end - start);
    }
}

/// Returns the tenants whose guarantee is unmet: they have a task that is still queued even though it fits
/// within their guarantee.
fn owed(state: &State) -> BTreeSet<TenantHandle> {
    let quotas = &state.index.quotas;
    let waiting = state.waiting_tenants(TenantHandle(0));
    let mut owed = BTreeSet::new();
    for tenant in waiting.filter(|tenant| quotas.is_guaranteed(*tenant)) {
        for step in state.queue_head(tenant) {
            let requested = state.request_of(step).times(state.placed_together(step));
            owed.extend(
                quotas
                    .path(tenant)
                    .filter(|(_, account)| account.tree.covers(&requested))
                    .map(|(owner, _)| owner),
            );
        }
    }
    owed
}
