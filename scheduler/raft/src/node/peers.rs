//! The peers thread. It serves the connections to other members.
//!
//! A runtime serves its tasks in turn. On the server's runtime, a heartbeat would wait behind thousands of agents,
//! and the followers would elect another leader because this one is busy.

use std::thread::JoinHandle;

use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio_util::task::TaskTracker;

use super::{Config, StartError, threads};
use crate::transport::Tasks;

/// Starts the thread, and moves the listener to its runtime. The thread ends after the shutdown, with its last task.
pub(super) fn start(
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
    let thread = threads::start("raft-peers", move || {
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
