//! Each tenant's share of the leader's time for evaluating schedules. A schedule with many exceptions takes
//! up to 200,000 evaluations per search. A tenant that exceeds its share has its schedules fire late.

use std::collections::BTreeMap;

use berth_calendar::ScheduleCache;
use berth_state::State;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{Calendar, Recurrence, ScheduleOwner};
use berth_types::time::{Millis, Timestamp};

use crate::shared_rate::{RateLimit, WorkShares};

/// The limit on evaluations, each of which takes about a microsecond.
const LIMIT: RateLimit = RateLimit { per_second: 50_000, burst: 500_000 };
/// A tenant's remaining schedules wait for the next command after this many evaluations. It is enough to finish the
/// interval of any run that [`berth_planner::due::intervals`] begins.
const PER_COMMAND_MAX: u64 = 300_000;

#[derive(Debug)]
pub(super) struct SharedCalendar {
    cache: ScheduleCache,
    shares: WorkShares,
}

impl Default for SharedCalendar {
    fn default() -> SharedCalendar {
        SharedCalendar { cache: ScheduleCache::default(), shares: WorkShares::new(LIMIT) }
    }
}

/// The calendar for computing one command.
struct Round<'a> {
    shared: &'a mut SharedCalendar,
    state: &'a State,
    now: Millis,
    /// The evaluations of each tenant. They are charged at the end, so that a run's interval can be finished.
    spent: BTreeMap<TenantHandle, u64>,
    /// The sums of `spent` for each top-level tenant.
    spent_by_tree: BTreeMap<TenantHandle, u64>,
}

impl SharedCalendar {
    /// Calls `compute` with a calendar that does not support the schedules of tenants that are over their share, so
    /// that those stay due. `now` is monotonic.
    pub(super) fn evaluate<T>(
        &mut self,
        state: &State,
        now: Millis,
        compute: impl FnOnce(&mut dyn Calendar) -> T,
    ) -> T {
        let mut round =
            Round { shared: self, state, now, spent: BTreeMap::new(), spent_by_tree: BTreeMap::new() };
        let result = compute(&mut round);
        for (tenant, spent) in round.spent {
            self.shares.charge(state, tenant, spent, now);
        }
        result
    }
}

impl Round<'_> {
    fn payer(&self, owner: ScheduleOwner<'_>) -> Option<TenantHandle> {
        self.state.tenant_named(owner.tenant)
    }

    fn is_over_share(&self, tenant: TenantHandle) -> bool {
        let top = self.state.index().quotas.top(tenant);
        self.shared.shares.is_over(self.state, tenant, self.now)
            || self.spent.get(&tenant).is_some_and(|spent| *spent >= PER_COMMAND_MAX)
            || self.spent_by_tree.get(&top).is_some_and(|spent| *spent >= 3 * PER_COMMAND_MAX)
    }

    fn metered<T>(&mut self, owner: ScheduleOwner<'_>, query: impl FnOnce(&mut ScheduleCache) -> T) -> T {
        let before = self.evaluations();
        let result = query(&mut self.shared.cache);
        let spent = self.evaluations() - before;
        if spent > 0
            && let Some(tenant) = self.payer(owner)
        {
            *self.spent.entry(tenant).or_default() += spent;
            *self.spent_by_tree.entry(self.state.index().quotas.top(tenant)).or_default() += spent;
        }
        result
    }
}

impl Calendar for Round<'_> {
    fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool {
        !self.payer(owner).is_some_and(|tenant| self.is_over_share(tenant))
            && self.metered(owner, |cache| cache.supports(when, owner))
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        self.metered(owner, |cache| cache.next_after(when, owner, after))
    }

    fn start_of(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>, time: Timestamp) -> Timestamp {
        self.metered(owner, |cache| cache.start_of(when, owner, time))
    }

    fn wall_clock(&self, zone: &str, time: Timestamp) -> Timestamp {
        self.shared.cache.wall_clock(zone, time)
    }

    fn evaluations(&self) -> u64 {
        self.shared.cache.evaluations()
    }
}

#[cfg(test)]
mod tests {
    use berth_state::forecast::simulate;
    use berth_types::command::{Command, TenantInTree};
    use berth_types::job_spec::Pattern;

    use super::*;

    #[test]
    fn expensive_schedules_delay_only_their_own_tenant() {
        check_isolation(["evil", "good"].map(TenantInTree::new).into());
    }

    #[test]
    fn expensive_schedules_delay_no_sibling() {
        let child = |name| TenantInTree { parent: "top".into(), ..TenantInTree::new(name) };
        check_isolation(vec![TenantInTree::new("top"), child("evil"), child("good")]);
    }

    fn check_isolation(tenants: Vec<TenantInTree>) {
        let mut state = State::new();
        let mut calendar = SharedCalendar::default();
        simulate(&mut state, Command::replace_tenants(tenants, false), Timestamp(1));
        let every = |seconds| Pattern::Every(Millis::from_secs(seconds));
        let mut supports = |tenant, now, when: &Recurrence| {
            calendar.evaluate(&state, Millis(now), |calendar| {
                calendar.supports(when, ScheduleOwner { tenant, job: "j", calendar: None })
            })
        };
        for seconds in 2..5 {
            let never_fires = Recurrence { except: vec![every(1)], ..Recurrence::new(every(seconds)) };
            assert!(!supports("evil", 0, &never_fires));
        }
        let plain = Recurrence::new(every(60));
        assert!(!supports("evil", 0, &plain) && supports("good", 0, &plain));
        assert!(supports("evil", 8_000, &plain), "the share is restored over time");
    }
}
