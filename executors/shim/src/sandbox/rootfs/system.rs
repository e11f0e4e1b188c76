//! The private `/tmp`, `/proc` and `/dev` of a task.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

use super::MountOp;
use super::plan::{Phase, Plan, c_string, look_up};

/// `/proc` files that expose or control the whole host. They are masked with `/dev/null`.
const MASKED: [&str; 7] =
    ["kcore", "key-users", "keys", "latency_stats", "sched_debug", "sysrq-trigger", "timer_list"];
/// `/proc` files about the whole host that only their permissions protect.
const ROOT_ONLY: [&str; 7] =
    ["kmsg", "kpagecgroup", "kpagecount", "kpageflags", "pagetypeinfo", "slabinfo", "vmallocinfo"];
/// `/proc` directories that configure the host. They are mounted read-only.
const READ_ONLY: [&str; 4] = ["bus", "fs", "irq", "sys"];
/// The devices available to every task.
const DEVICES: [&str; 6] = ["full", "null", "random", "tty", "urandom", "zero"];
/// The standard symlinks in `/dev`.
const DEVICE_LINKS: [(&str, &str); 5] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
];

pub(super) const DATA_ONLY_FLAGS: MsFlags =
    MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);
pub(crate) const TMP: &str = "/tmp";
pub(crate) const SHARED_MEMORY: &str = "/dev/shm";

/// Mounts an empty `/dev/shm` in this process's root directory.
pub(crate) fn mount_shared_memory() -> io::Result<()> {
    Ok(shared_memory(CString::new(SHARED_MEMORY)?).apply()?)
}

fn shared_memory(at: CString) -> MountOp {
    MountOp::Mount { kind: c"tmpfs", at, flags: DATA_ONLY_FLAGS, options: c"mode=1777" }
}

impl Plan {
    /// Masks the `/proc` files that a task could read if it can bypass file permissions.
    pub(super) fn mask_root_only_proc_files(&mut self) -> io::Result<()> {
        self.mask_proc_files(&ROOT_ONLY)
    }

    fn mask_proc_files(&mut self, names: &[&str]) -> io::Result<()> {
        for name in names {
            let path = Path::new("/proc").join(name);
            if look_up(&path)?.is_none() {
                continue;
            }

            let op = MountOp::Bind { from: c"/dev/null".into(), at: self.staged_path(&path)? };
            self.root.read_only.push(op);
        }
        Ok(())
    }

    /// Mounts a private `/tmp`, `/dev/shm` and `/proc`. `/tmp` is backed by the attempt's `tmp` directory,
    /// and the host-wide entries of `/proc` are masked.
    pub(super) fn private_file_systems(&mut self, tmp: &Path) -> io::Result<()> {
        let at = self.writable_mount_point(Path::new(TMP))?;
        self.root.read_only.push(MountOp::Bind { from: c_string(tmp)?, at });

        let at = self.writable_mount_point(Path::new(SHARED_MEMORY))?;
        self.root.read_only.push(shared_memory(at));

        self.proc()
    }

    fn writable_mount_point(&mut self, path: &Path) -> io::Result<CString> {
        self.dir(path)?;
        let at = self.staged_path(path)?;
        self.root.writable_mount_points.push(at.clone());
        Ok(at)
    }

    /// Mounts a `/dev` to which a container can add entries such as `/dev/log`. The sticky bit protects the others.
    pub(super) fn writable_device_dir(&mut self) -> io::Result<()> {
        let at = self.writable_mount_point(Path::new("/dev"))?;
        self.root.read_only.push(shared_memory(at));
        self.dir(Path::new(SHARED_MEMORY))
    }

    pub(super) fn proc(&mut self) -> io::Result<()> {
        let proc = Path::new("/proc");
        let at = self.writable_mount_point(proc)?;
        self.root.read_only.push(MountOp::Mount { kind: c"proc", at, flags: DATA_ONLY_FLAGS, options: c"" });

        self.mask_proc_files(&MASKED)?;
        for name in READ_ONLY {
            let path = proc.join(name);
            if look_up(&path)?.is_some() {
                let staged = self.staged_path(&path)?;
                self.root.read_only.push(MountOp::Bind { from: staged.clone(), at: staged });
            }
        }
        Ok(())
    }

    /// Fills `/dev` with the standard and `extra` devices that the host has, and with private pseudoterminals.
    pub(super) fn devices(&mut self, extra: &[PathBuf]) -> io::Result<()> {
        let standard = DEVICES.iter().map(|name| Path::new("/dev").join(name));
        for path in standard.chain(extra.iter().cloned()) {
            if look_up(&path)?.is_some() {
                self.file(&path)?;
                self.bind(&path, &path, Phase::Devices)?;
            }
        }

        for (at, to) in DEVICE_LINKS {
            self.link(at, to)?;
        }

        let terminals = Path::new("/dev/pts");
        self.dir(terminals)?;
        let at = self.staged_path(terminals)?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        let options = c"newinstance,ptmxmode=0666,mode=0620";
        self.root.devices.push(MountOp::Mount { kind: c"devpts", at, flags, options });
        Ok(())
    }
}
