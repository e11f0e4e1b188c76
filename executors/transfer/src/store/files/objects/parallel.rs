//! Sends the requests of one server-side copy concurrently.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use crate::error::Error;
use crate::task::shutdown;

/// Number of parts of one object that are copied at once.
const CONCURRENT_PARTS: usize = 8;

/// Calls `copy` for each part number. It returns `false` if the service refuses a part, and then so does this
/// function, without starting further parts.
pub(in crate::store) fn copy_concurrently(
    numbers: &[u32],
    copy: impl Fn(u32) -> Result<bool, Error> + Sync,
) -> Result<bool, Error> {
    let next = AtomicUsize::new(0);
    let work = || -> Result<bool, Error> {
        while let Some(number) = numbers.get(next.fetch_add(1, Relaxed)) {
            let copied = shutdown::check().and_then(|()| copy(*number));
            if copied != Ok(true) {
                next.store(numbers.len(), Relaxed);
                return copied;
            }
        }
        Ok(true)
    };

    thread::scope(|scope| {
        let workers: Vec<_> = (0..numbers.len().min(CONCURRENT_PARTS)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_fold(true, |all, worker| {
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map(|done| all && done)
        })
    })
}
