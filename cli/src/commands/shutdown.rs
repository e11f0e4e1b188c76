//! Graceful shutdown of the subcommands that serve until they are stopped.

use std::time::Duration;

use berth_daemon::tasks::Tasks;

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// Timeout for the graceful shutdown of a daemon.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a server, which also writes a snapshot of a state that may be large.
#[cfg(feature = "daemons")]
pub(crate) const SERVER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(110);

/// Waits for a signal or a failed background task, then shuts down all tasks.
pub(crate) async fn wait_for_shutdown(tasks: &Tasks, timeout: Duration) -> Result<Exit, Failure> {
    tasks.stopping().await;
    let error = tasks.shutdown(timeout).await;
    if let Some(failure) = tasks.failure() {
        return Err(Failure::other(failure.to_string()));
    }
    error.map_err(|error| Failure::other(error.to_string()))?;
    Ok(Exit::Ok)
}
