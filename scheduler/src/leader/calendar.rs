//! Each top-level tenant's share of the leader's time for evaluating schedules. A schedule with many exceptions takes
//! up to 200,000 evaluations per search. A tenant that exceeds its share has its schedules fire late.

use std::collections::BTreeMap;

use berth_calendar::ScheduleCache;
use berth_state::State;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{Calendar, Recurrence, ScheduleOwner};
use berth_types::time::{Millis, Timestamp};

/// The sustained rate per tenant. An evaluation takes about a microsecond.
const EVALUATIONS_PER_MS: u64 = 50;
/// The number of evaluations that a tenant may be ahead of that rate.
const BURST: u64 = 500_000;
/// A tenant's remaining schedules wait for the next command after this many evaluations. It is enough to finish the
/// interval of any run that [`berth_state::due::intervals`] begins.
const PER_COMMAND_MAX: u64 = 300_000;

#[derive(Debug, Default)]
pub(super) struct SharedCalendar {
    cache: ScheduleCache,
    /// The time up to which each tenant has used its rate, as evaluations since the monotonic clock's origin.
    paid_until: BTreeMap<TenantHandle, u64>,
}

/// The calendar for computing one command.
struct Round<'a> {
    shared: &'a mut SharedCalendar,
    state: &'a State,
    /// In the unit of [`SharedCalendar::paid_until`].
    now: u64,
    spent: BTreeMap<TenantHandle, u64>,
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
        let now = now.0.saturating_mul(EVALUATIONS_PER_MS);
        let mut round = Round { shared: self, state, now, spent: BTreeMap::new() };
        let result = compute(&mut round);
        for (tenant, spent) in round.spent {
            let paid_until = self.paid_until.entry(tenant).or_default();
            *paid_until = now.max(*paid_until).saturating_add(spent);
        }
        result
    }
}

impl Round<'_> {
    fn payer(&self, owner: ScheduleOwner<'_>) -> Option<TenantHandle> {
        Some(self.state.index().quotas.top(self.state.tenant_named(owner.tenant)?))
    }

    fn is_over_share(&self, tenant: TenantHandle) -> bool {
        self.shared.paid_until.get(&tenant).is_some_and(|until| until.saturating_sub(self.now) > BURST)
            || self.spent.get(&tenant).is_some_and(|spent| *spent >= PER_COMMAND_MAX)
    }

    fn metered<T>(&mut self, owner: ScheduleOwner<'_>, query: impl FnOnce(&mut ScheduleCache) -> T) -> T {
        let before = self.evaluations();
        let result = query(&mut self.shared.cache);
        let spent = self.evaluations() - before;
        if spent > 0
            && let Some(tenant) = self.payer(owner)
        {
            *self.spent.entry(tenant).or_default() += spent;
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
        let (mut state, mut calendar) = (State::new(), SharedCalendar::default());
        let tenants = vec![TenantInTree::new("evil"), TenantInTree::new("good")];
        simulate(&mut state, Command::ApplyTenants { tenants, force: false }, Timestamp(1));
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
        assert!(supports("evil", 5_000, &plain), "the share is restored over time");
    }
}
