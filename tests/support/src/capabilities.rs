//! What a host lets the tests do.
//!
//! A user ID says little about that: root in a default container can change users, but can create neither namespaces
//! nor cgroups. So each capability is tried once per process.

use std::path::Path;
use std::process::{self, Command};
use std::sync::OnceLock;
use std::{env, fmt, fs, thread};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

/// The directories in which a root agent finds system programs.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Something that a test needs from its host, beyond running ordinary processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// Running processes as other users, and writing files that belong to them or to the system.
    OtherUsers,
    /// Creating mount and PID namespaces, and mounting file systems.
    Mounts,
    /// Creating ext4, XFS and Btrfs file systems on loop devices.
    LoopDevices,
    /// Creating network namespaces, with routes and firewall rules.
    Networks,
    /// Creating cgroups.
    Cgroups,
    /// Everything with which a root agent isolates tasks: their own users, mounts, networks and cgroups.
    Sandboxes,
}

impl Capability {
    /// Returns true if this process has the capability.
    pub fn is_available(self) -> bool {
        static RESULTS: [OnceLock<bool>; 6] = [const { OnceLock::new() }; 6];
        *RESULTS[self as usize].get_or_init(|| self.probe())
    }

    /// Returns true if this process has the capability. Otherwise, reports that the current test is skipped.
    #[must_use]
    pub fn require(self) -> bool {
        if !self.is_available() {
            self.skip();
        }
        self.is_available()
    }

    /// Reports that the current test is skipped for lack of the capability.
    pub fn skip(self) {
        crate::skip(format_args!("needs {self}"));
    }

    fn probe(self) -> bool {
        use Capability::{Cgroups, LoopDevices, Mounts, Networks, OtherUsers, Sandboxes};

        match self {
            OtherUsers => geteuid().is_root(),
            Mounts => can_mount(),
            LoopDevices => {
                Mounts.is_available()
                    && Path::new("/dev/loop-control").exists()
                    && ["mkfs.ext4", "mkfs.xfs", "mkfs.btrfs"].into_iter().all(is_installed)
            }
            Networks => Mounts.is_available() && can_configure_a_network(),
            Cgroups => can_create_a_cgroup(),
            Sandboxes => [OtherUsers, Networks, Cgroups].into_iter().all(Capability::is_available),
        }
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Capability::OtherUsers => "other users: run as root",
            Capability::Mounts => "mounts: run as root on a host, or in a privileged container",
            Capability::LoopDevices => "loop devices and mkfs: run as root on a host, with --install",
            Capability::Networks => "network namespaces and iptables: run as root on a host, with --install",
            Capability::Cgroups => "writable cgroups: run as root on a host, or in a privileged container",
            Capability::Sandboxes => {
                "sandboxes with cgroups and networks: run as root on a host, with --install"
            }
        })
    }
}

/// Returns true if a root agent refuses to run tasks here, unless its policy sets `no_sandbox` and `host_network`.
pub fn is_root_without_sandboxes() -> bool {
    geteuid().is_root() && !Capability::Sandboxes.is_available()
}

/// Runs a probe on a thread of its own, whose namespaces disappear with it.
fn on_new_thread(probe: fn() -> bool) -> bool {
    thread::spawn(probe).join().expect("a probe does not panic")
}

fn can_mount() -> bool {
    on_new_thread(|| {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).is_ok()
            && mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none).is_ok()
    })
}

fn can_configure_a_network() -> bool {
    on_new_thread(|| {
        let script = "ip link add probe type veth && iptables -w -t nat -A POSTROUTING -j MASQUERADE";
        unshare(CloneFlags::CLONE_NEWNET).is_ok() && succeeds(script)
    })
}

fn can_create_a_cgroup() -> bool {
    // Cgroup v1 has a hierarchy for each controller, and v2 has a single one.
    let hierarchies = ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"].map(Path::new);
    let Some(hierarchy) = hierarchies.into_iter().find(|dir| dir.join("cgroup.procs").exists()) else {
        return false;
    };

    let cgroup = hierarchy.join(format!("berth-capability-{}", process::id()));
    fs::create_dir(&cgroup).is_ok() && fs::remove_dir(&cgroup).is_ok()
}

fn is_installed(program: &str) -> bool {
    env::split_paths(SYSTEM_PATH).any(|dir| dir.join(program).exists())
}

fn succeeds(script: &str) -> bool {
    let output = Command::new("sh").args(["-c", script]).env("PATH", SYSTEM_PATH).output();
    output.is_ok_and(|output| output.status.success())
}
