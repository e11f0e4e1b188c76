//! The root filesystem of a task: read-only bind mounts of the host's system directories, and the task's writable
//! directories. See mount_namespaces(7) and pivot_root(2).
//!
//! The shim builds a plan, and the task's init executes it in its new mount namespace.

mod plan;
mod sysfs;
mod system;

use std::ffi::{CStr, CString};
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::{chdir, fchdir, geteuid, mkdir, pivot_root, symlinkat};

use crate::layout::{
    PROGRESS_SOCKET, PROJECT_IN_SANDBOX, SECRETS_IN_SANDBOX, SOCKET_IN_SANDBOX, TASK_DIR,
    TASK_DIR_IN_SANDBOX, TMP_DIR, VENV_IN_SANDBOX, WORK_DIR,
};
use crate::record::{LaunchSpec, SandboxSpec};
use crate::sandbox::idmap::{DetachedMount, OwnerMounts};
use crate::sys::{self, MountAttributes};

use plan::{Phase, Plan};
pub(super) use plan::{is_host_dir, look_up};
pub(crate) use system::{SHARED_MEMORY, TMP, mount_shared_memory};

/// Host paths that every task sees if they exist: binaries, libraries, and configuration such as CA
/// certificates and time zones.
const HOST_SYSTEM_PATHS: [&str; 9] =
    ["/usr", "/etc", "/opt", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32"];
/// The part of the host's system directories that a dynamically linked network client needs. All of it is
/// public.
const MINIMAL_SYSTEM_PATHS: [&str; 15] = [
    "/usr/lib",
    "/usr/lib64",
    "/lib",
    "/lib64",
    "/usr/share/ca-certificates",
    "/usr/local/share/ca-certificates",
    "/usr/share/zoneinfo",
    "/etc/ssl/certs",
    "/etc/pki/tls/certs",
    "/etc/pki/ca-trust/extracted",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/group",
];

/// A failed system call during the assembly of a root file system.
#[derive(Debug, thiserror::Error)]
#[error("cannot {call} {path}: {errno}")]
pub(crate) struct Error {
    call: &'static str,
    /// The path in the sandbox.
    path: String,
    #[source]
    pub(super) errno: Errno,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        io::Error::other(error)
    }
}

/// A directory of one attempt, and its place in the sandbox.
#[derive(Debug)]
pub(crate) struct TaskDir {
    pub(crate) source: PathBuf,
    pub(crate) target: &'static str,
    pub(crate) is_read_only: bool,
}

/// Returns the directories of the attempt in `dir` that its task sees.
pub(crate) fn task_dirs(spec: &LaunchSpec, dir: &Path) -> Vec<TaskDir> {
    let writable = |name, target| TaskDir { source: dir.join(name), target, is_read_only: false };
    let mut dirs = vec![writable(TMP_DIR, TMP), writable(TASK_DIR, TASK_DIR_IN_SANDBOX)];
    if spec.project.is_some() {
        dirs.push(writable(WORK_DIR, PROJECT_IN_SANDBOX));
    }
    if let Some(secrets) = &spec.secrets {
        // All tasks share the tmpfs, and the agent replaces tokens in this directory.
        dirs.push(TaskDir { source: secrets.files(), target: SECRETS_IN_SANDBOX, is_read_only: true });
    }
    dirs
}

/// The planned directories and mounts of a task's root file system.
#[derive(Debug)]
pub(crate) struct Rootfs {
    /// The host directory in which the root file system is assembled.
    at: CString,
    /// Operations that create the read-only part of the file system. Only the paths in
    /// `writable_mount_points` stay writable.
    read_only: Vec<MountOp>,
    /// Mount points in `read_only` that stay writable. They come first in that list, so that other entries
    /// can be nested in them.
    writable_mount_points: Vec<CString>,
    /// Writable host directories, the task's own directories, and its volumes.
    writable: Vec<MountOp>,
    /// Operations that mount devices and device file systems.
    devices: Vec<MountOp>,
    /// The host paths that are visible in the sandbox.
    pub(super) visible: Vec<PathBuf>,
}

#[derive(Debug)]
enum MountOp {
    Dir(CString),
    File(CString),
    Symlink {
        at: CString,
        to: CString,
    },
    /// Recursively bind-mounts a host file or directory.
    Bind {
        from: CString,
        at: CString,
    },
    /// Attaches a detached mount, which may be ID-mapped.
    Attach {
        detached: DetachedMount,
        at: CString,
    },
    /// Mounts a volume at the path given in the spec, resolved relative to `root`. The path must not contain
    /// symlinks: tenants can create symlinks in volumes and writable host paths, and at this stage they would
    /// resolve to host paths.
    Volume {
        detached: DetachedMount,
        root: CString,
        at: CString,
    },
    /// Mounts a new file system.
    Mount {
        kind: &'static CStr,
        at: CString,
        flags: MsFlags,
        options: &'static CStr,
    },
}

impl Rootfs {
    /// Plans the root file system for the task in the attempt directory `dir`.
    ///
    /// # Errors
    /// Returns an error if a path contains a NUL character, or a volume is unusable. The latter has the kind
    /// `InvalidInput`.
    pub(crate) fn plan(sandbox: &SandboxSpec, dir: &Path, spec: &LaunchSpec) -> io::Result<Rootfs> {
        let mut plan = Plan::new(&sandbox.root)?;
        plan.private_file_systems(&dir.join(TMP_DIR))?;

        bind_host_paths(&mut plan, sandbox)?;
        plan.bind_resolver_files(sandbox)?;
        plan.add_passwd_entry(sandbox.user.unwrap_or_else(|| geteuid().as_raw()), dir, spec)?;

        for (source, target) in [(&sandbox.upload, PROJECT_IN_SANDBOX), (&sandbox.venv, VENV_IN_SANDBOX)] {
            if let Some(source) = source {
                plan.dir(Path::new(target))?;
                plan.bind(source, Path::new(target), Phase::ReadOnly)?;
            }
        }

        let socket = Path::new(SOCKET_IN_SANDBOX);
        plan.file(socket)?;
        plan.bind(&dir.join(PROGRESS_SOCKET), socket, Phase::ReadOnly)?;

        plan.processor_info()?;
        plan.own_cgroups(&spec.cgroups)?;

        for path in ["/run", "/var"] {
            plan.dir(Path::new(path))?;
        }
        // Use relative links, because other mount points can be beneath them and an absolute `/run` would
        // resolve on the host until pivot_root(2).
        plan.link("/var/tmp", "../tmp")?;
        plan.link("/var/run", "../run")?;

        plan.bind_writable_paths(sandbox)?;
        plan.hide_private_files(sandbox)?;
        bind_own_dirs(&mut plan, sandbox, dir, spec)?;
        for volume in &sandbox.volumes {
            plan.volume(volume, sandbox.user).map_err(|error| volume.mount_error(error))?;
        }
        plan.devices(&sandbox.devices)?;
        Ok(plan.root)
    }

    /// Plans a root file system with only the `/dev`, `/proc` and `/sys` of a container.
    pub(crate) fn plan_system(sandbox: &SandboxSpec, spec: &LaunchSpec) -> io::Result<Rootfs> {
        let mut plan = Plan::new(&sandbox.root)?;
        plan.writable_device_dir()?;
        plan.devices(&sandbox.devices)?;
        plan.proc()?;
        plan.sysfs()?;
        plan.own_cgroups(&spec.cgroups)?;
        Ok(plan.root)
    }

    /// Plans a minimal root file system, to probe whether one can be built.
    ///
    /// # Errors
    /// Returns an error if the path contains a NUL character.
    pub(crate) fn empty(at: &Path) -> io::Result<Rootfs> {
        let mut plan = Plan::new(at)?;
        plan.private_file_systems(at)?;
        plan.bind_read_only(Path::new("/usr"))?;
        plan.devices(&[])?;
        Ok(plan.root)
    }

    /// Returns true if this host path is visible to the task.
    pub(crate) fn is_visible(&self, path: &Path) -> bool {
        self.visible.iter().any(|visible| path.starts_with(visible))
    }

    pub(super) fn has_volumes(&self) -> bool {
        self.writable.iter().any(|op| matches!(op, MountOp::Volume { .. }))
    }

    /// Builds the root file system and pivots into it. This process must be a fork with its own mount namespace.
    pub(crate) fn enter(&self) -> Result<(), Error> {
        self.assemble()?;
        pivot_into(&self.at).map_err(self.failed("pivot into", &self.at))
    }

    /// Like [`Rootfs::enter`], but keeps this process's root directory.
    pub(crate) fn assemble(&self) -> Result<(), Error> {
        let remount = |path: &CStr, set, clear, recursive| {
            sys::change_mount(path, set, clear, recursive).map_err(self.failed("remount", path))
        };

        make_mounts_private().map_err(self.failed("remount", &self.at))?;
        let tmpfs = Some(c"tmpfs");
        mount(tmpfs, self.at.as_c_str(), tmpfs, MsFlags::MS_NOSUID, Some(c"mode=755,size=1m"))
            .map_err(self.failed("mount", &self.at))?;

        self.apply_all(&self.read_only)?;
        let read_only = MountAttributes::READ_ONLY | MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        remount(&self.at, read_only, MountAttributes::NONE, true)?;
        for path in &self.writable_mount_points {
            remount(path, MountAttributes::NONE, MountAttributes::READ_ONLY, false)?;
        }

        self.apply_all(&self.writable)?;
        let writable = MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        remount(&self.at, writable, MountAttributes::NONE, true)?;

        self.apply_all(&self.devices)
    }

    fn apply_all(&self, ops: &[MountOp]) -> Result<(), Error> {
        for op in ops {
            let (call, path) = op.describe();
            match op.apply() {
                // An earlier operation may already have provided the mount point.
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => return Err(self.failed(call, path)(errno)),
            }
        }
        Ok(())
    }

    fn failed(&self, call: &'static str, staged: &CStr) -> impl FnOnce(Errno) -> Error {
        move |errno| {
            let path = staged.to_bytes().strip_prefix(self.at.to_bytes()).unwrap_or(staged.to_bytes());
            let path = if path.is_empty() { "/".into() } else { String::from_utf8_lossy(path).into_owned() };
            Error { call, path, errno }
        }
    }
}

/// Mounts the host's system directories, and the other paths that the task may read.
fn bind_host_paths(plan: &mut Plan, sandbox: &SandboxSpec) -> io::Result<()> {
    let system_paths = if sandbox.minimal_root {
        plan.mask_root_only_proc_files()?;
        MINIMAL_SYSTEM_PATHS.as_slice()
    } else {
        HOST_SYSTEM_PATHS.as_slice()
    };
    for path in system_paths {
        plan.bind_read_only(Path::new(path))?;
    }

    let reader = if sandbox.reads_as_owner { sandbox.user } else { None };
    let mut owner_mounts = reader.map(|user| OwnerMounts::new(user, &sandbox.root));
    for path in &sandbox.read_only_paths {
        match owner_mounts.as_mut().map(|mounts| mounts.open(path)).transpose()?.flatten() {
            Some(detached) => plan.attach_read_only(path, detached)?,
            None => plan.bind_read_only(path)?,
        }
    }
    Ok(())
}

/// Mounts the directories of the run and of the attempt in `dir`, and hides the rest of the agent's data.
fn bind_own_dirs(plan: &mut Plan, sandbox: &SandboxSpec, dir: &Path, spec: &LaunchSpec) -> io::Result<()> {
    // The agent's own files must stay private, even if they are below a path that tasks can see.
    if let Some(data_dir) = sandbox.root.parent()
        && plan.is_visible(data_dir)
    {
        plan.hide(data_dir, spec.run_dir.iter())?;
    }
    if let Some(run_dir) = &spec.run_dir {
        plan.dir(run_dir)?;
        plan.bind(run_dir, run_dir, Phase::Writable)?;
    }

    // `/tmp` is already mounted, because host paths can be inside it.
    for own in task_dirs(spec, dir).iter().filter(|own| own.target != TMP) {
        let target = Path::new(own.target);
        let phase = if own.is_read_only { Phase::ReadOnly } else { Phase::Writable };
        plan.dir(target)?;
        plan.bind(&own.source, target, phase)?;
    }
    Ok(())
}

/// Keeps the mounts of this process's namespace from propagating to the host.
pub(super) fn make_mounts_private() -> Result<(), Errno> {
    let none: Option<&CStr> = None;
    mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
}

/// Makes a mount the root of this process's namespace, and removes all mounts outside it.
pub(super) fn pivot_into(root: &CStr) -> Result<(), Errno> {
    chdir(root)?;
    // This stacks the old root on top of the new one, so that the old root can then be unmounted.
    pivot_root(c".", c".")?;
    umount2(c".", MntFlags::MNT_DETACH)?;
    chdir(c"/")
}

impl MountOp {
    /// Returns the system call and its target.
    fn describe(&self) -> (&'static str, &CStr) {
        match self {
            MountOp::Dir(at) => ("mkdir", at),
            MountOp::File(at) => ("create", at),
            MountOp::Symlink { at, .. } => ("symlink", at),
            MountOp::Bind { at, .. }
            | MountOp::Attach { at, .. }
            | MountOp::Volume { at, .. }
            | MountOp::Mount { at, .. } => ("mount", at),
        }
    }

    /// Covers a directory with an empty tmpfs, which holds only mount points.
    fn empty_tmpfs(at: CString) -> MountOp {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        MountOp::Mount { kind: c"tmpfs", at, flags, options: c"mode=755,size=1m" }
    }

    fn apply(&self) -> Result<(), Errno> {
        let none: Option<&CStr> = None;
        match self {
            MountOp::Dir(path) => mkdir(path.as_c_str(), Mode::from_bits_truncate(0o755)),
            MountOp::File(path) => mknod(path.as_c_str(), SFlag::S_IFREG, Mode::from_bits_truncate(0o644), 0),
            MountOp::Symlink { at, to } => symlinkat(to.as_c_str(), AT_FDCWD, at.as_c_str()),
            MountOp::Bind { from, at } => {
                let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
                mount(Some(from.as_c_str()), at.as_c_str(), none, flags, none)
            }
            MountOp::Attach { detached, at } => detached.attach(at),
            MountOp::Volume { detached, root, at } => {
                let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC);
                let inside = how.resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS);
                let root_dir = openat2(AT_FDCWD, root.as_c_str(), how)?;
                let mount_point = openat2(root_dir, at.as_c_str(), inside)?;

                fchdir(mount_point)?;
                detached.attach(c".")
            }
            MountOp::Mount { kind, at, flags, options } => {
                mount(Some(*kind), at.as_c_str(), Some(*kind), *flags, Some(*options))
            }
        }
    }
}
