//! Runs a request on its tenant's threads instead of the async runtime's.
//!
//! Each poll of the request's future happens on the blocking thread pool, and holds a thread slot only for that long.
//! A request that waits for the log or for its client therefore costs no thread.

use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use berth_daemon::tasks::Tasks;
use tokio::sync::Notify;

use super::account::{Account, Slot};

/// A top-level tenant may use one core on average, and be ahead of that by this much.
const CPU_BURST: Duration = Duration::from_secs(1);

/// Remembers that a future wants to be polled again.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Account {
    /// Drives `work` to completion on this account's threads.
    ///
    /// `work` can wait a long time between polls, so it must not hold anything across an `await` that other tenants
    /// wait for.
    pub(super) async fn run(&self, tasks: &Tasks, work: impl Future<Output = ()> + Send + 'static) {
        let mut work = Box::pin(work);
        let wakeup = Arc::new(Wakeup::default());
        loop {
            let own_thread = self.wait_for(Slot::Thread).await;
            let mut shared_thread = None;
            if let Some(threads) = &self.threads {
                self.wait_for_cpu_budget().await;
                shared_thread = Arc::clone(threads).acquire_owned().await.ok();
            }

            let account = self.clone();
            let waker = Waker::from(Arc::clone(&wakeup));
            let poll = move || {
                // The slots move here, so that a client cannot free them early by cancelling its request.
                let _slots = (own_thread, shared_thread);
                let started = Instant::now();
                let is_pending = work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending();

                // Charge the duration of the poll. Idle time before it earns no credit.
                let mut paid_until = account.paid_until();
                *paid_until = started.max(*paid_until) + started.elapsed();
                is_pending.then_some(work)
            };

            let Ok(Some(unfinished)) = tasks.spawn_blocking("api.poll", poll).await else { return };
            work = unfinished;
            wakeup.0.notified().await;
        }
    }

    /// Sleeps until the tenant is at most [`CPU_BURST`] ahead of its share of CPU time.
    async fn wait_for_cpu_budget(&self) {
        let debt = self.paid_until().saturating_duration_since(Instant::now());
        if debt > CPU_BURST {
            tokio::time::sleep(debt - CPU_BURST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::super::account::tests::accounts;
    use super::*;

    /// The test has a single runtime thread, so it would hang if a request blocked that one.
    #[tokio::test]
    async fn requests_that_never_yield_delay_only_their_own_tenant() {
        let [evil, a, b, good, operator] = accounts();
        let tasks = Tasks::new();
        let gate = Arc::new(RwLock::new(()));
        let started = Arc::new(AtomicUsize::new(0));

        // Each hostile request blocks its thread until this lock is released.
        let closed = gate.write().unwrap();
        let hostile = [&evil, &a, &b].into_iter().cycle().take(99).map(|account| {
            let gate = Arc::clone(&gate);
            let started = Arc::clone(&started);
            account.run(&tasks, async move {
                started.fetch_add(1, Ordering::Relaxed);
                drop(gate.read());
            })
        });

        let others = async {
            while started.load(Ordering::Relaxed) < 2 {
                tokio::task::yield_now().await;
            }
            good.run(&tasks, tokio::time::sleep(Duration::from_millis(1))).await;
            operator.run(&tasks, tokio::task::yield_now()).await;
            assert_eq!(started.load(Ordering::Relaxed), 2);
            drop(closed);
        };

        tokio::join!(join_all(hostile), others);
        assert_eq!(started.load(Ordering::Relaxed), 99);
    }
}
