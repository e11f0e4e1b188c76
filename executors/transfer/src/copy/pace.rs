//! Keeps a copy below a rate.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::fault::Fault;
use crate::stop;

#[derive(Debug)]
pub(crate) struct Pace {
    /// Bytes in a second; 0 for no limit.
    rate: u64,
    /// When the next bytes may go.
    next: Mutex<Instant>,
}

impl Pace {
    pub(crate) fn new(rate: u64) -> Pace {
        Pace { rate, next: Mutex::new(Instant::now()) }
    }

    /// Waits until these bytes may go.
    ///
    /// # Errors
    /// The copy is to stop.
    pub(crate) fn take(&self, bytes: u64) -> Result<(), Fault> {
        if self.rate == 0 {
            return Ok(());
        }
        let now = Instant::now();
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let at = (*next).max(now);
        // A time without work is not made up for.
        *next = at + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        drop(next);
        stop::pause(at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_workers_together_stay_below_the_rate() {
        let (pace, began) = (Pace::new(1_000_000), Instant::now());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..5).for_each(|_| pace.take(10_000).unwrap()));
            }
        });
        assert!(began.elapsed() >= Duration::from_millis(190), "{:?}", began.elapsed());
        Pace::new(0).take(u64::MAX).unwrap();
    }
}
