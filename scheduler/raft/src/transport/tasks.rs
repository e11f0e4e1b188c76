//! The one place where the transport starts tasks.

use std::future::Future;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// Starts and ends the transport's asynchronous tasks.
#[derive(Debug, Clone)]
pub struct Tasks {
    /// The transport's own runtime. Heartbeats pass through it, so nothing that takes long may run on it.
    pub runtime: Handle,
    /// The runtime of the server, with all its clients and agents.
    pub server: Handle,
    pub shutdown: CancellationToken,
    /// Counts the tasks, so that a stop can wait for their end.
    pub tracker: TaskTracker,
}

impl Tasks {
    /// Starts an asynchronous task of the transport. No other function does. The shutdown ends the task at
    /// once; raft repeats what is lost.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.tracker.spawn_on(
            async move {
                shutdown.run_until_cancelled(task).await;
            },
            &self.runtime,
        );
    }

    /// Runs work for the server on the server's runtime. Dropping the future ends the work. Returns `None` at
    /// the shutdown.
    pub(crate) async fn at_server<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let work = self.shutdown.clone().run_until_cancelled_owned(work);
        AbortOnDropHandle::new(self.tracker.spawn_on(work, &self.server)).await.ok().flatten()
    }

    /// Runs blocking work, such as disk access, outside the asynchronous tasks.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // The panic hook has already reported a panic. Here it counts as no answer.
        self.tracker.spawn_blocking_on(work, &self.runtime).await.ok()
    }
}
