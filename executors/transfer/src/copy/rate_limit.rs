//! Limits the bandwidth of a transfer.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::task::shutdown;

#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// Bytes in a second; 0 for no limit.
    rate: u64,
    /// When the next bytes may go.
    next: Mutex<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(rate: u64) -> RateLimiter {
        RateLimiter { rate, next: Mutex::new(Instant::now()) }
    }

    /// Waits until these bytes may go.
    ///
    /// # Errors
    /// The copy is to stop.
    pub(crate) fn take(&self, bytes: u64) -> Result<(), Error> {
        if self.rate == 0 {
            return Ok(());
        }
        let now = Instant::now();
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let at = (*next).max(now);
        // A time without work is not made up for.
        *next = at + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        drop(next);
        shutdown::pause(at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_workers_together_stay_below_the_rate() {
        let (pace, began) = (RateLimiter::new(1_000_000), Instant::now());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..5).for_each(|_| pace.take(10_000).unwrap()));
            }
        });
        assert!(began.elapsed() >= Duration::from_millis(190), "{:?}", began.elapsed());
        RateLimiter::new(0).take(u64::MAX).unwrap();
    }
}
