//! Starts a task's process. The child that is cloned here may allocate, because it has its own copy of the
//! memory, and the shim has no other thread that could hold the allocator's lock. A child of `sys::vfork`,
//! with which the init starts tasks, shares its parent's memory and must not allocate.
//!
//! The shim, which is the process that supervises a task, calls `launch`. That clones a child into the task's
//! cgroups and namespaces, and the child takes one of two roles:
//!
//! - `Role::Init`: it stays as the namespaces' init (PID 1), and starts the task when the shim asks it to.
//! - `Role::Program`: it calls exec. Without namespaces, it execs the task's program. For a container, it
//!   mounts the image, and execs the separate init program for containers.
//!
//! The child reports errors on a close-on-exec pipe: the failed step, the errno, and sometimes a message. If
//! the pipe is closed without any data, the child has succeeded.

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::stat::{Mode, fchmod};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, pipe2, write};

use super::init_handle::Init;
use crate::cgroup::CgroupSet;
use crate::control::{Reply, Request, Server};
use crate::disconnect::DisconnectTimeout;
use crate::download::Downloads;
use crate::launch::{
    Command, EXIT_NOT_STARTED, Error, ExecArgs, Failure, c_string, errno, open_dir, open_v1_tasks_files,
    reset_inherited_limits, resolve_program,
};
use crate::layout::WORK_DIR;
use crate::record::{FailureSource, FileSpec, LaunchSpec};
use crate::sandbox::container::Reservation;
use crate::sandbox::{self, Sandbox, Step};
use crate::sys::{self, Namespaces};
use crate::{fault, init, port_relay};

/// Interval for checking stop requests and the disconnect timeout during downloads.
const POLL_INTERVAL_MS: u16 = 500;
/// Maximum length of a child's error message, in bytes.
const FAILURE_TEXT_MAX: u16 = 4_096;
/// The exit code of a child whose shim has died. Nothing records it.
const EXIT_SHIM_GONE: i32 = 1;

/// A running task.
#[derive(Debug)]
pub(crate) struct Task {
    /// The shim's child process: the task's init process if it has one, or else the task itself.
    pub(crate) child: Pid,
    pub(crate) stdout: File,
    pub(crate) stderr: File,
    /// `None` if the task has no namespaces, or is a container with an init of its own.
    pub(crate) init: Option<Init>,
    /// Holds the host user IDs and the image layers of a container. `None` for other tasks.
    pub(crate) reservation: Option<Reservation>,
    /// Forwards a container's published ports.
    pub(crate) relay: Option<port_relay::RelayHandle>,
}

/// What the shim's child becomes.
enum Role {
    /// The init, which starts the tasks that it receives on this socket.
    Init(OwnedFd),
    /// The task's own program, if it has no namespaces, or else the init in its container.
    Program { args: ExecArgs, stdout: OwnedFd, stderr: OwnedFd },
}

/// The child's state, prepared before the clone.
struct Prepared<'a> {
    role: Role,
    /// Where the downloads go.
    work_dir: CString,
    null: File,
    /// If `None`, the task reads from `null`.
    stdin: Option<&'a File>,
    failure: OwnedFd,
    open_files: Option<u64>,
    /// The `tasks` files of the v1 cgroups that the child joins.
    v1_tasks_files: Vec<File>,
    sandbox: Option<Sandbox>,
    downloads: Option<Downloads>,
}

/// Builds a sandbox, starts the task of the attempt directory `dir` in it, and waits until that has called exec. Serves
/// `control` in the meantime.
pub(crate) fn launch(
    spec: &LaunchSpec,
    dir: &Path,
    stdin: Option<&File>,
    control: &mut Server,
) -> Result<Task, Error> {
    let relay = port_relay::forward(spec).map_err(Error::Ports)?;
    let reservation = spec.container().map(Reservation::acquire).transpose();
    let reservation = reservation.map_err(Error::prepare("reserve the container's IDs and layers"))?;
    let is_container = reservation.is_some();

    let sandbox = Sandbox::plan(spec, dir, reservation.as_ref()).map_err(|error| match error.kind() {
        // A volume's `mount_error` marks its errors with this kind, and gives them a complete message.
        io::ErrorKind::InvalidInput => Error::Volume(error),
        _ => Error::prepare("prepare the layout of the task's root file system")(error),
    })?;

    if spec.namespaces && !is_container {
        let (channel, theirs) =
            sys::message_sockets().map_err(io::Error::from).map_err(Error::prepare("create a socket"))?;
        let visible = sandbox.as_ref().map(Sandbox::visible_paths);
        let child = start_child(Role::Init(theirs), sandbox, spec, dir, stdin, control)?;
        let init = Init::new(child, channel, visible).map_err(Error::prepare("open the init"))?;
        return init.start(spec, dir);
    }

    // A container's init enters the working directory itself.
    let work_dir = if is_container { PathBuf::from("/") } else { spec.work_dir(dir) };
    let program = resolve_program(spec, &work_dir, None)?;
    let args = ExecArgs::new(&Command::new(spec, program, work_dir))?;
    let (stdout, stdout_end) = output_pipe(spec)?;
    let (stderr, stderr_end) = output_pipe(spec)?;

    let role = Role::Program { args, stdout: stdout_end, stderr: stderr_end };
    let child = start_child(role, sandbox, spec, dir, stdin, control)?;
    Ok(Task { child, stdout, stderr, init: None, reservation, relay })
}

/// Starts a process in the task's cgroups and in new namespaces, and waits until it has taken on its role.
fn start_child(
    role: Role,
    sandbox: Option<Sandbox>,
    spec: &LaunchSpec,
    dir: &Path,
    stdin: Option<&File>,
    control: &mut Server,
) -> Result<Pid, Error> {
    let (failure, failure_end) = pipe().map_err(Error::prepare("create a pipe"))?;
    let cgroup = match &spec.cgroups.unified {
        Some(path) => Some(open_dir(path).map_err(Error::prepare("open the cgroup"))?),
        None => None,
    };
    let null = OpenOptions::new().read(true).write(true).open("/dev/null");

    // A container may start elsewhere, but it sees the directory of its files under the same path as the host.
    let files_dir = if spec.container().is_some() { dir.join(WORK_DIR) } else { spec.work_dir(dir) };
    let prepared = Prepared {
        role,
        work_dir: c_string(files_dir.as_os_str().as_bytes(), "the working directory")?,
        null: null.map_err(Error::prepare("open /dev/null"))?,
        stdin,
        failure: failure_end,
        open_files: spec.open_files,
        v1_tasks_files: open_v1_tasks_files(spec).map_err(Error::prepare("open the cgroup"))?,
        sandbox,
        downloads: Downloads::prepare(spec),
    };

    let namespaces = match (spec.namespaces, &prepared.sandbox) {
        (false, _) => Namespaces::None,
        (true, None) => Namespaces::PidAndMount,
        (true, Some(sandbox)) => sandbox.namespaces(),
    };
    let child =
        sys::clone_process(namespaces, cgroup.as_ref().map(File::as_fd), || prepared.run(failure.as_fd()));
    let what = if spec.namespaces { "create a PID namespace" } else { "fork" };
    let child = Pid::from_raw(child.map_err(Error::prepare(what))?);

    // Close our copies of the child's pipe ends, so that EOF on the failure pipe means success.
    drop(prepared);
    if let Some(reason) = wait_for_files(&failure, spec, control) {
        let _ = kill(child, Signal::SIGKILL);
        let _ = waitpid(child, None);
        let source = FailureSource::MissingProgram;
        return Err(Error::Explained(Failure { text: reason.to_owned(), source }));
    }
    if let Some(error) = read_failure(failure, spec) {
        // The child exits right after reporting its failure, but it is the report that may have been unreadable.
        let _ = kill(child, Signal::SIGKILL);
        let _ = waitpid(child, None);
        return Err(error);
    }
    Ok(child)
}

/// Creates a pipe for a task's output. Returns the shim's non-blocking end and the task's end.
pub(super) fn output_pipe(spec: &LaunchSpec) -> Result<(File, OwnedFd), Error> {
    let create = || -> io::Result<_> {
        let (reader, writer) = pipe()?;
        fcntl(&reader, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;

        // The task's user must own the pipe to open `/dev/stdout` and `/dev/stderr`.
        if let Some(user) = spec.sandbox.as_ref().and_then(|sandbox| sandbox.user) {
            fchown(&writer, Some(user), Some(user))?;
        }
        // A container can switch to other users, who must be able to open them too.
        if spec.container().is_some() {
            fchmod(&writer, Mode::from_bits_truncate(0o622))?;
        }
        Ok((File::from(reader), writer))
    };
    create().map_err(Error::prepare("create a pipe"))
}

impl Prepared<'_> {
    /// Runs the child from clone to exec. Returns an exit code only on failure. `reader` is the shim's end of
    /// the failure pipe; the child closes its inherited copy so that it can detect the shim's death.
    fn run(&self, reader: BorrowedFd<'_>) -> i32 {
        // This is not a double close, because the child never returns to the code that owns the descriptor.
        let _ = nix::unistd::close(reader.as_raw_fd());
        match self.exec_task() {
            Ok(code) => code,
            Err((step, errno)) => {
                self.report(step, errno);
                EXIT_NOT_STARTED
            }
        }
    }

    fn exec_task(&self) -> Result<i32, (Step, Errno)> {
        // Without its shim, the task's result would not be recorded, so have the kernel kill the task if the
        // shim dies.
        let _ = set_pdeathsig(Signal::SIGKILL);
        if self.shim_is_gone() {
            return Ok(EXIT_SHIM_GONE);
        }

        for tasks_file in &self.v1_tasks_files {
            // Writing "0" moves the calling thread into the cgroup. Unlike writing to `cgroup.procs`, writing
            // to `tasks` does not block every fork and exec on the host, and it suffices because this process
            // is single-threaded.
            write(tasks_file, b"0").map_err(|error| (Step::JoinCgroup, error))?;
        }

        self.redirect_streams().map_err(|error| (Step::Session, error))?;
        reset_inherited_limits(self.open_files).map_err(|error| (Step::Session, errno(&error)))?;
        match (&self.sandbox, &self.role) {
            (Some(sandbox), _) => {
                sandbox.enter_namespaces().map_err(|error| (Step::Root, errno(&error)))?;
                if let Err(error) = sandbox.enter_root() {
                    self.explain(&error.to_string(), error.failure_source());
                    return Ok(EXIT_NOT_STARTED);
                }
            }
            (None, Role::Init(_)) => {
                sandbox::prepare_mounts().map_err(|error| (Step::Root, errno(&error)))?
            }
            (None, Role::Program { .. }) => {}
        }

        if !self.download_files() {
            return Ok(EXIT_NOT_STARTED);
        }

        // A program with a sandbox is a container. Other sandboxed tasks are started by `Role::Init`.
        if let (Role::Program { args, .. }, Some(sandbox)) = (&self.role, &self.sandbox) {
            return self.exec_container(sandbox, args);
        }

        match &self.role {
            Role::Program { args, .. } => {
                sandbox::enter(&args.work_dir, None)?;
                Err((Step::Exec, args.exec()))
            }
            Role::Init(channel) => {
                let settings = init::Settings {
                    security: self.sandbox.as_ref().map(Sandbox::security),
                    has_own_network: self.sandbox.as_ref().is_some_and(Sandbox::has_own_network),
                };
                init::run(channel.as_fd(), settings);
                Ok(0)
            }
        }
    }

    fn redirect_streams(&self) -> Result<(), Errno> {
        dup2_stdin(self.stdin.unwrap_or(&self.null))?;
        match &self.role {
            Role::Init(_) => dup2_stdout(&self.null).and(dup2_stderr(&self.null)),
            Role::Program { stdout, stderr, .. } => dup2_stdout(stdout).and(dup2_stderr(stderr)),
        }
    }

    /// Replaces this process with the container's init. Returns only on failure.
    fn exec_container(&self, sandbox: &Sandbox, args: &ExecArgs) -> Result<i32, (Step, Errno)> {
        sandbox::enter(&args.work_dir, Some(sandbox.security()))?;

        // Changing the user has cleared the parent-death signal.
        let _ = set_pdeathsig(Signal::SIGKILL);
        if self.shim_is_gone() {
            return Ok(EXIT_SHIM_GONE);
        }

        // The kernel discards a signal for which PID 1 has no handler, unless it is blocked. Block all
        // signals, so that an early request to stop stays pending until the init waits for it.
        SigSet::all().thread_block().map_err(|errno| (Step::Session, errno))?;
        Err((Step::Exec, args.exec()))
    }

    /// Downloads and unpacks the task's files in a child that runs as the task's user. Returns false after reporting a
    /// failure.
    fn download_files(&self) -> bool {
        let Some(downloads) = &self.downloads else { return true };

        let child = sys::clone_process(Namespaces::None, None, || {
            if let Err((step, errno)) =
                sandbox::enter(&self.work_dir, self.sandbox.as_ref().map(Sandbox::security))
            {
                self.report(step, errno);
                return 1;
            }

            // A path in an archive could otherwise reach the host through `/proc/self/fd`. A container's user
            // namespace is among these descriptors, so they cannot be closed earlier.
            sys::close_others(3, Some(self.failure.as_fd()));

            // Set the parent-death signal after changing the user, because the change clears it.
            let _ = set_pdeathsig(Signal::SIGKILL);
            let Err(failure) = downloads.run() else { return 0 };
            self.explain(&failure.text, failure.source);
            1
        });

        let child = child.map_err(|error| errno(&error));
        match child.and_then(|child| waitpid(Pid::from_raw(child), None)) {
            Ok(WaitStatus::Exited(_, code)) => code == 0,
            Err(errno) => {
                self.report(Step::Fork, errno);
                false
            }
            // The download process was killed, possibly for exceeding the task's memory limit.
            Ok(_) => {
                self.explain(
                    "the process that downloads and unpacks the task's files was killed",
                    FailureSource::Task,
                );
                false
            }
        }
    }

    /// Reports a failure with a message for the user. The error number only encodes `source`.
    fn explain(&self, message: &str, source: FailureSource) {
        let errno = match source {
            FailureSource::Task => Errno::EINVAL,
            FailureSource::MissingProgram => Errno::ENOENT,
            FailureSource::Node | FailureSource::AgentRestart => Errno::EIO,
        };
        self.report(Step::WithMessage, errno);

        // The shim reads no more than this, and a longer write could block.
        let length = message.len().min(FAILURE_TEXT_MAX.into());
        let _ = fault::retry(|| write(&self.failure, &message.as_bytes()[..length]));
    }

    /// Sends a failure to [`read_failure`], as two 32-bit numbers. The write fails only if the shim has died.
    fn report(&self, step: Step, errno: Errno) {
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&(step as i32).to_le_bytes());
        bytes[4..].copy_from_slice(&(errno as i32).to_le_bytes());
        let _ = fault::retry(|| write(&self.failure, &bytes));
    }

    /// Returns true if the shim died before `PR_SET_PDEATHSIG` took effect, which leaves the failure pipe
    /// without a reader.
    fn shim_is_gone(&self) -> bool {
        let mut fds = [PollFd::new(self.failure.as_fd(), PollFlags::empty())];
        poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }
}

/// Waits until the child reports a failure or calls exec. Downloading files or filling a volume can be slow,
/// so the task may be stopped or its disconnect timeout may expire in the meantime. In that case the task must
/// not start, and this function returns the reason.
fn wait_for_files(failure: &OwnedFd, spec: &LaunchSpec, control: &mut Server) -> Option<&'static str> {
    if spec.container().is_none() && !spec.files.iter().any(FileSpec::is_prepared_in_sandbox) {
        return None;
    }

    // A task that has not started has no work to preserve by freezing. Passing no cgroups makes an expired
    // timeout stop it instead.
    let mut timeout = spec
        .disconnect_timeout
        .clone()
        .map(|timeout| DisconnectTimeout::new(timeout, spec.boot_id.clone(), CgroupSet::default()));

    let mut fds = [PollFd::new(failure.as_fd(), PollFlags::POLLIN)];
    while poll(&mut fds, POLL_INTERVAL_MS).is_ok_and(|ready| ready == 0) {
        let mut stopped = false;
        control.serve(|request| match request {
            Request::Stop { .. } => {
                stopped = true;
                Reply::Done
            }
            Request::Status => Reply::Rejected("the task's files are still downloading".to_owned()),
        });
        if stopped {
            return Some("the task was stopped while its files were downloading");
        }
        if timeout.as_mut().is_some_and(DisconnectTimeout::enforce) {
            return Some("the disconnect timeout expired while the task's files were downloading");
        }
    }
    None
}

/// Waits until the child execs or reports an error. Returns `None` if the exec succeeded.
fn read_failure(failure: OwnedFd, spec: &LaunchSpec) -> Option<Error> {
    let mut bytes = [0; 8];
    let mut failure = File::from(failure);
    match fault::retry(|| failure.read_exact(&mut bytes)) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return None,
        Err(error) => {
            // The command may be running, so this start must not be repeated for free.
            let text = format!("cannot learn whether the task has started: {error}");
            return Some(Error::Explained(Failure { text, source: FailureSource::Task }));
        }
    }

    let number = |at: usize| i32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let errno = Errno::from_raw(number(4));
    let step = Step::from_number(number(0)).unwrap_or(Step::Session);
    if step != Step::WithMessage {
        return Some(Error::at_step(step, errno, spec));
    }

    let mut text = Vec::new();
    let _ = failure.take(FAILURE_TEXT_MAX.into()).read_to_end(&mut text);
    let text = String::from_utf8_lossy(&text).into_owned();
    let source = match errno {
        Errno::EINVAL => FailureSource::Task,
        Errno::ENOENT => FailureSource::MissingProgram,
        _ => FailureSource::Node,
    };
    Some(Error::Explained(Failure { text, source }))
}

fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(pipe2(OFlag::O_CLOEXEC)?)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::launch::ScriptFailure;

    #[test]
    fn script_failure_is_blamed_by_its_error_number() {
        let report = |errno: Errno| format!("errno={} no luck", errno as i32);
        for (report, source) in [
            (report(Errno::EIO), FailureSource::Node),
            (report(Errno::ENOENT), FailureSource::Task),
            (report(Errno::EAGAIN), FailureSource::Task),
            ("no luck".to_owned(), FailureSource::Task),
        ] {
            let preload = Error::Preload(ScriptFailure::parse(&report));
            assert_eq!(preload.to_string(), "cannot preload: no luck");
            assert_eq!(preload.failure_source(), source, "{report}");
            assert_eq!(Error::VenvBuild(ScriptFailure::parse(&report)).failure_source(), source, "{report}");
        }
    }

    /// Starts a child as a shim does. If `shim_dies`, first closes the shim's end of the failure pipe, as its
    /// death would. Returns true if the command ran.
    fn runs_without_shim(shim_dies: bool) -> bool {
        let home = tempfile::tempdir().unwrap();
        let ran = home.path().join("ran");
        let null = || OpenOptions::new().read(true).write(true).open("/dev/null").unwrap();
        let (failure, failure_end) = pipe().unwrap();
        let touch = Command {
            program: "/usr/bin/touch".into(),
            arguments: vec!["touch".to_owned(), ran.to_str().unwrap().to_owned()],
            environment: Vec::new(),
            work_dir: home.path().to_owned(),
        };
        let args = ExecArgs::new(&touch).unwrap();
        let prepared = Prepared {
            work_dir: args.work_dir.clone(),
            role: Role::Program { args, stdout: null().into(), stderr: null().into() },
            null: null(),
            stdin: None,
            failure: failure_end,
            open_files: None,
            v1_tasks_files: Vec::new(),
            sandbox: None,
            downloads: None,
        };

        let (go_reader, go_writer) = pipe().unwrap();
        let mut byte = [0];
        let child = sys::clone_process(Namespaces::None, None, || {
            let _ = nix::unistd::read(&go_reader, &mut byte);
            prepared.run(failure.as_fd())
        })
        .unwrap();

        let failure = (!shim_dies).then_some(failure);
        File::from(go_writer).write_all(b"g").unwrap();
        let status = waitpid(Pid::from_raw(child), None).unwrap();
        drop(failure);
        assert!(!matches!(status, WaitStatus::Signaled(..)), "{status:?}");
        ran.exists()
    }

    #[test]
    fn fork_that_exceeds_the_process_limit_of_the_task_is_not_a_node_failure() {
        let spec = crate::record::tests::sample_spec();
        let source = |step, errno| Error::at_step(step, errno, &spec).failure_source();

        assert_eq!(source(Step::Fork, Errno::EAGAIN), FailureSource::Task);
        assert_eq!(source(Step::Fork, Errno::ENOMEM), FailureSource::Node);
        assert_eq!(source(Step::Fork, Errno::ENFILE), FailureSource::Node);
        assert_eq!(source(Step::JoinCgroup, Errno::ENOMEM), FailureSource::Node);
    }

    #[test]
    fn task_does_not_start_if_shim_dies_before_pdeathsig() {
        assert!(runs_without_shim(false));
        assert!(!runs_without_shim(true));
    }
}
