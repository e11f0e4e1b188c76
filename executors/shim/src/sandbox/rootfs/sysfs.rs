//! The `/sys` of a task, from which runtimes such as the JVM and DuckDB learn their processors and limits. See
//! sysfs(5) and cgroups(7).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::MountOp;
use super::plan::{Phase, Plan, c_string, look_up};
use super::system::DATA_ONLY_FLAGS;
use crate::cgroup::CgroupSet;
use crate::fault::if_visible;

const CGROUP_DIR: &str = "/sys/fs/cgroup";
/// The JVM ignores all v1 limits unless its mount table also has these hierarchies.
const JVM_CONTROLLERS: [&str; 2] = ["cpuacct", "cpuset"];
/// The v1 controllers that programs read.
const VISIBLE_CONTROLLERS: [&str; 4] = ["cpu", "cpuacct", "memory", "pids"];
/// The directories that describe the processors and their memory.
const PROCESSOR_DIRS: [&str; 3] =
    ["/sys/devices/system/cpu", "/sys/devices/system/node", "/sys/kernel/mm/transparent_hugepage"];
/// The directories that Docker hides too.
const MASKED_DIRS: [&str; 2] = ["/sys/firmware", "/sys/devices/virtual/powercap"];

/// Returns the cgroups that have a task's limits, each with its mount point in the sandbox.
fn cgroup_mounts(cgroups: &CgroupSet) -> Vec<(&Path, PathBuf)> {
    if cgroups.v1.is_empty() {
        return cgroups.unified.iter().map(|cgroup| (cgroup.as_path(), CGROUP_DIR.into())).collect();
    }
    let mount = |name| Some((cgroups.v1.get(name)?.as_path(), Path::new(CGROUP_DIR).join(name)));
    VISIBLE_CONTROLLERS.into_iter().filter_map(mount).collect()
}

impl Plan {
    pub(super) fn processor_info(&mut self) -> io::Result<()> {
        PROCESSOR_DIRS.iter().try_for_each(|dir| self.bind_read_only(Path::new(dir)))
    }

    /// Mounts a whole sysfs, which shows the interfaces of the task's own network.
    pub(super) fn sysfs(&mut self) -> io::Result<()> {
        self.dir(Path::new("/sys"))?;
        let at = self.staged_path(Path::new("/sys"))?;
        self.root.read_only.push(MountOp::Mount { kind: c"sysfs", at, flags: DATA_ONLY_FLAGS, options: c"" });
        self.root.visible.push("/sys".into());

        for dir in MASKED_DIRS.map(Path::new) {
            if look_up(dir)?.is_some() {
                self.cover(dir)?;
            }
        }
        Ok(())
    }

    /// Mounts the task's own cgroups read-only, and no others.
    pub(super) fn own_cgroups(&mut self, cgroups: &CgroupSet) -> io::Result<()> {
        if cgroups.is_empty() {
            return Ok(());
        }
        let top = Path::new(CGROUP_DIR);
        if self.is_visible(top) {
            self.cover(top)?
        } else {
            self.dir(top)?
        }

        for (cgroup, at) in cgroup_mounts(cgroups) {
            self.root.read_only.push(MountOp::Dir(self.staged_path(&at)?));
            self.bind(cgroup, &at, Phase::ReadOnly)?;
        }

        if cgroups.v1.is_empty() {
            return Ok(());
        }

        // The task shares these cgroups with the agent, so their contents are hidden.
        for controller in JVM_CONTROLLERS.into_iter().filter(|name| !cgroups.v1.contains_key(*name)) {
            let Some(cgroup) = inherited_cgroup(controller)? else { continue };
            let dir = top.join(controller);
            let at = self.staged_path(&dir)?;
            self.root
                .read_only
                .extend([MountOp::Dir(at.clone()), MountOp::Bind { from: c_string(&cgroup)?, at }]);
            self.cover(&dir)?;
        }
        Ok(())
    }

    fn cover(&mut self, dir: &Path) -> io::Result<()> {
        self.root.read_only.push(MountOp::empty_tmpfs(self.staged_path(dir)?));
        Ok(())
    }
}

/// Returns the directory of this process's cgroup, if the controller has a v1 hierarchy to itself.
fn inherited_cgroup(controller: &str) -> io::Result<Option<PathBuf>> {
    let Some(memberships) = if_visible(fs::read_to_string("/proc/self/cgroup"))? else { return Ok(None) };
    let separator = format!(":{controller}:/");
    let Some((_, path)) = memberships.lines().find_map(|line| line.split_once(&separator)) else {
        return Ok(None);
    };

    let hierarchy = Path::new(CGROUP_DIR).join(controller);
    for dir in [hierarchy.join(path), hierarchy] {
        if look_up(&dir)?.is_some() {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}
