//! Per-tenant rate limit for submissions, so that one tenant cannot monopolize the log.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_state::State;
use berth_types::id::TenantHandle;

/// How fast each tenant may submit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// The average number of submissions in a second; at least 1.
    pub per_second: u32,
    /// The number of submissions that a tenant may make at once after a pause.
    pub burst: u32,
}

impl Default for Pace {
    /// A large part of what a small cluster can accept.
    fn default() -> Pace {
        Pace { per_second: 2_000, burst: 4_000 }
    }
}

/// The rates of all tenants, by the generic cell rate algorithm (ITU-T I.371, Annex A). Each tenant has an
/// instant at which its past submissions are used up. Each submission moves this instant forward by one step.
/// The instant may be only so far in the future. Holds one instant for each tenant that has submitted here.
#[derive(Debug)]
pub struct RateLimiter {
    /// For tenants that have no pace of their own.
    usual: Pace,
    used_up: Mutex<BTreeMap<TenantHandle, Instant>>,
}

impl RateLimiter {
    /// No tenant has submitted yet.
    pub fn new(pace: Pace) -> RateLimiter {
        RateLimiter { usual: pace, used_up: Mutex::default() }
    }

    /// Counts a submission for its tenant, and for each tenant above it that has a pace.
    ///
    /// # Errors
    /// When the submission comes too soon. It is not counted, and may be repeated after the returned time.
    pub fn admit(&self, state: &State, tenant: TenantHandle, now: Instant) -> Result<(), Duration> {
        let paces = state.index().ledger.path(tenant).filter_map(|(owner, _)| {
            let own = state
                .tenant(owner)
                .terms
                .submissions_per_second
                .map(|per_second| Pace { per_second, burst: per_second });
            Some((owner, own.or((owner == tenant).then_some(self.usual))?))
        });
        self.count(paces, now)
    }

    fn count(
        &self,
        paces: impl IntoIterator<Item = (TenantHandle, Pace)>,
        now: Instant,
    ) -> Result<(), Duration> {
        let mut used_up = self.used_up.lock().unwrap_or_else(PoisonError::into_inner);
        let moved = paces.into_iter().map(|(tenant, pace)| {
            let step = Duration::from_secs(1) / pace.per_second.max(1);
            let next = used_up.get(&tenant).map_or(now, |at| now.max(*at)) + step;
            let wait = next.duration_since(now).saturating_sub(step * pace.burst);
            if wait.is_zero() { Ok((tenant, next)) } else { Err(wait) }
        });
        let moved: Vec<_> = moved.collect::<Result<_, _>>()?;
        used_up.extend(moved);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: TenantHandle = TenantHandle(1);
    const OTHER: TenantHandle = TenantHandle(2);

    #[test]
    fn a_tenant_that_submits_too_fast_is_told_how_long_to_wait_and_others_are_not() {
        let (rates, now) = (RateLimiter::new(Pace { per_second: 10, burst: 3 }), Instant::now());
        for _ in 0..3 {
            assert_eq!(rates.count([(ONE, rates.usual)], now), Ok(()));
        }
        assert_eq!(rates.count([(ONE, rates.usual)], now), Err(Duration::from_millis(100)));
        assert_eq!(
            rates.count([(ONE, rates.usual)], now + Duration::from_millis(40)),
            Err(Duration::from_millis(60))
        );
        assert_eq!(rates.count([(OTHER, rates.usual)], now), Ok(()));
        let later = now + Duration::from_millis(100);
        assert_eq!(rates.count([(ONE, rates.usual)], later), Ok(()));
        assert!(rates.count([(ONE, rates.usual)], later).is_err());
    }

    #[test]
    fn a_rest_gives_back_the_burst_and_no_more() {
        let (rates, now) = (RateLimiter::new(Pace { per_second: 10, burst: 3 }), Instant::now());
        assert_eq!(rates.count([(ONE, rates.usual)], now), Ok(()));
        let later = now + Duration::from_secs(3600);
        let taken = (0..100).filter(|_| rates.count([(ONE, rates.usual)], later).is_ok()).count();
        assert_eq!(taken, 3);
    }
}
