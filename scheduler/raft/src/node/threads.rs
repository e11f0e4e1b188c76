//! Thread startup and fatal errors. A panic on any of a member's threads aborts the process.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Config, Fatal, StartError};
use crate::transport::Tasks;

/// The node thread decodes raft messages with a recursive parser, which needs a large stack.
const STACK_BYTES: usize = 8 << 20;

/// Ends a member, and keeps the reason.
#[derive(Debug, Clone)]
pub(super) struct End {
    pub(super) fatal: Arc<OnceLock<Fatal>>,
    pub(super) shutdown: CancellationToken,
}

impl End {
    /// Ends the member for this reason. Only the first reason is kept.
    pub(super) fn with(&self, fatal: Fatal) {
        tracing::error!(error = &fatal as &dyn std::error::Error, "this member stops");
        let _ = self.fatal.set(fatal);
        self.shutdown.cancel();
    }

    pub(super) fn has_come(&self) -> bool {
        self.shutdown.is_cancelled()
    }
}

pub(super) fn start(name: &str, body: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    let title = name.to_owned();
    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(move || {
            if catch_unwind(AssertUnwindSafe(body)).is_err() {
                tracing::error!(thread = title, "a thread of the consensus has panicked; the process ends");
                std::process::abort();
            }
        })
        .map_err(StartError::Thread)
}

/// Starts the thread that serves connections to other members, and moves the listener to its runtime. The thread
/// ends after the shutdown, with its last task.
///
/// On the server's runtime, a heartbeat would queue behind thousands of agents (`docs/adr/0047`).
pub(super) fn start_peers(
    config: &Config,
    listener: TcpListener,
) -> Result<(JoinHandle<()>, Tasks, TcpListener), StartError> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(StartError::Thread)?;
    let (shutdown, tracker) = (config.shutdown.clone(), TaskTracker::new());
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
    let listener = {
        let _context = tasks.runtime.enter();
        listener.into_std().and_then(TcpListener::from_std).map_err(StartError::Thread)?
    };
    Ok((thread, tasks, listener))
}
