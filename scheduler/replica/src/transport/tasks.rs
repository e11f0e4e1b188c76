//! The one place where the transport starts tasks.

use std::future::Future;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Starts and ends the transport's asynchronous tasks.
#[derive(Debug, Clone)]
pub struct Tasks {
    pub runtime: Handle,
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

    /// Runs blocking work, such as disk access, outside the asynchronous tasks.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // The panic hook has already reported a panic. Here it counts as no answer.
        self.tracker.spawn_blocking_on(work, &self.runtime).await.ok()
    }
}
