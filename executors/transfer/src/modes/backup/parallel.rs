//! An order-preserving parallel map with bounded memory.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread;

use crate::error::{Error, Kind};
use crate::task::shutdown;

/// Number of results per worker that may wait for a slower, earlier one.
const WINDOW_PER_WORKER: usize = 16;

/// Runs `work` for each job on `workers` threads, and passes the results to `consume` in the order of the
/// jobs. Results are buffered, so they should be small.
///
/// # Errors
/// Stops at the first error of `jobs`, `work` or `consume`, and when shutdown is requested.
pub(super) fn map_in_order<J: Send, R: Send>(
    workers: usize,
    jobs: impl Iterator<Item = Result<J, Error>>,
    work: impl Fn(J) -> Result<R, Error> + Sync,
    consume: impl FnMut(R) -> Result<(), Error>,
) -> Result<(), Error> {
    map_within_budget(workers, 0, |_| 0, jobs, work, consume)
}

/// Like [`map_in_order`], for large results. `size_of` tells the bytes that a job will need, and no further job
/// starts while those that have not been consumed need more than `budget`.
pub(super) fn map_within_budget<J: Send, R: Send>(
    workers: usize,
    budget: u64,
    size_of: impl Fn(&J) -> u64,
    jobs: impl Iterator<Item = Result<J, Error>>,
    work: impl Fn(J) -> Result<R, Error> + Sync,
    mut consume: impl FnMut(R) -> Result<(), Error>,
) -> Result<(), Error> {
    let (sender, receiver) = sync_channel::<(J, SyncSender<Result<R, Error>>)>(workers);
    let receiver = Mutex::new(receiver);
    let next_job = || receiver.lock().unwrap_or_else(PoisonError::into_inner).recv();
    let lost = || Error::new(Kind::Failed, "cannot continue: a worker thread has failed");
    let wait = |result: Receiver<Result<R, Error>>| result.recv().map_err(|_| lost())?;

    thread::scope(|scope| {
        // Dropping the sender, also on an error, ends the workers.
        let sender = sender;
        for _ in 0..workers {
            scope.spawn(|| {
                while let Ok((job, reply)) = next_job() {
                    // Nobody waits for the result after an earlier job has failed.
                    let _ = reply.send(work(job));
                }
            });
        }

        // Each job has its own reply channel. Reading those in turn restores the order.
        let mut pending = VecDeque::new();
        let mut pending_size = 0;
        for job in jobs {
            shutdown::check()?;
            let job = job?;
            let size = size_of(&job);
            let (reply, result) = sync_channel(1);
            sender.send((job, reply)).map_err(|_| lost())?;
            pending.push_back((result, size));
            pending_size += size;

            while (pending.len() > workers * WINDOW_PER_WORKER || pending_size > budget)
                && let Some((oldest, size)) = pending.pop_front()
            {
                pending_size -= size;
                consume(wait(oldest)?)?;
            }
        }

        for (result, _) in pending {
            consume(wait(result)?)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_order_and_stops_at_first_error() {
        let mut seen = Vec::new();
        let work = |number| if number < 500 { Ok(number) } else { Err(Error::invalid(number)) };
        let result = map_in_order(4, (0..).map(Ok), work, |number| {
            seen.push(number);
            Ok(())
        });
        assert_eq!(result, Err(Error::invalid(500)));
        assert_eq!(seen, Vec::from_iter(0..500));
    }
}
