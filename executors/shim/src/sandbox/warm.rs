//! The warm sandbox: the part of a sandbox that all tasks of an array share and none can modify. A shim creates it once and
//! runs tasks in it one after another (`docs/adr/0050`).
//!
//! ```text
//! shim ──> init: holds the pid namespace and the read-only root directory, and reaps orphans
//!   └────> task: in that pid namespace, in a copy of those mounts with its own places added
//! ```
//! The init is in no control group of a task, so the shim can kill all that a task has left.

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
use crate::record::{FileSpec, LaunchSpec, SandboxSpec};
use crate::sandbox::init;
use crate::sandbox::rootfs::{OwnPlaces, Root, RootFor};
use crate::sys::{self, Namespaces};

/// An older base gets no further task, so that tasks soon see new mounts, users and name servers of the machine.
const AGE_MAX: Duration = Duration::from_secs(30);
/// More datagrams than wait at a socket on a usual machine.
const DATAGRAMS_MAX: usize = 1_024;
/// How long the shim waits for the end of a base. A process that is stuck in the kernel must not keep it.
const END_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct WarmSandbox {
    init: Pidfd,
    /// The init ends when this is closed, and the kernel then kills the task.
    _tie: PipeWriter,
    /// The pid namespace of the shim.
    outside: File,
    root: Root,
    /// `None` if each task gets a new one.
    ipc: Option<IpcNamespace>,
    /// Where the tasks say how far they are.
    progress: UnixDatagram,
    design: Design,
    made: Instant,
}

/// What a base is made from.
#[derive(Debug, PartialEq, Eq)]
struct Design {
    sandbox: SandboxSpec,
    run_dir: Option<PathBuf>,
    /// Device and inode of what it shows. A mount goes on showing a directory that was replaced.
    shown: Vec<Option<(u64, u64)>>,
}

impl LaunchSpec {
    /// False if the task needs a sandbox that is wholly its own.
    pub fn may_have_base(&self) -> bool {
        let Some(wanted) = &self.sandbox else { return false };
        // Other tasks might change the base, or reach its init.
        let is_ordinary = wanted.user.is_some_and(|user| user != 0)
            && wanted.capabilities.is_empty()
            && wanted.devices.is_empty()
            && !wanted.all_system_calls;
        // Neither the shim nor the base may keep these after the task.
        let holds_more = self.secrets.is_some() || !wanted.volumes.is_empty();
        // The shim hears nothing until the program has begun.
        let begins_late = self.files.iter().any(FileSpec::is_download);
        // Only a group of the v2 tree says for certain that nothing of a task is left.
        is_ordinary && !holds_more && !begins_late && self.groups.unified.is_some()
    }
}

impl Design {
    fn of(order: &LaunchSpec) -> Option<Design> {
        let wanted = order.sandbox.as_ref().filter(|_| order.may_have_base())?;
        let shown = wanted.shows.iter().chain(&wanted.shares).chain(&wanted.upload).chain(&wanted.image);
        Some(Design {
            sandbox: SandboxSpec { network: None, ..wanted.clone() },
            run_dir: order.run_dir.clone(),
            shown: shown
                .map(|path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino())))
                .collect(),
        })
    }
}

impl WarmSandbox {
    /// The base for the task in the current directory `dir`: the `last` one if that fits, or a new one. `None` if the
    /// task can have none. If something is wrong with its sandbox, the start without a base says what.
    pub(crate) fn for_task(last: Option<WarmSandbox>, order: &LaunchSpec, dir: &Path) -> Option<WarmSandbox> {
        let design = Design::of(order)?;
        let fits = |last: &WarmSandbox| {
            last.design == design && last.made.elapsed() < AGE_MAX && !last.init.ends_within(Duration::ZERO)
        };
        last.filter(fits).filter(WarmSandbox::falls_silent).or_else(|| WarmSandbox::make(design, order, dir))
    }

    fn make(design: Design, order: &LaunchSpec, dir: &Path) -> Option<WarmSandbox> {
        let root = Root::plan(&design.sandbox, dir, order, RootFor::WarmSandbox).ok()?;
        if OwnPlaces::would_hide(&root, dir, order) {
            return None;
        }
        let progress = socket::bind(Path::new(".")).ok()?;
        let outside = File::open("/proc/self/ns/pid").ok()?;
        let ((tied, tie), (mut hears, says)) = (io::pipe().ok()?, io::pipe().ok()?);
        let init = sys::clone_process(Namespaces::Processes, None, || {
            let _ = set_pdeathsig(Signal::SIGKILL);
            if root.enter().is_ok() && (&says).write(b"r").is_ok() {
                init::hold(tied.as_fd());
            }
            0
        });
        drop(says);
        let init = Pidfd::of_child(init.ok()?).ok()?;
        // Tasks cannot change the name of the host, so they need not each have their own.
        let ipc = unshare(CloneFlags::CLONE_NEWUTS).ok().and_then(|()| IpcNamespace::enter_new());
        let base =
            WarmSandbox { init, _tie: tie, outside, root, ipc, progress, design, made: Instant::now() };
        hears.read_exact(&mut [0]).ok()?;
        // All further tasks of this shim are of the same array, so none of them may have any.
        sys::drop_capabilities(&[]);
        Some(base)
    }

    /// Frees the shared memory, semaphores and message queues that a task has left.
    pub(crate) fn tidy(&mut self) {
        if self.ipc.take_if(|ipc| !ipc.is_empty()).is_some() {
            self.ipc = IpcNamespace::enter_new();
        }
    }

    /// Drops what the last task has said. False if somebody goes on speaking.
    fn falls_silent(&self) -> bool {
        (0..DATAGRAMS_MAX).any(|_| self.progress.recv(&mut []).is_err())
    }

    /// The socket at which the next task says how far it is.
    pub(crate) fn progress_socket(&self) -> io::Result<UnixDatagram> {
        self.progress.try_clone()
    }

    /// True if tasks see the path that has this name on the machine.
    pub(crate) fn shows(&self, path: &Path) -> bool {
        self.root.shows(path)
    }

    /// Starts a child among the processes of the base, as [`sys::start_program`] does.
    pub(crate) fn start(
        &self,
        group: Option<BorrowedFd<'_>>,
        child: &impl Fn() -> i32,
    ) -> Result<i32, Errno> {
        setns(&self.init, CloneFlags::CLONE_NEWPID)?;
        let names = if self.ipc.is_some() { Namespaces::None } else { Namespaces::Names };
        let child = sys::start_program(names, group, child);
        // If this fails, the task runs all the same, and the shim can start no thread and no other base.
        let _ = setns(&self.outside, CloneFlags::CLONE_NEWPID);
        child
    }

    /// Enters a copy of the root directory.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn enter(&self) -> Result<(), Errno> {
        setns(&self.init, CloneFlags::CLONE_NEWNS)?;
        unshare(CloneFlags::CLONE_NEWNS)
    }
}

impl Drop for WarmSandbox {
    fn drop(&mut self) {
        // The init may have ended, and the shim may have waited for it.
        let _ = self.init.signal(Signal::SIGKILL as i32);
        // A task can make processes that are children of the shim, and the init ends only when those are reaped.
        let deadline = Instant::now() + END_WITHIN;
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

/// The namespace in which this process is, and with it the tasks that it starts.
///
/// Creating and freeing one costs 2% of a short task, so the next task reuses it if it is empty.
#[derive(Debug)]
pub(crate) struct IpcNamespace {
    /// The directory of its POSIX message queues.
    queues: File,
    /// The size that this directory had without a queue.
    empty_size: u64,
}

impl IpcNamespace {
    /// Moves this process into a new namespace. `None` if that fails, or if the kernel cannot say what is in it.
    pub(crate) fn enter_new() -> Option<IpcNamespace> {
        unshare(CloneFlags::CLONE_NEWIPC).ok()?;
        let queues = File::from(sys::new_detached_mount(c"mqueue").ok()?);
        Some(IpcNamespace { empty_size: queues.metadata().ok()?.len(), queues })
            .filter(IpcNamespace::is_empty)
    }

    pub(crate) fn is_empty(&self) -> bool {
        sys::has_no_system_v_objects() && self.queues.metadata().is_ok_and(|now| now.len() == self.empty_size)
    }
}

impl Drop for IpcNamespace {
    /// The kernel frees a namespace a while after its end. Until then its queues would count for the limit of their user.
    fn drop(&mut self) {
        let queues = fs::read_dir(format!("/proc/self/fd/{}", self.queues.as_raw_fd()));
        queues.into_iter().flatten().flatten().for_each(|queue| drop(fs::remove_file(queue.path())));
    }
}
