//! Exponential backoff with jitter.

use std::time::Duration;

const FIRST: Duration = Duration::from_millis(25);
/// This is enough, because servers hold writes back during an election, which already slows the rounds down.
const LONGEST: Duration = Duration::from_millis(250);

/// Pauses that double each time. Each pause is shortened by a random part, so that clients do not all return
/// at once.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
}

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff { next: FIRST }
    }

    /// The next pause: between half of its full length and all of it. `chance` is a random number.
    pub(crate) fn pause(&mut self, chance: u8) -> Duration {
        let whole = self.next;
        self.next = (whole * 2).min(LONGEST);
        whole.mul_f64(0.5 + f64::from(chance) / 512.0)
    }
}
