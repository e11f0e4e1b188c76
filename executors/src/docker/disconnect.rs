//! Disconnect timeouts of containers. A separate process enforces them, so they apply even if no agent runs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use berth_shim::disconnect::containers::{self, LEASHES};
use berth_shim::process::Process;
use berth_shim::record::{ContainerTimeout, Record};

use crate::executor::Launch;

/// How leashes are kept.
#[derive(Debug, Clone)]
pub struct DisconnectConfig {
    /// The program that is a shim when its first argument is `__shim`.
    pub shim_program: PathBuf,
    /// The directory of the leashes. Only this agent uses it.
    pub dir: PathBuf,
}

impl DisconnectConfig {
    /// Writes the leash of a container that is about to start, and once more when its first process is known.
    pub(super) fn put_on(&self, launch: &Launch, container: &str, init: Option<Process>) -> io::Result<()> {
        let Some(order) = launch.leash_order() else { return Ok(()) };
        let leash =
            ContainerTimeout { container: container.to_owned(), dir: launch.dir.clone(), init, order };
        leash.write_atomically(&containers::file_of(&self.dir, container))
    }

    /// Removes the leash of a container that is over.
    pub(super) fn take_off(&self, container: &str) {
        // If the file stays, the process that keeps it removes it once the engine does not know the
        // container.
        let _ = fs::remove_file(containers::file_of(&self.dir, container));
    }
}

/// The process that keeps the leashes.
#[derive(Debug, Default)]
pub(super) struct DisconnectEnforcer {
    /// The process that this agent has started, to be reaped when it ends.
    child: Option<Child>,
}

impl DisconnectEnforcer {
    /// Starts the process if there is none.
    pub(super) fn ensure(&mut self, config: &DisconnectConfig, socket: &Path) {
        self.reap();
        if let Err(error) = fs::create_dir_all(&config.dir) {
            return tracing::error!(%error, "leashes of containers cannot be kept");
        }
        if containers::are_kept(&config.dir) {
            return;
        }
        let started = Command::new(&config.shim_program)
            .args([berth_shim::SHIM, LEASHES])
            .args([&config.dir, socket])
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        match started {
            Ok(child) => self.child = Some(child),
            Err(error) => tracing::error!(%error, "leashes of containers hold only while the agent runs"),
        }
    }

    /// Reaps the process if it has ended.
    pub(super) fn reap(&mut self) {
        self.child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
    }
}
