//! A bounded counter for the bytes or items in a queue.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The amount queued, in a unit chosen by the owner.
#[derive(Debug, Default)]
pub(crate) struct Backlog(AtomicUsize);

impl Backlog {
    /// Adds `amount`, unless the sum would exceed `max`. Returns whether it was added.
    pub(crate) fn add(&self, amount: usize, max: usize) -> bool {
        let added = |now: usize| now.checked_add(amount).filter(|sum| *sum <= max);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, added).is_ok()
    }

    /// Subtracts an amount that has left the queue.
    pub(crate) fn remove(&self, amount: usize) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }
}
