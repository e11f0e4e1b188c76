//! A rate limit that a tenant shares with its descendants, none of which can starve the others
//! (`docs/design/placement.md#shares`).
//!
//! The total follows the generic cell rate algorithm (GCRA; ITU-T I.371, Annex A), a token bucket that
//! measures work in time. At 100 units per second, each unit moves `paid_until` forward by 10 ms. Work is
//! admitted if that leaves `paid_until` at most one *window* ahead of the clock. A burst of 400 units makes
//! the window 4 s.
//!
//! With only that rule, one busy descendant would keep the bucket empty. Each descendant must therefore leave
//! a part of the burst unused, equal to a third of its recent usage. In the example, a child that takes 300
//! units at once must then wait, and the other 100 remain for its siblings. Recent usage decays exponentially,
//! so over time a lone descendant gets the whole rate, and several busy ones get equal parts.
//!
//! `SharedRate` is one such limit. `WorkShares` builds on it for work whose cost is known only afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_state::State;
use berth_types::id::TenantHandle;
use berth_types::time::Millis;

/// A descendant's recent usage may be this many times the burst that remains.
const DESCENDANT_FACTOR: f64 = 3.0;
/// A descendant that has recently used less than this part of the burst may draw on its tree's reserve.
const QUIET_PART: f64 = 0.1;

/// A limit on some unit of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimit {
    /// The sustained rate. At least 1.
    pub per_second: u32,
    /// The maximum burst after an idle period.
    pub burst: u32,
}

impl RateLimit {
    /// Returns the time in which the sustained rate pays for some units.
    fn time_for(self, units: u64) -> Duration {
        let nanos = u128::from(units) * 1_000_000_000 / u128::from(self.per_second.max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Returns the time in which an empty bucket refills to the whole burst.
    fn window(self) -> Duration {
        self.time_for(self.burst.max(1).into())
    }
}

/// The usage of one limit. Times are since any fixed point on a monotonic clock. In each method, `user` is the descendant
/// that does the work, followed by its ancestors below the tenant that has the limit. It is empty for that tenant.
#[derive(Debug, Default)]
pub(crate) struct SharedRate {
    /// The time up to which the sustained rate has been used.
    paid_until: Duration,
    /// The time that each descendant has used, and when. It decays with the time constant [`RateLimit::window`].
    recent: BTreeMap<TenantHandle, (Duration, Duration)>,
}

impl SharedRate {
    /// Returns how long `user` must wait before it may use some units, which is zero if it may now.
    pub(crate) fn delay(
        &self,
        limit: RateLimit,
        user: &[TenantHandle],
        units: u64,
        now: Duration,
    ) -> Duration {
        // Add up the recent usage along the path: that of the limit owner's child in full, half of the
        // grandchild's, and so on. A tenant's usage includes its subtree, so spreading work over many
        // children gains it nothing.
        let recent =
            user.iter().fold(Duration::ZERO, |below, tenant| below / 2 + self.recent(limit, *tenant, now));
        let reserved = recent.div_f64(DESCENDANT_FACTOR);
        let needed = limit.time_for(units);

        // `reserved` is what this user must leave for the others. Cap it, so that a full bucket admits any
        // request that fits the burst.
        let reserved = reserved.min(limit.window().saturating_sub(needed));

        // Earlier work, this request and the reserved part must fit in the window. The excess is the time to
        // wait.
        (self.paid_until.saturating_sub(now) + needed + reserved).saturating_sub(limit.window())
    }

    /// Records that `user` has used some units, even if that exceeds the limit.
    pub(crate) fn charge(&mut self, limit: RateLimit, user: &[TenantHandle], units: u64, now: Duration) {
        let used = limit.time_for(units);
        self.paid_until = self.paid_until.max(now) + used;
        for &tenant in user {
            self.recent.insert(tenant, (self.recent(limit, tenant, now) + used, now));
        }
    }

    /// Returns true if the whole burst is available.
    pub(crate) fn is_idle(&self, now: Duration) -> bool {
        self.paid_until <= now
    }

    fn recent(&self, limit: RateLimit, tenant: TenantHandle, now: Duration) -> Duration {
        let Some((used, at)) = self.recent.get(&tenant) else { return Duration::ZERO };
        used.mul_f64((-now.saturating_sub(*at).div_duration_f64(limit.window())).exp())
    }
}

/// Returns the `user` that stands for `tenant` in the rate of `owner`, which is the tenant itself or one of its ancestors.
pub(crate) fn user_under(state: &State, owner: TenantHandle, tenant: TenantHandle) -> Vec<TenantHandle> {
    let path = state.index().quotas.path(tenant).map(|(ancestor, _)| ancestor);
    path.take_while(|ancestor| *ancestor != owner).collect()
}

/// Each top-level tenant's limit on one kind of the leader's work. Its cost is known only afterwards, so it can overdraw
/// the limit. Times are on the leader's monotonic clock.
#[derive(Debug)]
pub(crate) struct WorkShares {
    limit: RateLimit,
    trees: BTreeMap<TenantHandle, Tree>,
}

/// The usage of a top-level tenant and its descendants.
#[derive(Debug, Default)]
struct Tree {
    rate: SharedRate,
    /// A second bucket with the same limit, so that one descendant's overdraft does not hold up the quiet ones.
    reserve: SharedRate,
}

impl Tree {
    fn recent(&self, limit: RateLimit, tenant: TenantHandle, now: Duration) -> Duration {
        self.rate.recent(limit, tenant, now) + self.reserve.recent(limit, tenant, now)
    }

    /// Returns whether `user` has done so little lately that it may use the reserve. The top-level tenant
    /// never may.
    fn is_quiet(&self, limit: RateLimit, user: &[TenantHandle], now: Duration) -> bool {
        user.first()
            .is_some_and(|tenant| self.recent(limit, *tenant, now) < limit.window().mul_f64(QUIET_PART))
    }

    fn is_over(&self, limit: RateLimit, user: &[TenantHandle], now: Duration) -> bool {
        let has_room = |rate: &SharedRate| rate.delay(limit, user, 0, now).is_zero();
        !(has_room(&self.rate) || (self.is_quiet(limit, user, now) && has_room(&self.reserve)))
    }

    fn charge(&mut self, limit: RateLimit, user: &[TenantHandle], units: u64, now: Duration) {
        let uses_reserve = self.is_quiet(limit, user, now) && !self.rate.delay(limit, user, 0, now).is_zero();
        let rate = if uses_reserve { &mut self.reserve } else { &mut self.rate };
        rate.charge(limit, user, units, now);
    }
}

impl WorkShares {
    pub(crate) fn new(limit: RateLimit) -> WorkShares {
        WorkShares { limit, trees: BTreeMap::new() }
    }

    /// Returns true if a tenant's work must wait.
    pub(crate) fn is_over(&self, state: &State, tenant: TenantHandle, now: Millis) -> bool {
        let top = state.index().quotas.top(tenant);
        self.trees
            .get(&top)
            .is_some_and(|tree| tree.is_over(self.limit, &user_under(state, top, tenant), now.into()))
    }

    pub(crate) fn charge(&mut self, state: &State, tenant: TenantHandle, units: u64, now: Millis) {
        let top = state.index().quotas.top(tenant);
        self.trees.entry(top).or_default().charge(
            self.limit,
            &user_under(state, top, tenant),
            units,
            now.into(),
        );
    }

    /// Returns a key that sorts first the tenants that have used the least, as part of their tree and then on their own.
    pub(crate) fn usage(&self, state: &State, tenant: TenantHandle, now: Millis) -> impl Ord + use<> {
        let tree = self.trees.get(&state.index().quotas.top(tenant));
        tree.map(|tree| (tree.rate.paid_until, tree.recent(self.limit, tenant, now.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: RateLimit = RateLimit { per_second: 500, burst: 2_500 };

    /// Lets `greedy` siblings take all that they can for a minute, while a quiet one asks ten times a second. Returns what
    /// each greedy one got, and how often the quiet one was rejected.
    fn compete(greedy: u32) -> (Vec<usize>, u32) {
        let mut rate = SharedRate::default();
        let mut take = |tenant, now| {
            let is_admitted = rate.delay(LIMIT, &[TenantHandle(tenant)], 1, now).is_zero();
            if is_admitted {
                rate.charge(LIMIT, &[TenantHandle(tenant)], 1, now);
            }
            is_admitted
        };
        let mut taken = vec![0; greedy as usize];
        let mut rejected = 0;
        for now in (0..600).map(|tick| Duration::from_millis(100 * tick)) {
            for (tenant, taken) in (1..).zip(&mut taken) {
                *taken += (0..).take_while(|_| take(tenant, now)).count();
            }
            rejected += u32::from(!take(0, now));
        }
        (taken, rejected)
    }

    #[test]
    fn greedy_siblings_get_equal_parts_of_the_whole_rate_and_starve_nobody() {
        for greedy in [1, 2, 4] {
            let (taken, rejected) = compete(greedy);
            assert_eq!(rejected, 0, "{greedy} siblings");
            assert!((29_400..=32_500).contains(&taken.iter().sum::<usize>()), "{taken:?}");
            assert!(taken.iter().all(|own| *own > 29_400 / taken.len() * 3 / 4), "{taken:?}");
        }
    }

    /// Lets `greedy` siblings overdraw by most of a burst whenever they may, for ten minutes, while another one works steadily
    /// at a hundredth of the rate. Returns the units that the greedy ones got, and how often the other one had to wait.
    fn overdraw(greedy: u32) -> (u64, u32) {
        let mut tree = Tree::default();
        let mut take = |tenant, units, now| {
            let is_admitted = !tree.is_over(LIMIT, &[TenantHandle(tenant)], now);
            if is_admitted {
                tree.charge(LIMIT, &[TenantHandle(tenant)], units, now);
            }
            is_admitted
        };
        let mut taken = 0;
        let mut waits = 0;
        for now in (0..3_000).map(|tick| Duration::from_millis(200 * tick)) {
            taken += (1..=greedy).filter(|tenant| take(*tenant, 1_500, now)).count() as u64 * 1_500;
            waits += u32::from(!take(0, 1, now));
        }
        (taken, waits)
    }

    #[test]
    fn overdrafts_hold_up_no_sibling_and_are_bounded_for_any_number_of_children() {
        for greedy in [1, 2] {
            assert_eq!(overdraw(greedy).1, 0, "{greedy} siblings");
        }
        let (taken, _) = overdraw(200);
        assert!(taken < 2 * 610 * u64::from(LIMIT.per_second), "{taken}");
    }

    #[test]
    fn grandchildren_leave_a_part_of_the_burst_to_the_sibling_of_their_parent() {
        let mut rate = SharedRate::default();
        for child in 2..100 {
            let user = [TenantHandle(child), TenantHandle(1)];
            while rate.delay(LIMIT, &user, 1, Duration::ZERO).is_zero() {
                rate.charge(LIMIT, &user, 1, Duration::ZERO);
            }
        }

        assert!(rate.delay(LIMIT, &[TenantHandle(0)], 600, Duration::ZERO).is_zero());
    }
}
