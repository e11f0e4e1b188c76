//! Names the cgroups of agents, and removes the cgroups and network namespaces that they leave behind.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::harness::daemon::signal;

const MOUNT: &str = "/sys/fs/cgroup";
const NETWORKS: &str = "/run/netns";
/// How long to keep trying to remove a cgroup. A killed process can linger in it briefly.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the root cgroup for the agents of a node. `dir` is the directory of the node's cluster, which makes the name
/// unique among concurrent tests. No name is a prefix of another.
pub(crate) fn root_name(dir: &Path, node: &str) -> String {
    let mut hasher = DefaultHasher::new();
    (dir, node).hash(&mut hasher);
    format!("berth-test-{:016x}", hasher.finish())
}

/// Kills all processes in the cgroups whose names start with `prefix`, then removes those cgroups and their
/// agents' networks.
pub(crate) fn remove(prefix: &str) {
    let started = Instant::now();
    for root in roots(prefix) {
        while root.exists() && !remove_tree(&root) && started.elapsed() < TIMEOUT {
            thread::sleep(RETRY_INTERVAL);
        }
    }
    // An agent that never ran a task has firewall rules but no namespace.
    berth_executors::networks::remove(prefix);
    for network in fs::read_dir(NETWORKS).into_iter().flatten().flatten() {
        let name = network.file_name().to_string_lossy().into_owned();
        let owner = name.strip_prefix("berth.").and_then(|name| name.rsplit_once('.'));
        if let Some((owner, _)) = owner.filter(|(owner, _)| owner.starts_with(prefix)) {
            berth_executors::networks::remove(owner);
        }
    }
}

/// The top-level cgroups whose names start with `prefix`: directly under the mount for cgroup v2, or under
/// each hierarchy for v1.
fn roots(prefix: &str) -> Vec<PathBuf> {
    let mount = Path::new(MOUNT);
    let hierarchies = subdirs(mount);
    let all = hierarchies.iter().flat_map(|hierarchy| subdirs(hierarchy)).chain(subdirs(mount));
    all.filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)))
        .collect()
}

/// Kills the processes in a cgroup and removes it, children first. Returns false if the caller must try
/// again.
fn remove_tree(group: &Path) -> bool {
    for pid in fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default().lines() {
        let _ = pid.parse().map(|pid| signal(pid, Signal::SIGKILL));
    }
    let all = subdirs(group).iter().all(|child| remove_tree(child));
    all && fs::remove_dir(group).is_ok()
}

fn subdirs(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return Vec::new() };
    let entries = entries.filter_map(Result::ok);
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}
