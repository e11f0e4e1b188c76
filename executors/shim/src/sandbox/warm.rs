//! The warm sandbox: the part of a sandbox that all tasks of an array share and none can modify. A shim
//! creates it once and runs tasks in it sequentially (`docs/adr/0050`).
//!
//! ```text
//! shim ──> init: holds the PID namespace and the read-only root file system, and reaps orphans
//!   └────> task: in that PID namespace, with a copy of those mounts plus its own
//! ```
//! The init is outside every task's cgroup, so the shim can kill a task's leftover processes without killing
//! it.

use std::fs::{self, File};
use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};

use crate::process::Pidfd;
use crate::progress::socket;
use crate::record::{FileSpec, LaunchSpec, PreloadSpec, SandboxSpec};
use crate::sandbox::init;
use crate::sandbox::rootfs::{RootKind, Rootfs, TaskMounts};
use crate::sandbox::shared::SharedMounts;
use crate::sys::{self, Namespaces};

/// Maximum age at which a warm sandbox is still reused. The limit ensures that tasks soon see changes to the
/// host's mounts, users and DNS servers.
const AGE_MAX: Duration = Duration::from_secs(30);
/// The same for a sandbox with a preloader, whose imports take much longer to repeat.
const PRELOADED_AGE_MAX: Duration = Duration::from_secs(600);
/// Maximum number of leftover progress datagrams to discard between tasks. This is more than a socket can
/// queue on a typical host.
const DATAGRAMS_MAX: usize = 1_024;
/// Timeout for tearing down the sandbox, so that a process stuck in the kernel cannot block the shim.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct WarmSandbox {
    init: Pidfd,
    /// Closing this pipe makes the sandbox's init process exit, and the kernel then kills the task.
    _keep_alive: PipeWriter,
    shim_pid_ns: File,
    root: Rootfs,
    /// The IPC namespace that consecutive tasks reuse. `None` if each task gets a new one.
    ipc: Option<IpcNamespace>,
    /// The progress socket that the tasks share.
    progress: UnixDatagram,
    /// The mounts that consecutive tasks use. `None` if each task gets new ones.
    pub(crate) shared: Option<SharedMounts>,
    key: SandboxKey,
    created_at: Instant,
}

/// The inputs that determine whether a warm sandbox can be reused.
#[derive(Debug, PartialEq, Eq)]
struct SandboxKey {
    sandbox: SandboxSpec,
    run_dir: Option<PathBuf>,
    preload: Option<PreloadSpec>,
    /// Device and inode of each mounted path. They reveal when a directory has been replaced on the host, in
    /// which case the bind mount would still show the old one.
    inodes: Vec<Option<(u64, u64)>>,
}

impl LaunchSpec {
    /// Returns why the task needs a sandbox of its own, or `None` if it can run in a warm (reused) one.
    pub fn warm_sandbox_obstacle(&self) -> Option<&'static str> {
        let Some(sandbox) = self.sandbox.as_ref().filter(|sandbox| sandbox.user.is_some()) else {
            return Some("the agent does not run as root, or cannot create sandboxes");
        };
        // A privileged task could modify the reusable sandbox or access its init process.
        let is_unprivileged = sandbox.user.is_some_and(|user| user != 0)
            && sandbox.capabilities.is_empty()
            && sandbox.devices.is_empty()
            && !sandbox.disable_seccomp;
        let is_wrapped = |preload: &PreloadSpec| preload.command[0] != self.command[0];
        let obstacles = [
            (sandbox.container.is_some(), "the task runs an image"),
            (!is_unprivileged, "the task has devices or `security` settings"),
            // Secrets and volumes must not remain in the shim or the warm sandbox after the task exits.
            // `preload` accepts that the shim outlives a task's secrets.
            (self.secrets.is_some() && self.preload.is_none(), "the task has secrets"),
            (!sandbox.volumes.is_empty(), "the task has volumes"),
            // In a warm sandbox, the shim is blocked until the task calls exec, so it could not serve requests
            // during a download.
            (self.files.iter().any(FileSpec::is_download), "the task downloads files"),
            (self.preload.as_ref().is_some_and(is_wrapped), "the task has a cloud connection"),
            // Only a v2 cgroup can reliably confirm that no process of a task remains.
            (self.cgroups.unified.is_none(), "the node has no cgroup v2 hierarchy"),
        ];
        obstacles.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }
}

impl SandboxKey {
    fn new(spec: &LaunchSpec) -> Option<SandboxKey> {
        let sandbox = spec.sandbox.as_ref().filter(|_| spec.warm_sandbox_obstacle().is_none())?;
        // Other tasks join their network when they start, but a fork stays in that of its preloader.
        let network = sandbox.network.clone().filter(|_| spec.preload.is_some());
        let paths = sandbox
            .read_only_paths
            .iter()
            .chain(&sandbox.writable_paths)
            .chain(&sandbox.upload)
            .chain(&sandbox.venv)
            .chain(&sandbox.bytecode)
            .chain(&network)
            .chain(&sandbox.hosts);
        Some(SandboxKey {
            sandbox: SandboxSpec { network: network.clone(), hostname: None, ..sandbox.clone() },
            preload: spec.preload.clone(),
            run_dir: spec.run_dir.clone(),
            inodes: paths
                .map(|path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino())))
                .collect(),
        })
    }
}

impl WarmSandbox {
    /// Returns true if this sandbox can be reused for the task.
    pub(crate) fn can_run(&self, spec: &LaunchSpec) -> bool {
        let age_max = if spec.preload.is_some() { PRELOADED_AGE_MAX } else { AGE_MAX };
        SandboxKey::new(spec).is_some_and(|key| key == self.key)
            && self.created_at.elapsed() < age_max
            && !self.init.exits_within(Duration::ZERO)
            && self.drain_progress()
    }

    /// Creates a warm sandbox for the task in the current directory `dir`. Returns `None` if the task cannot use one. Errors
    /// are ignored, because the fallback to a cold start reports them.
    pub(crate) fn create(spec: &LaunchSpec, dir: &Path) -> Option<WarmSandbox> {
        let key = SandboxKey::new(spec)?;
        let root = Rootfs::plan(&key.sandbox, dir, spec, RootKind::WarmSandbox).ok()?;
        if TaskMounts::would_hide(&root, dir, spec) {
            return None;
        }
        let progress = socket::bind(Path::new(".")).ok()?;
        let shim_pid_ns = File::open("/proc/self/ns/pid").ok()?;
        let (keep_alive_reader, keep_alive) = io::pipe().ok()?;
        let (mut ready_reader, ready_writer) = io::pipe().ok()?;
        let init = sys::clone_process(Namespaces::PidAndMount, None, || {
            let _ = set_pdeathsig(Signal::SIGKILL);
            if root.enter().is_ok() && (&ready_writer).write(b"r").is_ok() {
                init::run_idle(keep_alive_reader.as_fd());
            }
            0
        });
        drop(ready_writer);
        let init = Pidfd::of_child(init.ok()?).ok()?;
        // The hostname is set before each task starts, so consecutive tasks can share a UTS namespace.
        let ipc = unshare(CloneFlags::CLONE_NEWUTS).ok().and_then(|()| IpcNamespace::enter_new());
        let warm = WarmSandbox {
            init,
            _keep_alive: keep_alive,
            shim_pid_ns,
            root,
            ipc,
            progress,
            shared: None,
            key,
            created_at: Instant::now(),
        };
        ready_reader.read_exact(&mut [0]).ok()?;
        // Drop all capabilities. This task needs none, and the agent sends this shim only tasks that
        // can use a warm sandbox.
        sys::drop_capabilities(&[]);
        Some(warm)
    }

    /// Gives the previous task's directories to the attempt in the current directory, if possible. If this returns true,
    /// the task must run in this sandbox.
    pub(crate) fn hand_over_dirs(&mut self, spec: &LaunchSpec) -> bool {
        self.shared = self.shared.take().filter(|shared| self.can_run(spec) && shared.hand_over(spec));
        self.shared.is_some()
    }

    /// Plans what the task in the attempt directory `dir` must do after [`WarmSandbox::enter`].
    pub(crate) fn plan_mounts(&self, dir: &Path, spec: &LaunchSpec) -> io::Result<TaskMounts> {
        match &self.shared {
            Some(shared) => TaskMounts::inherit(&shared.dir, dir, spec),
            None => TaskMounts::plan(dir, spec),
        }
    }

    /// Makes `/etc/passwd` agree with the `HOME` of the next task.
    pub(crate) fn set_home(&self, spec: &LaunchSpec) -> io::Result<()> {
        self.root.passwd.as_ref().map_or(Ok(()), |passwd| passwd.set_home(spec))
    }

    /// Returns true if the last task has left nothing in an IPC namespace that the next one can reuse.
    pub(crate) fn has_empty_ipc(&self) -> bool {
        self.ipc.as_ref().is_some_and(IpcNamespace::is_empty)
    }

    /// Frees any shared memory, semaphores and message queues that a task left behind.
    pub(crate) fn reset_ipc(&mut self) {
        if self.ipc.take_if(|ipc| !ipc.is_empty()).is_some() {
            self.ipc = IpcNamespace::enter_new();
        }
    }

    /// Discards the previous task's progress datagrams. Returns false if more keep arriving.
    fn drain_progress(&self) -> bool {
        (0..DATAGRAMS_MAX).any(|_| self.progress.recv(&mut []).is_err())
    }

    /// Returns the progress socket for the next task.
    pub(crate) fn progress_socket(&self) -> io::Result<UnixDatagram> {
        self.progress.try_clone()
    }

    /// Returns true if this host path is visible to tasks.
    pub(crate) fn is_visible(&self, path: &Path) -> bool {
        self.root.is_visible(path)
    }

    /// Like [`sys::vfork`], but in the warm sandbox's PID namespace.
    pub(crate) fn start(
        &self,
        cgroup: Option<BorrowedFd<'_>>,
        child: &impl Fn() -> i32,
    ) -> Result<i32, Errno> {
        setns(&self.init, CloneFlags::CLONE_NEWPID)?;
        let namespaces = if self.ipc.is_some() { Namespaces::None } else { Namespaces::IpcAndUts };
        let child = sys::vfork(namespaces, cgroup, child);
        // If this fails, the task still runs, but the shim cannot create threads or another warm sandbox.
        let _ = setns(&self.shim_pid_ns, CloneFlags::CLONE_NEWPID);
        child
    }

    /// Enters the shared mount namespace, or else a copy of the warm sandbox's.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn enter(&self) -> Result<(), Errno> {
        if let Some(shared) = &self.shared {
            return setns(&shared.namespace, CloneFlags::CLONE_NEWNS);
        }
        setns(&self.init, CloneFlags::CLONE_NEWNS)?;
        unshare(CloneFlags::CLONE_NEWNS)
    }
}

impl Drop for WarmSandbox {
    fn drop(&mut self) {
        // The init may already have exited and been reaped.
        let _ = self.init.signal(Signal::SIGKILL as i32);
        // Reap child processes while waiting. A task can create processes whose parent is the shim, and the
        // init process cannot exit until they are reaped.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) if Instant::now() < deadline => {
                    thread::sleep(Duration::from_millis(2))
                }
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return,
                Ok(_) | Err(_) => {}
            }
        }
    }
}

/// The IPC namespace of this process and of the tasks that it starts. See ipc_namespaces(7).
///
/// Creating and freeing a namespace takes 2% of a short task's run time, so the next task reuses it if it is
/// empty.
#[derive(Debug)]
pub(crate) struct IpcNamespace {
    /// The root directory of the namespace's mqueue file system.
    queues: File,
    /// The size of the `queues` directory when it contains no message queues.
    empty_size: u64,
}

impl IpcNamespace {
    /// Moves this process into a new IPC namespace. Returns `None` on failure, or if the namespace's contents
    /// cannot be inspected.
    pub(crate) fn enter_new() -> Option<IpcNamespace> {
        unshare(CloneFlags::CLONE_NEWIPC).ok()?;
        let queues = File::from(sys::fsmount(c"mqueue").ok()?);
        Some(IpcNamespace { empty_size: queues.metadata().ok()?.len(), queues })
            .filter(IpcNamespace::is_empty)
    }

    pub(crate) fn is_empty(&self) -> bool {
        sys::has_no_system_v_objects() && self.queues.metadata().is_ok_and(|now| now.len() == self.empty_size)
    }
}

impl Drop for IpcNamespace {
    /// Deletes the message queues. The kernel frees a namespace asynchronously, and until then the queues
    /// would count against their user's limit.
    fn drop(&mut self) {
        let queues = fs::read_dir(format!("/proc/self/fd/{}", self.queues.as_raw_fd()));
        queues.into_iter().flatten().flatten().for_each(|queue| drop(fs::remove_file(queue.path())));
    }
}
