//! Adaptive concurrency limit (AIMD) with exponential backoff. The limit halves when a service throttles,
//! then rises slowly.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::error::{Error, Kind};
use crate::task::{progress, shutdown};

/// An outage is reported after this many failures in a row. A single one is routine.
const FAILURES_BEFORE_WARNING: u32 = 4;
/// Maximum delay that is honored from a service's `Retry-After` header.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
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
    /// No request starts before this time.
    paused_until: Instant,
    /// When the current series of consecutive failures began.
    failing_since: Option<Instant>,
    failures: u32,
}

/// Permission for one in-flight request.
#[derive(Debug)]
pub(crate) struct Permit<'a>(&'a AdaptiveLimiter);

impl AdaptiveLimiter {
    /// Creates a limiter. `retry_timeout` is how long the service may keep failing before the transfer gives
    /// up.
    pub(crate) fn new(max_limit: usize, retry_timeout: Duration) -> AdaptiveLimiter {
        let now = Instant::now();
        let state = State {
            in_flight: 0,
            limit: max_limit,
            successes: 0,
            paused_until: now,
            failing_since: None,
            failures: 0,
        };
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
            let paused = state.paused_until.saturating_duration_since(Instant::now());
            if state.in_flight < state.limit && paused.is_zero() {
                state.in_flight += 1;
                return Ok(Permit(self));
            }
            let pause = if paused.is_zero() { POLL_INTERVAL } else { paused.min(POLL_INTERVAL) };
            state = self.changed.wait_timeout(state, pause).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Records that the service responded without throttling the request.
    pub(crate) fn record_success(&self) {
        let mut state = self.state();
        (state.failing_since, state.failures) = (None, 0);
        state.successes += 1;
        if state.successes >= state.limit && state.limit < self.max_limit {
            (state.successes, state.limit) = (0, state.limit + 1);
            self.changed.notify_all();
        }
    }

    /// Records that the service is throttling or unreachable, with its `Retry-After` if it sent one.
    ///
    /// # Errors
    /// Returns an error if it has been failing for longer than the retry timeout.
    pub(crate) fn record_failure(&self, retry_after: Option<Duration>, cause: &str) -> Result<(), Error> {
        let retry_after = retry_after.map(|pause| pause.min(MAX_RETRY_AFTER));
        let now = Instant::now();
        let mut state = self.state();
        let since = *state.failing_since.get_or_insert(now);
        if now.duration_since(since) > self.retry_timeout {
            let text = format!("{cause}; giving up after {} seconds", self.retry_timeout.as_secs());
            return Err(Error::new(Kind::Unavailable, text));
        }
        // Concurrent requests tend to fail together, so halve the limit only once per pause.
        if state.paused_until <= now {
            (state.limit, state.successes) = ((state.limit / 2).max(1), 0);
            let pause = (INITIAL_BACKOFF * 2u32.pow(state.failures.min(6))).min(MAX_BACKOFF);
            state.failures += 1;
            if state.failures == FAILURES_BEFORE_WARNING {
                progress::warn(&format!(
                    "{cause}; retrying for up to {} seconds",
                    self.retry_timeout.as_secs()
                ));
            }
            state.paused_until = now + retry_after.unwrap_or_else(|| jitter(pause, now));
        } else if let Some(pause) = retry_after {
            state.paused_until = state.paused_until.max(now + pause);
        }
        Ok(())
    }
}

/// Adds up to 25% jitter, so that several transfers do not retry in lockstep.
fn jitter(pause: Duration, now: Instant) -> Duration {
    // The clock's low digits are random enough for this.
    let random = std::process::id().wrapping_mul(2_654_435_761) ^ now.elapsed().subsec_nanos();
    pause * (75 + random % 50) / 100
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
    fn honors_retry_after_and_halves_limit() {
        let limiter = AdaptiveLimiter::new(8, Duration::from_secs(60));
        let before = Instant::now();
        for _ in 0..4 {
            limiter.record_failure(Some(Duration::from_millis(300)), "busy").unwrap();
        }
        assert_eq!(limiter.state().limit, 4, "concurrent failures count once");
        drop(limiter.acquire().unwrap());
        assert!(before.elapsed() >= Duration::from_millis(300));
        (0..30).for_each(|_| limiter.record_success());
        assert_eq!(limiter.state().limit, 8);
    }

    #[test]
    fn fails_after_retry_timeout() {
        let limiter = AdaptiveLimiter::new(1, Duration::from_millis(1));
        limiter.record_failure(None, "no connection").unwrap();
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(limiter.record_failure(None, "no connection").unwrap_err().kind, Kind::Unavailable);
    }
}
