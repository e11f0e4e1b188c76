//! Limits the bandwidth of a transfer.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::task::shutdown;

#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// The limit in bytes per second, or 0 for no limit.
    rate: u64,
    /// Earliest time at which the next bytes may be sent.
    next: Mutex<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(rate: u64) -> RateLimiter {
        RateLimiter { rate, next: Mutex::new(Instant::now()) }
    }

    /// Blocks until `bytes` may be sent.
    ///
    /// # Errors
    /// Returns an error if shutdown was requested.
    pub(crate) fn acquire(&self, bytes: u64) -> Result<(), Error> {
        if self.rate == 0 {
            return Ok(());
        }
        let now = Instant::now();
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let at = (*next).max(now);
        // Idle time does not accumulate as burst credit.
        *next = at + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        drop(next);
        shutdown::sleep(at.saturating_duration_since(now))
    }

    /// Blocks until the last bytes have had their time. [`Self::acquire`] waits only for the bytes before its own.
    ///
    /// # Errors
    /// Returns an error if shutdown was requested.
    pub(crate) fn finish(&self) -> Result<(), Error> {
        self.acquire(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_combined_rate_of_workers() {
        let limiter = RateLimiter::new(1_000_000);
        let started = Instant::now();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..5).for_each(|_| limiter.acquire(10_000).unwrap()));
            }
        });
        assert!(started.elapsed() >= Duration::from_millis(190), "{:?}", started.elapsed());
        RateLimiter::new(0).acquire(u64::MAX).unwrap();
    }
}
