//! Starts a task's process. The child that is cloned here may allocate, because it has its own copy of the
//! memory, and the shim has no other thread that could hold the allocator's lock. A child of `sys::vfork`,
//! with which the init starts tasks, shares its parent's memory and must not allocate.
//!
//! The submodules provide the task's inputs: its executable (`program`), inline [`files`], HTTP downloads
//! (`download`), [`secrets`], and its run's directory ([`run_dir`]).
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

pub(crate) mod download;
pub mod files;
mod init;
mod program;
pub mod run_dir;
pub mod secrets;

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::{set_pdeathsig, set_thp_disable};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::stat::{Mode, fchmod};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, pipe2, write};
use serde::{Deserialize, Serialize};

use crate::cgroup::CgroupSet;
use crate::disconnect::DisconnectTimeout;
use crate::fault;
use crate::record::{FailureSource, FileSpec, LaunchSpec};
use crate::sandbox::container::{Reservation, ports};
use crate::sandbox::{self, Sandbox, Step};
use crate::supervisor::control::{Reply, Request, Server};
use crate::sys::{self, ExecStrings, Namespaces};

pub(crate) use init::Init;
pub(crate) use program::resolve_program;

/// The task's working directory, relative to the attempt directory.
pub const WORK_DIR: &str = "task/work";
/// Path of the file that `BERTH_OUTPUT` points to, relative to the attempt directory. The task creates it if
/// it has output.
pub const OUTPUT_FILE: &str = "task/output";
/// Where the agent stages the outputs of upstream tasks, relative to the attempt directory. Each entry is named by its
/// position among the task's files.
pub const INPUTS_DIR: &str = "inputs";
/// The search path if the task's environment has no `PATH`.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Interval for checking stop requests and the disconnect timeout during downloads.
const POLL_INTERVAL_MS: u16 = 500;
/// Maximum length of a child's error message, in bytes.
const FAILURE_TEXT_MAX: u16 = 4_096;
/// The exit code of a child that could not run its program, as in a shell. The cause is reported separately.
pub(crate) const EXIT_NOT_STARTED: i32 = 127;
/// The exit code of a child whose shim has died. Nothing records it.
const EXIT_SHIM_GONE: i32 = 1;
/// Makes the OOM killer prefer tasks to the host's other processes. See proc_pid_oom_score_adj(5).
const TASK_OOM_SCORE_ADJ: &[u8] = b"500";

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
}

/// A failure to start a task. The message is shown to the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("program `{program}` was not found in PATH ({path})")]
    NotInPath { program: String, path: String },
    #[error(
        "`{0}` exists on the node but is not visible in the sandbox: upload its directory with \
         `--upload`, or add the directory to `host_paths` in the agent's policy (under `berth dev`, with `--readable`)"
    )]
    NotVisible(String),
    #[error("{0}")]
    RunDir(#[from] run_dir::Error),
    /// A volume could not be set up. The inner error already has a complete message.
    #[error("{0}")]
    Volume(#[source] io::Error),
    #[error("cannot publish the container's ports: {0}")]
    Ports(#[source] io::Error),
    #[error("cannot write the task's files: {0}")]
    Files(#[source] io::Error),
    #[error("cannot open the cache of Python environments: {0}")]
    VenvCache(#[source] io::Error),
    #[error("cannot build the Python environment: {0}")]
    VenvBuild(#[source] ScriptFailure),
    #[error("cannot build the Python environment: cannot add it to the cache: {0}")]
    VenvPublish(#[source] io::Error),
    #[error("cannot preload: {0}")]
    Preload(#[source] ScriptFailure),
    #[error("cannot read the task's secrets: {0}")]
    Secrets(#[source] io::Error),
    #[error("{}", .0.text)]
    Explained(download::Failure),
    /// Names the text instead of quoting it, because it may contain a secret.
    #[error("{0} contains a NUL character; pass such a value in a file")]
    Nul(String),
    #[error("cannot {what}: {source}")]
    Prepare { what: &'static str, source: io::Error },
    #[error("cannot run `{program}`: {errno}")]
    Exec {
        program: String,
        #[source]
        errno: Errno,
    },
    /// The error number is no source, because it is the task's own cgroup that has run out.
    #[error("cannot start a process; the task may have reached its limit on processes: {0}")]
    TaskLimit(Errno),
    #[error("cannot {what}: {errno}")]
    Child {
        what: &'static str,
        #[source]
        errno: Errno,
    },
}

/// The failure of the preloader or of the builder of a Python environment.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ScriptFailure {
    pub(crate) text: String,
    #[source]
    pub(crate) errno: Option<Errno>,
}

impl ScriptFailure {
    /// Parses a script's report, which is `errno=NUMBER TEXT` if a system call has failed, and otherwise only the text.
    pub(crate) fn parse(report: &str) -> ScriptFailure {
        let Some((number, text)) = report.strip_prefix("errno=").and_then(|rest| rest.split_once(' ')) else {
            return ScriptFailure { text: report.to_owned(), errno: None };
        };

        // The script runs in the task's cgroup, whose limit on processes is not a fault of the node.
        let errno = number.parse().ok().map(Errno::from_raw).filter(|errno| *errno != Errno::EAGAIN);
        ScriptFailure { text: text.to_owned(), errno }
    }
}

impl Error {
    pub(crate) fn prepare(what: &'static str) -> impl Fn(io::Error) -> Error {
        move |source| Error::Prepare { what, source }
    }

    fn at_step(step: Step, errno: Errno, spec: &LaunchSpec) -> Error {
        let what = match step {
            Step::JoinCgroup => "join the cgroup",
            // This fork happens inside the task's cgroup, whose limit on processes is not a fault of the node.
            Step::Fork if errno == Errno::EAGAIN => return Error::TaskLimit(errno),
            Step::Fork if errno == Errno::ENOMEM => "start a process; the task or its node is out of memory",
            Step::Fork => "fork in the new namespace",
            Step::WorkDir => "enter the working directory",
            Step::Exec => return Error::Exec { program: spec.command[0].clone(), errno },
            Step::Root => "enter the task's namespaces",
            Step::User => "switch to the task's user",
            Step::Seccomp => "install the seccomp filter",
            Step::Session | Step::WithMessage => "prepare the task's process",
        };
        Error::Child { what, errno }
    }

    pub(crate) fn failure_source(&self) -> FailureSource {
        fault::blame(self, self.suspect())
    }

    /// Returns `Task` if the step would fail on any node, `Node` if this node may be unable to run any task, and
    /// `MissingProgram` if this node lacks anything that another may have.
    fn suspect(&self) -> FailureSource {
        match self {
            Error::NotInPath { .. } | Error::NotVisible(_) | Error::Volume(_) | Error::Ports(_) => {
                FailureSource::MissingProgram
            }
            Error::Explained(failure) => failure.source,
            // These errors also occur for a script whose interpreter is missing, and for a binary of another
            // architecture.
            Error::Exec {
                errno: Errno::ENOENT | Errno::ENOTDIR | Errno::EACCES | Errno::ENOEXEC, ..
            } => FailureSource::MissingProgram,
            Error::Exec { .. }
            | Error::RunDir(run_dir::Error::Gone(_))
            | Error::VenvBuild(_)
            | Error::VenvPublish(_)
            | Error::Preload(_)
            | Error::TaskLimit(_)
            | Error::Nul(_) => FailureSource::Task,
            Error::Files(error) => fault::suspect_for_files(error),
            Error::RunDir(run_dir::Error::Create { .. })
            | Error::Secrets(_)
            | Error::VenvCache(_)
            | Error::Prepare { .. }
            | Error::Child { .. } => FailureSource::Node,
        }
    }
}

/// A process to start, with paths as it sees them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) program: PathBuf,
    /// Includes the program's name.
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) work_dir: PathBuf,
}

impl Command {
    /// `program` is the resolved path of the spec's command.
    pub(crate) fn new(spec: &LaunchSpec, program: PathBuf, work_dir: PathBuf) -> Command {
        Command { program, arguments: spec.command.clone(), environment: spec.environment.clone(), work_dir }
    }
}

/// The arguments of execve(2) and the working directory, as C strings built before the clone.
#[derive(Debug)]
pub(crate) struct ExecArgs {
    program: CString,
    arguments: ExecStrings,
    environment: ExecStrings,
    pub(crate) work_dir: CString,
}

impl ExecArgs {
    pub(crate) fn new(command: &Command) -> Result<ExecArgs, Error> {
        let Command { program, arguments, environment, work_dir } = command;
        let arguments = arguments
            .iter()
            .enumerate()
            .map(|(index, text)| c_string(text.as_bytes(), format_args!("argument {index}")));
        Ok(ExecArgs {
            program: c_string(program.as_os_str().as_bytes(), "the program's path")?,
            arguments: strings(arguments)?,
            environment: strings(environment.iter().map(|(name, value)| variable(name, value)))?,
            work_dir: c_string(work_dir.as_os_str().as_bytes(), "the working directory")?,
        })
    }

    /// Calls execve(2). Returns only on failure.
    pub(crate) fn exec(&self) -> Errno {
        // Re-enable transparent huge pages. The `berth` allocator disables them, and the task would inherit
        // that setting.
        let _ = set_thp_disable(false);
        sys::exec(&self.program, &self.arguments, &self.environment)
    }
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
    /// The files to download.
    downloads: Vec<FileSpec>,
    /// The task's proxy environment variables.
    proxies: Vec<(String, String)>,
}

/// Builds a sandbox, starts the task of the attempt directory `dir` in it, and waits until that has called exec. Serves
/// `control` in the meantime.
pub(crate) fn launch(
    spec: &LaunchSpec,
    dir: &Path,
    stdin: Option<&File>,
    control: &mut Server,
) -> Result<Task, Error> {
    ports::forward(spec).map_err(Error::Ports)?;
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
    Ok(Task { child, stdout, stderr, init: None, reservation })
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
    let prepared = Prepared {
        role,
        work_dir: c_string(spec.work_dir(dir).as_os_str().as_bytes(), "the working directory")?,
        null: null.map_err(Error::prepare("open /dev/null"))?,
        stdin,
        failure: failure_end,
        open_files: spec.open_files,
        v1_tasks_files: open_v1_tasks_files(spec).map_err(Error::prepare("open the cgroup"))?,
        sandbox,
        downloads: spec.files.iter().filter(|file| file.is_download()).cloned().collect(),
        proxies: spec.environment.iter().filter(|(name, _)| is_proxy(name)).cloned().collect(),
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
        return Err(Error::Explained(download::Failure { text: reason.to_owned(), source }));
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
fn output_pipe(spec: &LaunchSpec) -> Result<(File, OwnedFd), Error> {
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

        // A program with a sandbox is a container. Other sandboxed tasks are started by `Role::Init`.
        if let (Role::Program { args, .. }, Some(sandbox)) = (&self.role, &self.sandbox) {
            return self.exec_container(sandbox, args);
        }

        if !self.download_files() {
            return Ok(EXIT_NOT_STARTED);
        }

        match &self.role {
            Role::Program { args, .. } => {
                sandbox::enter(&args.work_dir, None)?;
                Err((Step::Exec, args.exec()))
            }
            Role::Init(channel) => {
                let settings = sandbox::init::Settings {
                    security: self.sandbox.as_ref().map(Sandbox::security),
                    has_own_network: self.sandbox.as_ref().is_some_and(Sandbox::has_own_network),
                };
                sandbox::init::run(channel.as_fd(), settings);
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

    /// Downloads the task's files in a child that runs as the task's user. Returns false after reporting a
    /// failure.
    fn download_files(&self) -> bool {
        if self.downloads.is_empty() {
            return true;
        }

        let child = sys::clone_process(Namespaces::None, None, || {
            // A path in an archive could otherwise reach the host through `/proc/self/fd`.
            sys::close_others(3, Some(self.failure.as_fd()));
            if let Err((step, errno)) =
                sandbox::enter(&self.work_dir, self.sandbox.as_ref().map(Sandbox::security))
            {
                self.report(step, errno);
                return 1;
            }

            // Set the parent-death signal after changing the user, because the change clears it.
            let _ = set_pdeathsig(Signal::SIGKILL);
            sys::set_variables(&self.proxies);
            let Err(failure) = download::download_all(&self.downloads) else { return 0 };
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
                self.explain("the process that downloads the task's files was killed", FailureSource::Task);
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

/// Drops two privileges inherited from the agent: the raised `RLIMIT_NOFILE` and protection from the OOM
/// killer.
pub(crate) fn reset_inherited_limits(open_files: Option<u64>) -> io::Result<()> {
    if let (Some(soft), Ok((_, hard))) = (open_files, getrlimit(Resource::RLIMIT_NOFILE)) {
        // On failure, the task just keeps a higher limit than it expects.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.min(hard), hard);
    }
    let file = open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty());
    fault::if_available(file.and_then(|file| write(&file, TASK_OOM_SCORE_ADJ))).map(drop)
}

/// Returns the number with which a child reports an error to the shim.
pub(crate) fn errno(error: &io::Error) -> Errno {
    fault::errno_of(error).unwrap_or(Errno::EINVAL)
}

/// Waits until the child reports a failure or calls exec. Downloading files or filling a volume can be slow,
/// so the task may be stopped or its disconnect timeout may expire in the meantime. In that case the task must
/// not start, and this function returns the reason.
fn wait_for_files(failure: &OwnedFd, spec: &LaunchSpec, control: &mut Server) -> Option<&'static str> {
    if spec.container().is_none() && !spec.files.iter().any(FileSpec::is_download) {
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
            return Some(Error::Explained(download::Failure { text, source: FailureSource::Task }));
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
    Some(Error::Explained(download::Failure { text, source }))
}

/// Returns true for variables such as `https_proxy`.
pub fn is_proxy(name: &str) -> bool {
    ["http_proxy", "https_proxy", "all_proxy", "no_proxy"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
}

pub(crate) fn open_dir(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(path)
}

pub(crate) fn open_v1_tasks_files(spec: &LaunchSpec) -> io::Result<Vec<File>> {
    let open = |cgroup: &PathBuf| OpenOptions::new().write(true).open(cgroup.join("tasks"));
    spec.cgroups.v1.values().map(open).collect()
}

fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(pipe2(OFlag::O_CLOEXEC)?)
}

pub(crate) fn c_string(text: &[u8], what: impl std::fmt::Display) -> Result<CString, Error> {
    CString::new(text).map_err(|_| Error::Nul(what.to_string()))
}

/// Formats an entry of the environment.
pub(crate) fn variable(name: &str, value: &str) -> Result<CString, Error> {
    c_string(format!("{name}={value}").as_bytes(), format_args!("the variable `{name}`"))
}

fn strings(texts: impl Iterator<Item = Result<CString, Error>>) -> Result<ExecStrings, Error> {
    texts.collect::<Result<_, _>>().map(ExecStrings::new)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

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
        let touch = ["touch".to_owned(), ran.to_str().unwrap().to_owned()];
        let args = ExecArgs {
            program: c"/usr/bin/touch".into(),
            arguments: strings(touch.iter().map(|text| c_string(text.as_bytes(), ""))).unwrap(),
            environment: strings(std::iter::empty()).unwrap(),
            work_dir: CString::new(home.path().as_os_str().as_bytes()).unwrap(),
        };
        let prepared = Prepared {
            work_dir: args.work_dir.clone(),
            role: Role::Program { args, stdout: null().into(), stderr: null().into() },
            null: null(),
            stdin: None,
            failure: failure_end,
            open_files: None,
            v1_tasks_files: Vec::new(),
            sandbox: None,
            downloads: Vec::new(),
            proxies: Vec::new(),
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
