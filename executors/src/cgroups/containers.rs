//! One parent cgroup for all containers, which limits their processes together (`docs/design/agent.md#shares-of-a-node`).
//!
//! The engine creates each container's cgroup below it. There is no level for tenants, because the engine uses
//! the same parent for every controller, and CPU time would no longer follow the tasks' requests.

use std::fs;
use std::path::Path;

use berth_shim::cgroup::CgroupSet;

use super::tenants::host_pids;
use super::{Error, Mode, Mounts, controllers};
use crate::networks::run_tool;

/// The parent for an engine that writes to the cgroup file system itself.
const CGROUP: &str = "berth-containers";
/// The parent for an engine that uses systemd. A dash in the name would nest it in another slice.
const SLICE: &str = "berth_containers.slice";

/// Returns the limit for all containers. Added to the half that a tenant's `exec` tasks get, it leaves an
/// eighth of the host's PIDs.
fn total_pids_max() -> Result<u64, Error> {
    Ok(host_pids()? / 8 * 3)
}

/// Returns the most processes and threads that one container can have.
pub(crate) fn pids_max() -> Result<u64, Error> {
    Ok(total_pids_max()? / 2)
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
    controllers::limit_pids(&group, total_pids_max()?)?;
    Ok(format!("/{CGROUP}"))
}

/// Like [`limit_cgroup`], for the `systemd` driver. systemd would overwrite a limit that it did not set.
pub(crate) fn limit_slice() -> Result<String, Error> {
    let limit = format!("TasksMax={}", total_pids_max()?);
    run_tool("systemctl", &["set-property", "--runtime", SLICE, &limit], "").map_err(Error::Systemctl)?;
    Ok(SLICE.to_owned())
}

/// Returns the cgroup through which the container `id` can be frozen, given the `/proc/<pid>/cgroup` of its init.
///
/// Only a path with the container's ID counts. In a hierarchy that the engine does not manage, the container shares the
/// engine's own cgroup.
pub fn find_freezer(mounts: &Mounts, memberships: &str, id: &str) -> CgroupSet {
    let path_in = |controller: &str| {
        memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let is_match = controllers.split(',').any(|name| name == controller) && path.contains(id);
            is_match.then_some(path)
        })
    };

    let mut cgroups = CgroupSet::default();
    if let Some((mount, path)) = mounts.unified.as_ref().zip(path_in("")) {
        cgroups.unified = Some(mount.join(path));
    } else if let Some((mount, path)) = mounts.v1.get("freezer").zip(path_in("freezer")) {
        cgroups.v1.insert("freezer".to_owned(), mount.join(path));
    }
    cgroups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freezes_only_a_cgroup_of_the_container_itself() {
        let v1 = [("freezer".to_owned(), "/v1".into())].into();
        let mounts = Mounts { unified: Some("/v2".into()), v1, ..Mounts::default() };
        for (memberships, expected) in [
            ("0::/a.slice/docker-c0ffee.scope\n", Some("/v2/a.slice/docker-c0ffee.scope")),
            ("6:freezer:/a/c0ffee\n0::/containerd.service\n", Some("/v1/a/c0ffee")),
            ("7:pids:/a/c0ffee\n6:freezer:/\n0::/\n", None),
        ] {
            assert_eq!(find_freezer(&mounts, memberships, "c0ffee").paths().next(), expected.map(Path::new));
        }
    }
}
