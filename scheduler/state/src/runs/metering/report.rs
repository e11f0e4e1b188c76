//! Reads usage: the recorded sums, plus the attempts that are still live.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_types::id::{AttemptHandle, ResourceHandle, TenantHandle};
use berth_types::model::TenantDay;
use berth_types::time::Timestamp;

use super::{Span, days_of, guarantees, weeks_of};
use crate::State;

/// The usage of a range of days, which is summed only for the tenants that a caller asks for.
#[derive(Debug)]
pub struct UsageReport {
    pub(super) state: State,
    pub(super) days: Range<u64>,
    now: Timestamp,
    live: BTreeMap<TenantHandle, Vec<AttemptHandle>>,
}

/// The usage of a tenant's own jobs on one UTC day.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DailyUsage {
    /// Resource-milliseconds. Zero amounts are omitted.
    pub allocated: BTreeMap<ResourceHandle, u128>,
    pub guarantees: TenantDay,
}

impl UsageReport {
    /// Covers `days`, counted from the Unix epoch, until the cluster time `now`. Days before
    /// [`super::first_retained_day`] are incomplete.
    pub fn new(state: &State, days: Range<u64>, now: Timestamp) -> UsageReport {
        let mut live: BTreeMap<TenantHandle, Vec<AttemptHandle>> = BTreeMap::new();
        for attempt in state.index.live_attempts() {
            live.entry(state.tenant_of_step(state.step_of_attempt(attempt))).or_default().push(attempt);
        }

        let mut state = state.clone();
        guarantees::count_owed_until(&mut state, now);
        UsageReport { state, days, now, live }
    }

    pub(super) fn live_attempts(&self) -> usize {
        self.live.values().map(Vec::len).sum()
    }

    /// Returns the days on which a tenant has any usage. The tenant may have been deleted.
    pub fn of(&self, tenant: TenantHandle) -> BTreeMap<u64, DailyUsage> {
        let mut usage: BTreeMap<u64, DailyUsage> = BTreeMap::new();
        let mut add = |day: u64, resource: ResourceHandle, amount: u128| {
            if amount > 0 && self.days.contains(&day) {
                let sum = usage.entry(day).or_default().allocated.entry(resource).or_default();
                *sum = sum.saturating_add(amount);
            }
        };

        for week in weeks_of(&self.days) {
            let keys = (week, (tenant, ResourceHandle(0)))..=(week, (tenant, ResourceHandle(u32::MAX)));
            for (&(_, (_, resource)), sums) in self.state.tables.usage_weeks().range(keys) {
                for (day, sum) in days_of(week).zip(sums.iter()) {
                    add(day, resource, *sum);
                }
            }
        }

        for handle in self.live.get(&tenant).into_iter().flatten() {
            let attempt = self.state.attempt(*handle);
            let span = Span::of(attempt, self.now).within(self.days.clone());
            for (resource, amount) in self.state.class(attempt.class).resources.iter() {
                for day in span.days() {
                    add(day, resource, u128::from(amount) * span.millis_on(day));
                }
            }
        }

        for day in self.days.clone() {
            if let Some(record) = self.state.tables.tenant_days().get(&(day, tenant)) {
                usage.entry(day).or_default().guarantees = record.clone();
            }
        }
        usage
    }
}
