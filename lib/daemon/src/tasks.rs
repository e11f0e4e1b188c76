//! Supervision of the process's async tasks and threads (unrelated to the tasks of a job). All spawning goes
//! through this module.
//!
//! Each task has a name and a failure policy. One token cancels them all. Shutdown waits for them up to a
//! deadline and reports any that are still running.
//!
//! Panics are bugs and are not recovered from. A daemon aborts on every panic ([`crate::panics`]). Only a test that
//! embeds a server unwinds, and there this module aborts unless the task has [`OnFailure::Log`].

mod outcome;
mod process;
mod running;

pub use outcome::{Failure, Outcome, ShutdownTimeout, with_causes};

use std::any::Any;
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use self::process::Process;
use self::running::Running;

/// The effect of a task's failure on the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// Log the failure and continue. Use this for connections, requests and watchers.
    Log,
    /// The task is critical. Its failure is recorded ([`Tasks::failure`]) and starts a graceful shutdown, and
    /// a panic aborts the process.
    StopProcess,
}

/// A group of tasks with one cancellation token. Cheap to clone.
#[derive(Clone)]
pub struct Tasks {
    tracker: TaskTracker,
    token: CancellationToken,
    running: Arc<Running>,
    process: Arc<Process>,
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").field("running", &self.names()).finish_non_exhaustive()
    }
}

impl Default for Tasks {
    fn default() -> Self {
        Self::new()
    }
}

impl Tasks {
    /// Creates the root group. Call this once, in `main`.
    #[must_use]
    pub fn new() -> Self {
        let token = CancellationToken::new();
        Self {
            tracker: TaskTracker::new(),
            token: token.clone(),
            running: Arc::default(),
            process: Arc::new(Process::new(token)),
        }
    }

    /// Creates a child group, which is cancelled with its parent but can also be shut down on its own. A
    /// daemon orders its shutdown by stopping one group after another. The parent does not wait for a child
    /// group's tasks.
    #[must_use]
    pub fn group(&self) -> Self {
        Self {
            tracker: TaskTracker::new(),
            token: self.token.child_token(),
            running: Arc::default(),
            process: Arc::clone(&self.process),
        }
    }

    /// Returns the group's cancellation token.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// Returns a token that is cancelled with the group and can also be cancelled on its own.
    #[must_use]
    pub fn child_token(&self) -> CancellationToken {
        self.token.child_token()
    }

    /// Cancels the group without waiting for its tasks.
    pub fn begin_shutdown(&self) {
        self.token.cancel();
    }

    /// Waits until the group is cancelled by a signal, [`Tasks::begin_shutdown`] or a failed task.
    pub async fn stopping(&self) {
        self.token.cancelled().await;
    }

    /// Returns the failure that triggered the shutdown, from any group.
    #[must_use]
    pub fn failure(&self) -> Option<Failure> {
        self.process.failure().cloned()
    }

    /// Spawns a task, which should exit promptly once the group's token is cancelled. Dropping the handle
    /// detaches it.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn spawn<F>(&self, name: &'static str, on_failure: OnFailure, future: F) -> JoinHandle<()>
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        // Register the task before spawning it, so that it cannot finish before it is registered.
        let guard = self.running.register(name);
        let id = guard.id;
        let process = Arc::clone(&self.process);

        let supervised = async move {
            let _guard = guard;
            let result = catch_panic(future).await;
            process.handle_exit(name, on_failure, result);
        };

        let span = tracing::info_span!("task", name);
        let join = start(self.tracker.track_future(supervised.instrument(span)));
        self.running.set_abort_handle(id, join.abort_handle());
        join
    }

    /// Like [`Tasks::spawn`], but drops the future when the group is cancelled, so it need not watch the
    /// token.
    pub fn spawn_until_stop<F>(&self, name: &'static str, on_failure: OnFailure, work: F)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        let stop = self.token();
        self.spawn(name, on_failure, async move { stop.run_until_cancelled(work).await });
    }

    /// Runs short, blocking work on the runtime's thread pool. [`Tasks::shutdown`] waits for it.
    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let guard = self.running.register(name);
        self.tracker.spawn_blocking(move || {
            let _guard = guard;
            work()
        })
    }

    /// Spawns an OS thread for blocking work. An error starts a graceful shutdown, and a panic aborts the
    /// process. Linux truncates the name to 15 bytes.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub fn spawn_thread<F, T>(&self, name: &'static str, work: F) -> io::Result<()>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Outcome,
    {
        let guard = self.running.register(name);
        let tracked = self.tracker.token();
        let process = Arc::clone(&self.process);

        let run = move || {
            // The thread counts as running until it drops these two guards.
            let _tracked = tracked;
            let _guard = guard;
            let result = catch_unwind(AssertUnwindSafe(work));
            process.handle_exit(name, OnFailure::StopProcess, result);
        };

        std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
        Ok(())
    }

    /// Spawns a task that runs for the life of the process. [`Tasks::shutdown`] does not wait for it.
    pub(crate) fn spawn_untracked(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let process = Arc::clone(&self.process);
        start(async move { process.handle_exit(name, OnFailure::Log, catch_panic(future).await) });
    }

    /// Cancels the group and waits for its tasks, aborting any that miss the deadline.
    ///
    /// # Errors
    /// Returns [`ShutdownTimeout`] with the names of the tasks that missed the deadline.
    pub async fn shutdown(&self, deadline: Duration) -> Result<(), ShutdownTimeout> {
        self.token.cancel();
        self.tracker.close();
        if tokio::time::timeout(deadline, self.tracker.wait()).await.is_ok() {
            return Ok(());
        }

        let names = self.running.abort_all();
        if names.is_empty() {
            // The last task finished just after the timeout.
            return Ok(());
        }
        Err(ShutdownTimeout { names, waited: deadline })
    }

    /// Returns the names of the running tasks and threads, in spawn order.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        self.running.names()
    }
}

/// Runs a future to completion, catching any panic.
async fn catch_panic<F: Future>(future: F) -> Result<F::Output, Box<dyn Any + Send>> {
    let mut future = Box::pin(future);
    // `AssertUnwindSafe` holds because the future is never polled again after a panic.
    poll_fn(move |context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

#[expect(clippy::disallowed_methods, reason = "this is the only place where spawning directly is allowed")]
fn start<F: Future<Output = ()> + Send + 'static>(future: F) -> JoinHandle<()> {
    tokio::spawn(future)
}

#[cfg(test)]
mod tests;
