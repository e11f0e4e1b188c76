//! One parent cgroup for all containers, which limits their processes together (`docs/adr/0086`).
//!
//! The engine creates each container's cgroup below it. There is no level for tenants, because the engine uses
//! the same parent for every controller, and CPU time would no longer follow the tasks' requests.

use std::fs;
use std::path::Path;

use super::tenants::host_pids;
use super::{Error, Mode, Mounts, controllers};
use crate::networks::run_tool;

/// The parent for an engine that writes to the cgroup file system itself.
const CGROUP: &str = "berth-containers";
/// The parent for an engine that uses systemd. A dash in the name would nest it in another slice.
const SLICE: &str = "berth_containers.slice";

/// Returns the limit for all containers. Added to the half that a tenant's `exec` tasks get, it leaves an
/// eighth of the host's PIDs.
fn total_pids_max() -> u64 {
    host_pids() / 8 * 3
}

/// Returns the most processes and threads that one container can have.
pub(crate) fn pids_max() -> u64 {
    total_pids_max() / 2
}

/// Limits the parent for the engine's `cgroupfs` driver, and returns its name for the engine. Requires root.
pub(crate) fn limit_cgroup() -> Result<String, Error> {
    let mounts = Mounts::read()?;
    let root = match mounts.mode().map_err(Error::Unavailable)? {
        Mode::V2 => mounts.unified.as_deref(),
        Mode::V1 | Mode::Hybrid => mounts.v1.get("pids").map(Path::new),
    };
    let group = root.expect("the controller is required in every mode").join(CGROUP);
    fs::create_dir_all(&group).map_err(|source| Error::Create { path: group.clone(), source })?;
    controllers::limit_pids(&group, total_pids_max())?;
    Ok(format!("/{CGROUP}"))
}

/// Like [`limit_cgroup`], for the `systemd` driver. systemd would overwrite a limit that it did not set.
pub(crate) fn limit_slice() -> Result<String, Error> {
    let limit = format!("TasksMax={}", total_pids_max());
    run_tool("systemctl", &["set-property", "--runtime", SLICE, &limit], "").map_err(Error::Unavailable)?;
    Ok(SLICE.to_owned())
}
