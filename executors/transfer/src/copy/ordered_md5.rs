//! The MD5 of a large file, for destinations that store one but cannot compute it from the parts.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use md5::{Digest, Md5};

/// Hashes parts in order, although several workers hold them.
#[derive(Debug, Default)]
pub(super) struct OrderedMd5 {
    /// `None` unless all parts are expected.
    state: Mutex<Option<State>>,
    advanced: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The number of parts that have been hashed.
    count: u32,
    hasher: Md5,
}

impl OrderedMd5 {
    fn state(&self) -> MutexGuard<'_, Option<State>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts over at the first part.
    pub(super) fn start(&self) {
        *self.state() = Some(State::default());
    }

    /// Discards the hash, and releases the workers that wait for a part that will not come.
    pub(super) fn stop(&self) {
        *self.state() = None;
        self.advanced.notify_all();
    }

    /// Waits until all earlier parts have been added, and adds this one. Does nothing unless started.
    pub(super) fn add(&self, number: u32, bytes: &[u8]) {
        let is_early = |state: &mut Option<State>| state.as_ref().is_some_and(|state| state.count < number);
        let mut state =
            self.advanced.wait_while(self.state(), is_early).unwrap_or_else(PoisonError::into_inner);
        if let Some(state) = &mut *state {
            state.hasher.update(bytes);
            state.count += 1;
        }
        self.advanced.notify_all();
    }

    /// Returns the MD5 if all `count` parts have been added.
    pub(super) fn finish(&self, count: u32) -> Option<[u8; 16]> {
        self.state().take().filter(|state| state.count == count).map(|state| state.hasher.finalize().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::checksum::md5_of;

    #[test]
    fn hashes_parts_that_arrive_in_any_order() {
        let md5 = &OrderedMd5::default();
        md5.start();
        std::thread::scope(|scope| {
            for (number, part) in [(2, b"c"), (1, b"b"), (0, b"a")] {
                scope.spawn(move || md5.add(number, part));
            }
        });
        assert_eq!(md5.finish(3), Some(md5_of(b"abc")));
    }

    #[test]
    fn stopping_releases_waiting_workers() {
        let md5 = OrderedMd5::default();
        md5.start();
        std::thread::scope(|scope| {
            scope.spawn(|| md5.add(1, b"b"));
            md5.stop();
        });
        assert_eq!(md5.finish(2), None);
    }
}
