//! Thread startup and fatal errors. A panic on any of a member's threads aborts the process.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Config, FatalError, StartError};
use crate::transport::Tasks;

/// Stack size of the Raft threads. The node thread decodes Raft messages with a recursive parser, which needs
/// a large stack.
const STACK_BYTES: usize = 8 << 20;

/// Stops a member and records the fatal error.
#[derive(Debug, Clone)]
pub(super) struct StopSignal {
    pub(super) fatal: Arc<OnceLock<FatalError>>,
    pub(super) shutdown: CancellationToken,
}

impl StopSignal {
    /// Stops the member. Only the first error is recorded.
    pub(super) fn fail(&self, fatal: FatalError) {
        tracing::error!(error = &fatal as &dyn std::error::Error, "stopping this server");
        let _ = self.fatal.set(fatal);
        self.shutdown.cancel();
    }

    pub(super) fn has_failed(&self) -> bool {
        self.fatal.get().is_some()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.shutdown.is_cancelled()
    }
}

pub(super) fn start(name: &str, body: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    let thread_name = name.to_owned();
    let abort_on_panic = move || {
        if catch_unwind(AssertUnwindSafe(body)).is_err() {
            tracing::error!(thread = thread_name, "a Raft thread panicked; aborting the process");
            std::process::abort();
        }
    };

    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(abort_on_panic)
        .map_err(StartError::Thread)
}

/// Starts the thread for peer connections and moves the listener to its runtime. The thread exits after
/// shutdown, once all its tasks have finished.
///
/// Peer connections have their own runtime because on the server's runtime, heartbeats would queue behind
/// thousands of agent connections (`docs/design/replication.md#peer-connections`).
pub(super) fn start_peers(
    config: &Config,
    listener: TcpListener,
) -> Result<(JoinHandle<()>, Tasks, TcpListener), StartError> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(StartError::Thread)?;
    let shutdown = config.shutdown.clone();
    let tracker = TaskTracker::new();
    let tasks = Tasks {
        runtime: runtime.handle().clone(),
        server: config.runtime.clone(),
        shutdown: shutdown.clone(),
        tracker: tracker.clone(),
    };

    let thread = start("raft-peers", move || {
        runtime.block_on(async {
            shutdown.cancelled().await;
            tracker.close();
            tracker.wait().await;
        });
    })?;

    // A socket belongs to the runtime that was current when it was registered, so register it again.
    let listener = {
        let _context = tasks.runtime.enter();
        listener.into_std().and_then(TcpListener::from_std).map_err(StartError::Thread)?
    };
    Ok((thread, tasks, listener))
}
