//! Adaptive concurrency limit (AIMD), and exponential backoff for each request. An isolated failure delays only its
//! own request. The limit halves when failures are frequent, then rises slowly.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::error::{Error, Kind};
use crate::task::{progress, shutdown};

/// An outage is reported once a request has failed this many times. A single one is routine.
const FAILURES_BEFORE_WARNING: u32 = 6;
/// The limit halves if this many of the last 16 requests have failed.
const FAILURES_BEFORE_DECREASE: u32 = 4;
/// Maximum delay that is honored from a service's `Retry-After` header.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
const INITIAL_BACKOFF: Duration = Duration::from_millis(125);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Interval at which waiters check for shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct AdaptiveLimiter {
    state: Mutex<State>,
    changed: Condvar,
    max_limit: usize,
    retry_timeout: Duration,
}

#[derive(Debug)]
struct State {
    in_flight: usize,
    /// The current concurrency limit.
    limit: usize,
    /// Number of successful requests since the limit last changed.
    successes: usize,
    /// One bit for each of the last requests since the limit was halved, which is set if it failed.
    recent_failures: u16,
    /// The current outage has been reported.
    has_warned: bool,
}

/// The failures of one request.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    pub(super) failures: u32,
    failing_since: Option<Instant>,
}

/// Permission for one in-flight request.
#[derive(Debug)]
pub(crate) struct Permit<'a>(&'a AdaptiveLimiter);

impl AdaptiveLimiter {
    /// Creates a limiter. `retry_timeout` is how long a request may keep failing before the transfer gives
    /// up.
    pub(crate) fn new(max_limit: usize, retry_timeout: Duration) -> AdaptiveLimiter {
        let state =
            State { in_flight: 0, limit: max_limit, successes: 0, recent_failures: 0, has_warned: false };
        AdaptiveLimiter { state: Mutex::new(state), changed: Condvar::new(), max_limit, retry_timeout }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until another request may start.
    ///
    /// # Errors
    /// Returns an error if shutdown was requested.
    pub(crate) fn acquire(&self) -> Result<Permit<'_>, Error> {
        let mut state = self.state();
        loop {
            shutdown::check()?;
            if state.in_flight < state.limit {
                state.in_flight += 1;
                return Ok(Permit(self));
            }
            state = self.changed.wait_timeout(state, POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Records that the service responded without throttling the request.
    pub(crate) fn record_success(&self) {
        let mut state = self.state();
        state.recent_failures <<= 1;
        state.has_warned = false;
        state.successes += 1;

        if state.successes >= state.limit && state.limit < self.max_limit {
            state.successes = 0;
            state.limit += 1;
            self.changed.notify_all();
        }
    }

    /// Records that the service is throttling or unreachable, with its `Retry-After` if it sent one. Returns
    /// how long the request must wait before its next attempt.
    ///
    /// # Errors
    /// Returns an error if the request has been failing for longer than the retry timeout.
    pub(crate) fn record_failure(
        &self,
        backoff: &mut Backoff,
        retry_after: Option<Duration>,
        cause: &str,
    ) -> Result<Duration, Error> {
        let now = Instant::now();
        let timeout_s = self.retry_timeout.as_secs();
        let failing_since = *backoff.failing_since.get_or_insert(now);
        if now.duration_since(failing_since) > self.retry_timeout {
            return Err(Error::new(
                Kind::Unavailable,
                format!("{cause}; giving up after {timeout_s} seconds"),
            ));
        }

        let pause = match retry_after {
            Some(pause) => pause.clamp(INITIAL_BACKOFF, MAX_RETRY_AFTER),
            None => jitter((INITIAL_BACKOFF * 2u32.saturating_pow(backoff.failures)).min(MAX_BACKOFF), now),
        };
        backoff.failures += 1;
        tracing::debug!(cause, ?pause, "retrying after a pause");

        let mut state = self.state();
        state.recent_failures = (state.recent_failures << 1) | 1;
        // Requests above the limit started before it was last halved, and say nothing about the new one.
        if state.recent_failures.count_ones() >= FAILURES_BEFORE_DECREASE && state.in_flight < state.limit {
            state.limit = (state.limit / 2).max(1);
            state.successes = 0;
            state.recent_failures = 0;
            tracing::debug!(limit = state.limit, "reduced the concurrency");
        }

        if backoff.failures == FAILURES_BEFORE_WARNING && !state.has_warned {
            state.has_warned = true;
            progress::warn(&format!("{cause}; retrying for up to {timeout_s} seconds"));
        }
        Ok(pause)
    }
}

/// Varies a pause by up to 25% either way, so that several transfers do not retry in lockstep.
fn jitter(pause: Duration, now: Instant) -> Duration {
    /// Spreads consecutive process IDs apart (Knuth's multiplicative hash).
    const HASH_MULTIPLIER: u32 = 2_654_435_761;

    // The clock's low digits are random enough for this.
    let random = std::process::id().wrapping_mul(HASH_MULTIPLIER) ^ now.elapsed().subsec_nanos();
    let percent = 75 + random % 50;
    pause * percent / 100
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.state().in_flight -= 1;
        self.0.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_failures_delay_only_their_own_requests() {
        let limiter = AdaptiveLimiter::new(8, Duration::from_secs(60));
        for _ in 0..20 {
            let pause = limiter.record_failure(&mut Backoff::default(), Some(MAX_RETRY_AFTER), "busy");
            assert_eq!(pause, Ok(MAX_RETRY_AFTER));
            assert_eq!(limiter.state().limit, 8);

            drop(limiter.acquire().unwrap());
            (0..49).for_each(|_| limiter.record_success());
        }
    }

    #[test]
    fn frequent_failures_halve_the_limit_until_they_end() {
        let limiter = AdaptiveLimiter::new(8, Duration::from_secs(60));
        let mut backoff = Backoff::default();
        let mut previous = Duration::ZERO;
        for _ in 0..FAILURES_BEFORE_DECREASE {
            let pause = limiter.record_failure(&mut backoff, None, "busy").unwrap();
            assert!(pause > previous);
            previous = pause;
        }
        assert_eq!(limiter.state().limit, 4);

        (0..30).for_each(|_| limiter.record_success());
        assert_eq!(limiter.state().limit, 8);
    }

    #[test]
    fn request_fails_after_retry_timeout_although_others_succeed() {
        let limiter = AdaptiveLimiter::new(1, Duration::from_secs(1));
        let failing_since = Instant::now().checked_sub(Duration::from_secs(2));
        limiter.record_success();

        let failed = limiter.record_failure(&mut Backoff { failures: 1, failing_since }, None, "busy");
        assert_eq!(failed.unwrap_err().kind, Kind::Unavailable);
    }
}
