//! Disconnect timeouts of containers. A separate process enforces them, so they apply even if no agent runs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use berth_shim::cgroup::CgroupSet;
use berth_shim::fault;
use berth_shim::monitor::{self, MONITOR_FLAG};
use berth_shim::process::Process;
use berth_shim::record::{ContainerTimeout, Record};

use crate::cgroups::Mounts;
use crate::cgroups::containers::find_freezer;
use crate::executor::Launch;

/// Configuration of the process that enforces disconnect timeouts.
#[derive(Debug, Clone)]
pub struct DisconnectConfig {
    /// The binary that acts as a shim when its first argument is `__shim`.
    pub shim_program: PathBuf,
    /// Directory of the timeout records, private to this agent.
    pub dir: PathBuf,
}

impl DisconnectConfig {
    /// Writes the file that records a container's disconnect timeout. Called before the container starts, and
    /// again once its init process and its cgroups are known.
    pub(super) fn register(
        &self,
        launch: &Launch,
        container: &str,
        init: Option<Process>,
        cgroups: CgroupSet,
    ) -> io::Result<()> {
        let Some(spec) = launch.disconnect_spec() else { return Ok(()) };
        let record = ContainerTimeout {
            container: container.to_owned(),
            dir: launch.dir.clone(),
            init,
            cgroups,
            spec,
        };
        record.write_atomically(&monitor::timeout_file(&self.dir, container))
    }

    /// Returns a container's cgroups if it is frozen.
    pub(super) fn frozen_cgroups(&self, container: &str) -> io::Result<Option<CgroupSet>> {
        let Some(record) = ContainerTimeout::find(&monitor::timeout_file(&self.dir, container))? else {
            return Ok(None);
        };
        Ok(record.cgroups.is_frozen()?.then_some(record.cgroups))
    }

    /// Removes the timeout record of an exited container.
    pub(super) fn unregister(&self, container: &str) {
        // Ignore errors. The process that enforces the timeouts also removes this file once the container no
        // longer exists.
        let _ = fs::remove_file(monitor::timeout_file(&self.dir, container));
    }
}

/// Returns the cgroups through which the running container `id` can be frozen. They are empty if it cannot be.
pub(super) fn freezer_of(id: &str, init: Process) -> io::Result<CgroupSet> {
    let memberships = fault::if_available(fs::read_to_string(format!("/proc/{}/cgroup", init.pid)))?;
    let mounts = fault::if_available(Mounts::read().map_err(io::Error::other))?;
    Ok(find_freezer(&mounts.unwrap_or_default(), &memberships.unwrap_or_default(), id))
}

/// Handle to the process that enforces disconnect timeouts.
#[derive(Debug, Default)]
pub(super) struct DisconnectEnforcer {
    /// The child process, if this agent spawned it and therefore must reap it.
    child: Option<Child>,
}

impl DisconnectEnforcer {
    /// Spawns the process unless it is already running.
    pub(super) fn ensure_running(&mut self, config: &DisconnectConfig, socket: &Path) {
        self.reap();
        if let Err(error) = fs::create_dir_all(&config.dir) {
            return tracing::error!(%error, "cannot create the directory for container disconnect timeouts");
        }
        if monitor::is_monitored(&config.dir) {
            return;
        }
        let started = Command::new(&config.shim_program)
            .args([berth_shim::SHIM, MONITOR_FLAG])
            .args([&config.dir, socket])
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        match started {
            Ok(child) => self.child = Some(child),
            Err(error) => {
                tracing::error!(%error, "cannot start the disconnect enforcer; container disconnect timeouts apply only while \
             the agent is running")
            }
        }
    }

    /// Reaps the process if it has exited.
    pub(super) fn reap(&mut self) {
        self.child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
    }
}
