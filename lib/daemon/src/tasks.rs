//! The one place that starts asynchronous tasks and threads of the process. These are not the tasks of a job.
//!
//! Each task has a name, and its owner says what its failure means. One token cancels all of them. A stop
//! waits for them up to a deadline, and names those that are late.
//!
//! A panic is a bug, and the process does not recover from it. A release build aborts on every panic. Builds
//! that unwind abort here, unless the task was started with [`OnFailure::Log`].

mod outcome;
mod process;
mod running;

pub use outcome::{Failure, Late, Outcome, with_causes};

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

/// What the failure of a task means for the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// The failure is logged, and everything else goes on. For connections, requests and watchers.
    Log,
    /// The process cannot work without the task. The failure is kept ([`Tasks::failure`]), and the orderly
    /// stop of the whole process begins. A panic aborts the process.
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
    /// The root group of a process. Create it once, in `main`.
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

    /// Creates a group that is cancelled with this one, and that can also be stopped and waited for alone. A
    /// daemon keeps its stop order by stopping one group after another. The parent does not wait for the
    /// tasks of its groups.
    #[must_use]
    pub fn group(&self) -> Self {
        Self {
            tracker: TaskTracker::new(),
            token: self.token.child_token(),
            running: Arc::default(),
            process: Arc::clone(&self.process),
        }
    }

    /// The token that the group's tasks watch.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// A token that is cancelled with the group, and that can be cancelled alone.
    #[must_use]
    pub fn child_token(&self) -> CancellationToken {
        self.token.child_token()
    }

    /// Begins the stop of this group without waiting for it.
    pub fn begin_shutdown(&self) {
        self.token.cancel();
    }

    /// Waits until the stop of this group has begun: by a signal, by [`Tasks::begin_shutdown`], or
    /// by a failed task.
    pub async fn stopping(&self) {
        self.token.cancelled().await;
    }

    /// The first failure that stopped the process, in any group.
    #[must_use]
    pub fn failure(&self) -> Option<Failure> {
        self.process.failure().cloned()
    }

    /// Starts a task. It should end soon after the group's token is cancelled. Dropping the handle lets it go on.
    ///
    /// # Panics
    /// When called outside a tokio runtime.
    pub fn spawn<F>(&self, name: &'static str, on_failure: OnFailure, future: F) -> JoinHandle<()>
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        // Enter the task before it starts, so that its own removal always comes later.
        let guard = self.running.enter(name);
        let id = guard.id;
        let process = Arc::clone(&self.process);
        let watched = async move {
            let _guard = guard;
            let ended = catching(future).await;
            process.settle(name, on_failure, ended);
        };
        let span = tracing::info_span!("task", name);
        let join = start(self.tracker.track_future(watched.instrument(span)));
        self.running.can_abort(id, join.abort_handle());
        join
    }

    /// Like [`Tasks::spawn`], for work that watches no token: it is dropped when the group stops.
    pub fn spawn_until_stop<F>(&self, name: &'static str, on_failure: OnFailure, work: F)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        let stop = self.token();
        self.spawn(name, on_failure, async move { stop.run_until_cancelled(work).await });
    }

    /// Starts an OS thread for work that blocks. An error of `work` begins the stop of the process; a panic
    /// aborts the process. Linux shows the first 15 bytes of the name.
    ///
    /// # Errors
    /// When the system cannot start another thread.
    pub fn spawn_thread<F, T>(&self, name: &'static str, work: F) -> io::Result<()>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Outcome,
    {
        let guard = self.running.enter(name);
        let tracked = self.tracker.token();
        let process = Arc::clone(&self.process);
        let run = move || {
            let (_tracked, _guard) = (tracked, guard);
            let ended = catch_unwind(AssertUnwindSafe(work));
            process.settle(name, OnFailure::StopProcess, ended);
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(run).map(|_| ())
    }

    /// Starts a task that lives as long as the process. [`Tasks::shutdown`] does not wait for it.
    pub(crate) fn spawn_untracked(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let process = Arc::clone(&self.process);
        start(async move { process.settle(name, OnFailure::Log, catching(future).await) });
    }

    /// Cancels the group and waits for its tasks. Tasks that are late are aborted and named.
    ///
    /// # Errors
    /// [`Late`] when `deadline` passes first.
    pub async fn shutdown(&self, deadline: Duration) -> Result<(), Late> {
        self.token.cancel();
        self.tracker.close();
        if tokio::time::timeout(deadline, self.tracker.wait()).await.is_ok() {
            return Ok(());
        }
        let names = self.running.abort_all();
        if names.is_empty() {
            // The last task ended between the timeout and this line.
            return Ok(());
        }
        Err(Late { names, waited: deadline })
    }

    /// The names of the running tasks and threads, in the order of their start.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        self.running.names()
    }
}

/// Runs a future until it ends or panics.
async fn catching<F: Future>(future: F) -> Result<F::Output, Box<dyn Any + Send>> {
    let mut future = Box::pin(future);
    // Unwind safe in effect: after a panic the future is dropped and never polled again.
    poll_fn(move |context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

#[expect(clippy::disallowed_methods, reason = "the one place that calls it")]
fn start<F: Future<Output = ()> + Send + 'static>(future: F) -> JoinHandle<()> {
    tokio::spawn(future)
}

#[cfg(test)]
mod tests;
