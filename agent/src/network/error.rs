//! The failures of connecting tasks to services.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use berth_executors::networks;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    NotRunning(#[from] NotRunning),
    #[error("cannot reach the service proxy: {0}")]
    Unreachable(#[source] io::Error),
    #[error("cannot save the servers' addresses: {0}")]
    SaveServers(#[source] io::Error),
    #[error("cannot write {}: {source}", path.display())]
    HostsFile { path: PathBuf, source: io::Error },
    #[error("cannot read /etc/hosts: {0}")]
    HostEntries(#[source] io::Error),
    #[error("cannot restore the firewall rules for tasks: {0}")]
    Firewall(#[source] networks::Error),
    #[error(
        "tasks cannot connect to services: {0}; check for firewall rules that block the `berth-*` interfaces"
    )]
    Blocked(#[source] networks::Error),
    #[error(transparent)]
    Setup(#[from] networks::Error),
}

/// Why there is no proxy process. Every caller gets a copy until one has started.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum NotRunning {
    #[error("the service proxy has not started")]
    NotStarted,
    #[error("cannot start the service proxy: {0}")]
    StartFailed(#[source] Arc<io::Error>),
    #[error("the service proxy has stopped")]
    Stopped,
}
