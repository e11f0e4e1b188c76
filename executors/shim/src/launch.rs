//! What every process that starts a task's command needs: the command, its inputs, and the errors of a start.
//!
//! The submodules provide the inputs: the executable (`program`), inline [`files`], `secrets`, and the run's
//! directory ([`run_dir`]).

pub mod files;
mod program;
pub mod run_dir;
mod secrets;

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::prctl::set_thp_disable;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::Mode;
use nix::unistd::write;
use serde::{Deserialize, Serialize};

use crate::fault;
use crate::record::{FailureSource, LaunchSpec};
use crate::sandbox::Step;
use crate::sys::{self, ExecStrings};

pub(crate) use program::{View, resolve_program};
pub(crate) use secrets::substitute_secrets;

/// The exit code of a child that could not run its program, as in a shell. The cause is reported separately.
pub(crate) const EXIT_NOT_STARTED: i32 = 127;
/// Makes the OOM killer prefer tasks to the host's other processes. See proc_pid_oom_score_adj(5).
const TASK_OOM_SCORE_ADJ: &[u8] = b"500";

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
    Explained(Failure),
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

/// A failure that a child of the shim reports in words, such as that of a download. The text is shown to the user.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) text: String,
    pub(crate) source: FailureSource,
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

    pub(crate) fn at_step(step: Step, errno: Errno, spec: &LaunchSpec) -> Error {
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

pub(crate) fn open_dir(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(path)
}

pub(crate) fn open_v1_tasks_files(spec: &LaunchSpec) -> io::Result<Vec<File>> {
    let open = |cgroup: &PathBuf| OpenOptions::new().write(true).open(cgroup.join("tasks"));
    spec.cgroups.v1.values().map(open).collect()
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
