//! Keeps an agent that runs in a container, and its tasks, inside that container's v2 cgroup (`docs/design/agent.md`).
//!
//! ```text
//! <the container's cgroup>/
//!   berth-main/     the container's own processes, including the agent
//!   <root>/         the cgroups of shims and tasks
//! ```
//! A v2 cgroup that has processes cannot enable controllers for its children, which is why the container's processes
//! move. See "no internal processes" in cgroups(7). With v1, runtimes mount the container's cgroup as the root of each
//! hierarchy, so nothing has to be done.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use berth_shim::fault;
use nix::errno::Errno;

use super::{Error, Mode, Mounts, controllers};

/// The child of the container's cgroup that takes over its processes.
const MAIN: &str = "berth-main";
/// The inode number of the host's PID namespace, `PROC_PID_INIT_INO` in the kernel.
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
/// Exists if systemd is the init. See sd_booted(3).
const SYSTEMD: &str = "/run/systemd/system";
/// How often the processes are listed. One that forks during a pass leaves a child behind.
const PASSES_MAX: usize = 10;

/// Moves the processes of this container to a child of its cgroup. From then on, [`detect`](super::detect) takes its
/// `root` as relative to the container's cgroup. Does nothing outside a container, or without cgroup v2.
///
/// # Errors
/// Fails if the cgroups cannot be read or changed, as in a container without privileges.
pub fn nest_in_container() -> Result<(), Error> {
    let mounts = Mounts::read()?;
    let (Ok(Mode::V2), Some(mount)) = (mounts.mode(), &mounts.unified) else { return Ok(()) };
    let own = mount.join(own_cgroup()?);
    if own.ends_with(MAIN)
        || !is_container(&own).map_err(|source| Error::Read { path: own.clone(), source })?
    {
        return Ok(());
    }

    let main = own.join(MAIN);
    fs::create_dir_all(&main).map_err(|source| Error::Create { path: main.clone(), source })?;

    // Once the controllers are enabled, the kernel keeps new processes, such as those of `docker exec`, out of `own`.
    let mut enabled = Ok(());
    for _ in 0..PASSES_MAX {
        move_processes(&own, &main)?;
        enabled = controllers::enable_for_tasks(&own);
        if enabled.is_ok() {
            break;
        }
    }
    enabled
}

fn move_processes(from: &Path, to: &Path) -> Result<(), Error> {
    // A process outside this PID namespace is listed as 0, and cannot be moved.
    let listed = controllers::read(from, "cgroup.procs")?;
    for pid in listed.lines().filter(|pid| *pid != "0") {
        match fs::write(to.join("cgroup.procs"), pid) {
            Err(source) if fault::errno_of(&source) != Some(Errno::ESRCH) => {
                return Err(Error::Move { path: to.to_owned(), source });
            }
            // The process may have exited since it was listed.
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the path of the agent's `root` cgroup relative to the mount points.
pub(super) fn resolve(root: &str, mode: Mode) -> Result<PathBuf, Error> {
    let root = Path::new(root.trim_start_matches('/'));
    if mode != Mode::V2 {
        return Ok(root.to_owned());
    }

    let own = own_cgroup()?;
    Ok(if own.ends_with(MAIN) { own.with_file_name(root) } else { root.to_owned() })
}

/// Returns this process's v2 cgroup, relative to the mount point.
fn own_cgroup() -> Result<PathBuf, Error> {
    let memberships = controllers::read(Path::new("/proc/self"), "cgroup")?;
    Ok(memberships.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default().into())
}

/// Returns true if this process, whose cgroup is the directory `own`, is in a container without a service manager.
fn is_container(own: &Path) -> io::Result<bool> {
    if fs::metadata("/proc/self/ns/pid")?.ino() == INITIAL_PID_NAMESPACE || berth_durable::exists(SYSTEMD)? {
        return Ok(false);
    }

    // Only the host's root cgroup lacks this file. It may have both processes and children with controllers.
    berth_durable::exists(own.join("cgroup.type"))
}
