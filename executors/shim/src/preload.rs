//! The preloader: a Python fork server that imports modules once, and forks consecutive tasks of a run
//! (`docs/adr/0154`). Its source is `executors/src/exec/python/preload.py`.
//!
//! ```text
//! shim ──> preloader, in a warm sandbox ──fork──> task
//! ```
//! The preloader runs the tenant's code and has no privileges, so a fork cannot enter a sandbox by itself. Instead, the
//! shim mounts each task's directories in the preloader's namespace, and moves the preloader into that task's cgroups.
//! Between tasks, it is parked in a frozen cgroup.
//!
//! Its stdin is a socket. It reports the end of its imports and of each task there, in the format of an init, and
//! follows a failed import with a message. A request is two bytes, the stop signal and whether only the main process
//! gets it, with three descriptors: stdout, stderr, and a file that only the fork reads (see `write_request`).

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::cgroup::CgroupSet;
use crate::launch::{self, Error, Task};
use crate::process::Pidfd;
use crate::record::{LaunchSpec, PreloadSpec};
use crate::sandbox::rootfs::TaskMounts;
use crate::sandbox::warm::WarmSandbox;
use crate::supervisor::control::Server;
use crate::sys::{self, Namespaces};

/// A preloader is replaced once it has grown by this many bytes since its first task.
const GROWTH_MAX: u64 = 16 << 20;
/// It is also replaced once its tasks have left this many bytes of kernel memory. Most of that is caches, but the
/// preloader could be holding it.
const KERNEL_MEMORY_MAX: u64 = 64 << 20;
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
const FREEZE_CHECK_INTERVAL: Duration = Duration::from_micros(200);
/// The least memory, in bytes, that a task's limit must leave beside the preloader.
const TASK_MEMORY_MIN: u64 = 4 << 20;
/// The number of bytes of a message that fit in an attempt's result.
const MESSAGE_BYTES_MAX: u64 = 960;

/// A running preloader. It dies with its warm sandbox.
#[derive(Debug)]
pub(crate) struct Preloader {
    pid: Pid,
    process: Pidfd,
    socket: File,
    /// The mounts of the current task, or of the cgroups during the imports.
    mounts: TaskMounts,
    /// The bytes that the preloader has allocated in the cgroups of earlier tasks. The kernel does not move that charge
    /// with the process, so the shim deducts it from each task's limit.
    memory: u64,
    /// The value of `memory` after the first task.
    initial_memory: Option<u64>,
    kernel_memory: u64,
}

impl Preloader {
    /// Starts a preloader with the user, network and limits of `task`. The returned [`Task`] stands for its imports.
    pub(crate) fn start(
        preload: &PreloadSpec,
        task: &LaunchSpec,
        dir: &Path,
        warm: &WarmSandbox,
        control: &mut Server,
    ) -> Result<(Preloader, Task), Error> {
        let (ours, theirs) = UnixStream::pair().map_err(failed)?;
        ours.set_nonblocking(true).map_err(failed)?;
        let [socket, stdin] = [ours, theirs].map(|end| File::from(OwnedFd::from(end)));
        let status = Some(socket.try_clone().map_err(failed)?);
        let spec = LaunchSpec {
            command: preload.command.clone(),
            environment: preload.environment.clone(),
            ..task.clone()
        };
        let imports = launch::launch(&spec, dir, Some(warm), Some(&stdin), control)?;
        let preloader = Preloader {
            pid: imports.child,
            process: Pidfd::of_child(imports.child.as_raw()).map_err(failed)?,
            socket,
            mounts: TaskMounts::cgroups(task).map_err(failed)?,
            memory: 0,
            initial_memory: None,
            kernel_memory: 0,
        };
        Ok((preloader, Task { status, ..imports }))
    }

    /// Returns the preloader's explanation of a failed import.
    pub(crate) fn failure(&self) -> Error {
        let mut text = Vec::new();
        // The read ends with an error once the socket is empty.
        let _ = (&self.socket).take(MESSAGE_BYTES_MAX).read_to_end(&mut text);
        Error::Preload(if text.is_empty() {
            "see the task's log".to_owned()
        } else {
            String::from_utf8_lossy(&text).into_owned()
        })
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.process.exits_within(Duration::ZERO)
    }

    /// Returns true if the task's memory limit has room for this preloader.
    pub(crate) fn fits(&self, task: &LaunchSpec) -> bool {
        task.cgroups.memory_limit().is_none_or(|limit| limit >= self.memory + TASK_MEMORY_MIN)
    }

    /// Returns the bytes that count toward the current task's memory, in addition to those in its cgroup.
    pub(crate) fn memory(&self) -> u64 {
        self.memory
    }

    /// Has the parked preloader fork the task in the attempt directory `dir`.
    pub(crate) fn fork(&mut self, task: &LaunchSpec, dir: &Path) -> Result<Task, Error> {
        // A live child has not been reaped, so its PID is still valid.
        if !self.is_alive() {
            return Err(Error::Preload("the importing process has exited".to_owned()));
        }
        let (stdout, stdout_end) = launch::output_pipe(task)?;
        let (stderr, stderr_end) = launch::output_pipe(task)?;
        let status = Some(self.socket.try_clone().map_err(failed)?);
        let request = write_request(task, dir)?;
        let previous = std::mem::replace(&mut self.mounts, TaskMounts::plan(dir, task).map_err(failed)?);
        self.in_mount_namespace(|| previous.remove().and_then(|()| self.mounts.apply())).map_err(failed)?;
        task.cgroups.lower_memory_limit(self.memory).map_err(failed)?;
        let stop = [task.stop.signal as u8, u8::from(task.stop.main_only)];
        sys::send(self.socket.as_fd(), &stop, &[stdout_end.as_fd(), stderr_end.as_fd(), request.as_fd()])
            .map_err(failed)?;
        // The last move thaws the preloader.
        move_to(self.pid, task.cgroups.v1.values().chain(&task.cgroups.unified)).map_err(failed)?;
        Ok(Task { child: self.pid, stdout, stderr, status, is_preloader: true, reservation: None })
    }

    /// Removes the mounts of a finished task. Returns true if the parked preloader can fork another one.
    pub(crate) fn release(&mut self, task: &LaunchSpec) -> bool {
        let mounts = std::mem::take(&mut self.mounts);
        if self.in_mount_namespace(|| mounts.remove()).is_err() {
            return false;
        }
        let Some(remaining) = task.cgroups.live_usage().unreclaimable_memory else { return false };
        self.memory += remaining;
        self.kernel_memory += task.cgroups.kernel_memory();
        self.kernel_memory <= KERNEL_MEMORY_MAX
            && self.memory <= *self.initial_memory.get_or_insert(self.memory) + GROWTH_MAX
    }

    /// Runs `work`, which must not allocate, in a child that has joined the preloader's mount namespace.
    fn in_mount_namespace(&self, work: impl Fn() -> Result<(), Errno>) -> io::Result<()> {
        let child = sys::vfork(Namespaces::None, None, &|| {
            setns(&self.process, CloneFlags::CLONE_NEWNS)
                .and_then(|()| work())
                .map_or_else(|errno| errno as i32, |()| 0)
        })?;
        match waitpid(Pid::from_raw(child), None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            WaitStatus::Exited(_, errno) => Err(io::Error::from_raw_os_error(errno)),
            _ => Err(io::ErrorKind::Interrupted.into()),
        }
    }
}

/// Moves a preloader from a task's cgroups to those for idle preloaders. It is frozen first, because a system call
/// in progress could go on allocating memory outside the task's limit.
pub(crate) fn park(pid: Pid, task: &CgroupSet, preload: &PreloadSpec) -> io::Result<()> {
    task.freeze(true)?;
    let deadline = Instant::now() + FREEZE_TIMEOUT;
    while !task.is_frozen() && Instant::now() < deadline {
        thread::sleep(FREEZE_CHECK_INTERVAL);
    }
    let moved =
        if task.is_frozen() { move_to(pid, &preload.parking) } else { Err(io::ErrorKind::TimedOut.into()) };
    task.freeze(false).and(moved)
}

/// Moves a process with all its threads into cgroups, in the given order.
fn move_to<'a>(pid: Pid, cgroups: impl IntoIterator<Item = &'a PathBuf>) -> io::Result<()> {
    cgroups.into_iter().try_for_each(|cgroup| fs::write(cgroup.join("cgroup.procs"), pid.to_string()))
}

/// Returns a file in memory with these NUL-terminated strings: the working directory, the length of the command, the
/// command, and the variables that the preloader does not have, including the secrets.
fn write_request(task: &LaunchSpec, dir: &Path) -> Result<File, Error> {
    let mut bytes = format!("{}\0{}\0", task.work_dir(dir).display(), task.command.len()).into_bytes();
    for (index, argument) in task.command.iter().enumerate() {
        bytes.extend(
            launch::c_string(argument.as_bytes(), format_args!("argument {index}"))?.as_bytes_with_nul(),
        );
    }
    let is_inherited =
        |variable| task.preload.as_ref().is_some_and(|preload| preload.environment.contains(variable));
    for (name, value) in task.environment.iter().filter(|variable| !is_inherited(*variable)) {
        bytes.extend(launch::variable(name, value)?.as_bytes_with_nul());
    }
    let mut file =
        File::from(memfd_create("request", MemfdFlags::CLOEXEC).map_err(|errno| failed(errno.into()))?);
    file.write_all(&bytes).and_then(|()| file.rewind()).map_err(failed)?;
    Ok(file)
}

/// The tenant's code can cause most of these errors, so they do not count against the node.
fn failed(error: io::Error) -> Error {
    Error::Preload(error.to_string())
}
