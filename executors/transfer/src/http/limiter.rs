//! Adaptive concurrency limit for requests to a service. It falls when the service throttles, and then rises slowly.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::error::{Error, Kind};
use crate::task::shutdown;

/// The longest pause that a service may ask for.
const ASKED_MAX: Duration = Duration::from_secs(600);
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How often those who wait look whether they are to stop.
const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct AdaptiveLimiter {
    state: Mutex<State>,
    changed: Condvar,
    most: usize,
    patience: Duration,
}

#[derive(Debug)]
struct State {
    /// How many requests are under way.
    inside: usize,
    /// How many may be.
    allowed: usize,
    /// Requests that went well since one more was allowed.
    well: usize,
    /// Nobody gets in before.
    closed_until: Instant,
    /// Since when the service only refuses.
    away_since: Option<Instant>,
    refusals: u32,
}

/// One request that is under way.
#[derive(Debug)]
pub(crate) struct Permit<'a>(&'a AdaptiveLimiter);

impl AdaptiveLimiter {
    /// `patience` says how long the service may be away.
    pub(crate) fn new(most: usize, patience: Duration) -> AdaptiveLimiter {
        let now = Instant::now();
        let state =
            State { inside: 0, allowed: most, well: 0, closed_until: now, away_since: None, refusals: 0 };
        AdaptiveLimiter { state: Mutex::new(state), changed: Condvar::new(), most, patience }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the service can take one more request.
    ///
    /// # Errors
    /// The copy is to stop.
    pub(crate) fn enter(&self) -> Result<Permit<'_>, Error> {
        let mut state = self.state();
        loop {
            if shutdown::is_asked() {
                return Err(Error::stopped());
            }
            let closed = state.closed_until.saturating_duration_since(Instant::now());
            if state.inside < state.allowed && closed.is_zero() {
                state.inside += 1;
                return Ok(Permit(self));
            }
            let pause = if closed.is_zero() { LOOK_EVERY } else { closed.min(LOOK_EVERY) };
            state = self.changed.wait_timeout(state, pause).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// The service has answered.
    pub(crate) fn went_well(&self) {
        let mut state = self.state();
        (state.away_since, state.refusals) = (None, 0);
        state.well += 1;
        if state.well >= state.allowed && state.allowed < self.most {
            (state.well, state.allowed) = (0, state.allowed + 1);
            self.changed.notify_all();
        }
    }

    /// The service is busy, or cannot be reached. It has said when to come again, or has not.
    ///
    /// # Errors
    /// It has been so for too long.
    pub(crate) fn went_badly(&self, again_after: Option<Duration>, why: &str) -> Result<(), Error> {
        let again_after = again_after.map(|pause| pause.min(ASKED_MAX));
        let (now, mut state) = (Instant::now(), self.state());
        let since = *state.away_since.get_or_insert(now);
        if now.duration_since(since) > self.patience {
            let text = format!("{why}; it has been so for {} seconds", self.patience.as_secs());
            return Err(Error::new(Kind::Away, text));
        }
        // Requests that were sent together fail together, and count once.
        if state.closed_until <= now {
            (state.allowed, state.well) = ((state.allowed / 2).max(1), 0);
            let pause = (FIRST_PAUSE * 2u32.pow(state.refusals.min(6))).min(LONGEST_PAUSE);
            state.refusals += 1;
            state.closed_until = now + again_after.unwrap_or_else(|| spread(pause, now));
        } else if let Some(pause) = again_after {
            state.closed_until = state.closed_until.max(now + pause);
        }
        Ok(())
    }
}

/// Changes a pause by up to a quarter, so that several copies do not come again together.
fn spread(pause: Duration, now: Instant) -> Duration {
    // The last digits of a clock are as good as chance here.
    let chance = std::process::id().wrapping_mul(2_654_435_761) ^ now.elapsed().subsec_nanos();
    pause * (75 + chance % 50) / 100
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.state().inside -= 1;
        self.0.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_service_is_left_alone_for_as_long_as_it_says_and_gets_half_as_much_then() {
        let gate = AdaptiveLimiter::new(8, Duration::from_secs(60));
        let before = Instant::now();
        for _ in 0..4 {
            gate.went_badly(Some(Duration::from_millis(300)), "busy").unwrap();
        }
        assert_eq!(gate.state().allowed, 4, "refusals at the same time count once");
        drop(gate.enter().unwrap());
        assert!(before.elapsed() >= Duration::from_millis(300));
        (0..30).for_each(|_| gate.went_well());
        assert_eq!(gate.state().allowed, 8);
    }

    #[test]
    fn a_service_that_stays_away_ends_the_attempt() {
        let gate = AdaptiveLimiter::new(1, Duration::from_millis(1));
        gate.went_badly(None, "no connection").unwrap();
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(gate.went_badly(None, "no connection").unwrap_err().kind, Kind::Away);
    }
}
