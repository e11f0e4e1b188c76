//! Starts the process of a task. Almost everything is prepared before the clone, because nothing may allocate between clone
//! and exec.
//!
//! The submodules provide the task's inputs: its executable (`program`), inline [`files`], files fetched over HTTP (`download`),
//! [`secrets`], and the directory of its run ([`run_dir`]).

pub(crate) mod download;
pub mod files;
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
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, pipe2, write};

use crate::disconnect::DisconnectTimeout;
use crate::record::{Fault, FileSpec, LaunchSpec};
use crate::sandbox::warm::WarmSandbox;
use crate::sandbox::{self, Sandbox, Step, init};
use crate::supervisor::control::{Reply, Request, Server};
use crate::sys::{self, ExecStrings, Namespaces};

pub(crate) use program::find;

/// The task's working directory, in the attempt's directory.
pub const WORK_DIR: &str = "task/work";
/// The file in the attempt's directory that `BERTH_OUTPUT` names. The task makes it, if it has an output.
pub const OUTPUT_FILE: &str = "task/output";
/// Where programs are looked for when the task's environment has no `PATH`.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How often requests and the leash are looked at while files are fetched, in milliseconds.
const LOOK_EVERY_MS: u16 = 500;
/// The longest text with which a child says why it failed, in bytes.
const FAILURE_TEXT_MAX: u64 = 4_096;

/// A running task.
#[derive(Debug)]
pub(crate) struct Task {
    /// The shim's child: the init, or the program itself when it has no init of its own.
    pub(crate) child: Pid,
    pub(crate) stdout: File,
    pub(crate) stderr: File,
    /// The pipe on which the init tells how the program ended; `None` without an init of its own.
    pub(crate) status: Option<File>,
}

/// Why a task could not be started, in words for the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("program `{program}` was not found in PATH ({path})")]
    NotInPath { program: String, path: String },
    #[error(
        "`{0}` is on the node, but tasks do not see it: bring its folder along with `--upload`, or name its directory in \
         `host_paths` of the agent's policy"
    )]
    Hidden(String),
    #[error("{0}")]
    RunDir(#[from] run_dir::Error),
    /// In words.
    #[error("{0}")]
    Volume(io::Error),
    #[error(
        "cannot build the task's root directory with its image and volumes, whose paths may have no links: {0}"
    )]
    Root(Errno),
    #[error("cannot write the task's files: {0}")]
    Files(io::Error),
    #[error("the task's secrets are gone: {0}")]
    Secrets(io::Error),
    #[error("{}", .0.text)]
    Fetch(download::Failure),
    #[error("`{0}` holds a NUL character")]
    Nul(String),
    #[error("cannot {what}: {source}")]
    Prepare { what: String, source: io::Error },
    #[error("cannot run `{program}`: {errno}")]
    Exec { program: String, errno: Errno },
    #[error("cannot {what}: {errno}")]
    Child { what: String, errno: Errno },
}

impl Error {
    pub(crate) fn fault(&self) -> Fault {
        match self {
            Error::NotInPath { .. } | Error::Hidden(_) | Error::Volume(_) | Error::Root(_) => Fault::Lacking,
            Error::Fetch(failure) if failure.elsewhere => Fault::Lacking,
            Error::Fetch(_) | Error::RunDir(run_dir::Error::Gone(_)) | Error::Nul(_) => Fault::Task,
            Error::Exec { errno, .. } => match errno {
                // These errors also come for a script without its interpreter, and for a program of another
                // architecture.
                Errno::ENOENT | Errno::ENOTDIR | Errno::EACCES | Errno::ENOEXEC => Fault::Lacking,
                Errno::ENOMEM | Errno::ENFILE | Errno::EMFILE | Errno::EAGAIN | Errno::EIO => Fault::Node,
                _ => Fault::Task,
            },
            Error::Files(error) => Fault::of_files(error),
            Error::RunDir(run_dir::Error::Make { .. })
            | Error::Secrets(_)
            | Error::Prepare { .. }
            | Error::Child { .. } => Fault::Node,
        }
    }
}

/// A program in the form in which the kernel takes it. It is made before the clone.
#[derive(Debug)]
pub(crate) struct Strings {
    program: CString,
    arguments: ExecStrings,
    environment: ExecStrings,
    pub(crate) work_dir: CString,
}

impl Strings {
    /// The program of an order, which was found at a path.
    pub(crate) fn of(order: &LaunchSpec, program: &Path, work_dir: &Path) -> Result<Strings, Error> {
        Ok(Strings {
            program: c_string(program.as_os_str().as_bytes())?,
            arguments: strings(order.command.iter().cloned())?,
            environment: strings(order.environment.iter().map(|(key, value)| format!("{key}={value}")))?,
            work_dir: c_string(work_dir.as_os_str().as_bytes())?,
        })
    }

    /// Becomes the program. Returns only when that failed.
    pub(crate) fn exec(&self) -> Errno {
        // The allocator of `berth` turns huge pages off for its process, and the program would inherit that.
        let _ = set_thp_disable(false);
        sys::exec(&self.program, &self.arguments, &self.environment)
    }
}

/// What the child needs. It is made before the clone.
struct Prepared<'a> {
    strings: Strings,
    null: File,
    stdout: OwnedFd,
    stderr: OwnedFd,
    failure: OwnedFd,
    status: Option<OwnedFd>,
    open_files: Option<u64>,
    /// The `tasks` files of the v1 groups that the child joins.
    joins: Vec<File>,
    sandbox: Option<Sandbox<'a>>,
    /// Those of its files that come from elsewhere.
    downloads: Vec<FileSpec>,
    /// The variables of the task that say how to reach servers.
    proxies: Vec<(String, String)>,
}

/// Starts the task of an order in the attempt's directory `dir`, and waits until its program has begun. Meanwhile it
/// listens to `control`.
pub(crate) fn launch(
    order: &LaunchSpec,
    dir: &Path,
    base: Option<&WarmSandbox>,
    control: &mut Server,
) -> Result<Task, Error> {
    let prepare = |what: &str| {
        let what = what.to_owned();
        move |source: io::Error| Error::Prepare { what, source }
    };
    let (stdout, stdout_end) = pipe().map_err(prepare("make a pipe"))?;
    let (stderr, stderr_end) = pipe().map_err(prepare("make a pipe"))?;
    // Otherwise the task could not open `/dev/stdout` and `/dev/stderr`.
    let user = order.sandbox.as_ref().and_then(|sandbox| sandbox.user);
    for end in [&stdout_end, &stderr_end].into_iter().filter(|_| user.is_some()) {
        fchown(end, user, user).map_err(prepare("give a pipe to the task's user"))?;
    }
    let (failure, failure_end) = pipe().map_err(prepare("make a pipe"))?;
    let (status, status_end) = if order.namespaces && base.is_none() {
        let (status, end) = pipe().map_err(prepare("make a pipe"))?;
        (Some(File::from(status)), Some(end))
    } else {
        (None, None)
    };
    let unified = order.groups.unified.as_deref();
    let group = unified.map(open_dir).transpose().map_err(prepare("open the control group"))?;
    let work_dir = dir.join(WORK_DIR);
    let sandbox = Sandbox::plan(order, dir, base).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidInput => Error::Volume(error),
        _ => prepare("plan the task's root directory")(error),
    })?;
    let prepared = Prepared {
        strings: Strings::of(order, &find(order, &work_dir, sandbox.as_ref())?, &work_dir)?,
        null: OpenOptions::new()
            .read(true)
            .write(true)
            .open("/dev/null")
            .map_err(prepare("open /dev/null"))?,
        stdout: stdout_end,
        stderr: stderr_end,
        failure: failure_end,
        status: status_end,
        open_files: order.open_files,
        joins: open_joins(order).map_err(prepare("open the control group"))?,
        sandbox,
        downloads: order.files.iter().filter(|file| file.is_download()).cloned().collect(),
        proxies: order.environment.iter().filter(|(name, _)| is_proxy(name)).cloned().collect(),
    };
    let child = || prepared.run(failure.as_fd());
    let namespaces = match (order.namespaces, &prepared.sandbox) {
        (false, _) => Namespaces::None,
        (true, None) => Namespaces::Processes,
        (true, Some(sandbox)) => sandbox.namespaces(),
    };
    let group = group.as_ref().map(File::as_fd);
    let child = match base {
        Some(base) => base.start(group, &child).map_err(io::Error::from),
        None => sys::clone_process(namespaces, group, child),
    };
    let child = Pid::from_raw(child.map_err(prepare(if order.namespaces {
        "make a pid namespace"
    } else {
        "fork"
    }))?);
    // The child now holds the other ends of the pipes. With the copies here closed, an empty read means that
    // exec has succeeded.
    drop(prepared);
    if let Some(why) = unwanted(&failure, order, control) {
        let _ = kill(child, Signal::SIGKILL);
        let _ = waitpid(child, None);
        return Err(Error::Fetch(download::Failure { text: why.to_owned(), elsewhere: true }));
    }
    if let Some(error) = read_failure(failure, order) {
        // The child ends right after its report.
        let _ = waitpid(child, None);
        return Err(error);
    }
    for end in [&stdout, &stderr] {
        let _ = fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
    }
    Ok(Task { child, stdout: stdout.into(), stderr: stderr.into(), status })
}

impl Prepared<'_> {
    /// Takes the child from clone to exec. Returns an exit code only when that failed. `reader` is the shim's
    /// end of the failure pipe. The child has a copy of it, and closes that copy, or it could not notice that
    /// the shim is gone.
    fn run(&self, reader: BorrowedFd<'_>) -> i32 {
        // Nothing uses this copy, because the child never returns to the code that owns the original.
        let _ = nix::unistd::close(reader.as_raw_fd());
        match self.become_task() {
            Ok(code) => code,
            Err((step, errno)) => {
                self.report(step, errno);
                127
            }
        }
    }

    fn become_task(&self) -> Result<i32, (Step, Errno)> {
        // Without its shim, the end of a task would not be recorded. So the kernel kills the task when the
        // shim dies.
        let _ = set_pdeathsig(Signal::SIGKILL);
        if self.shim_is_gone() {
            return Ok(1);
        }
        for join in &self.joins {
            // "0" is the writer itself. A write to `tasks`, unlike one to `cgroup.procs`, need not halt every
            // fork and exec on the machine. It is enough here, because this process has only one thread.
            write(join, b"0").map_err(|error| (Step::JoinGroup, error))?;
        }
        let fork = |error| (Step::Fork, error);
        dup2_stdin(&self.null).map_err(fork)?;
        dup2_stdout(&self.stdout).map_err(fork)?;
        dup2_stderr(&self.stderr).map_err(fork)?;
        match &self.sandbox {
            Some(sandbox) => sandbox.enter_root().map_err(|error| (Step::Root, error))?,
            None if self.status.is_some() => sandbox::prepare_mounts(),
            None => {}
        }
        if !self.fetch() {
            return Ok(127);
        }
        let Some(status) = &self.status else { return Err(self.exec()) };
        let task = sys::start_program(Namespaces::None, None, &|| {
            let (step, errno) = self.exec();
            self.report(step, errno);
            127
        })
        .map_err(fork)?;
        Ok(init::run(Pid::from_raw(task), status.as_fd(), self.null.as_fd()))
    }

    /// Has a child fetch what comes from elsewhere, as the task's user. Returns false when that failed and was reported.
    fn fetch(&self) -> bool {
        if self.downloads.is_empty() {
            return true;
        }
        let child = sys::clone_process(Namespaces::None, None, || {
            yield_to_others(self.open_files);
            if let Err((step, errno)) =
                sandbox::enter(&self.strings.work_dir, self.sandbox.as_ref().map(Sandbox::rights))
            {
                self.report(step, errno);
                return 1;
            }
            // A change of the user before this would have undone it.
            let _ = set_pdeathsig(Signal::SIGKILL);
            sys::set_variables(&self.proxies);
            let Err(failure) = download::all(&self.downloads) else { return 0 };
            self.report(Step::Fetch, if failure.elsewhere { Errno::EAGAIN } else { Errno::EINVAL });
            let _ = write(&self.failure, failure.text.as_bytes());
            1
        });
        match child.map(|child| waitpid(Pid::from_raw(child), None)) {
            Ok(Ok(WaitStatus::Exited(_, code))) => code == 0,
            // Perhaps it used more memory than the task may.
            _ => {
                self.report(Step::Fetch, Errno::EINVAL);
                let _ = write(&self.failure, b"what fetched the task's files was killed");
                false
            }
        }
    }

    /// Becomes the program. Returns only when that failed, with the step and the error.
    fn exec(&self) -> (Step, Errno) {
        yield_to_others(self.open_files);
        match sandbox::enter(&self.strings.work_dir, self.sandbox.as_ref().map(Sandbox::rights)) {
            Ok(()) => (Step::Exec, self.strings.exec()),
            Err(error) => error,
        }
    }

    fn report(&self, step: Step, errno: Errno) {
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&(step as i32).to_le_bytes());
        bytes[4..].copy_from_slice(&(errno as i32).to_le_bytes());
        let _ = write(&self.failure, &bytes);
    }

    /// Returns true when the shim died before the kernel could signal its death. Then nothing reads the pipe.
    fn shim_is_gone(&self) -> bool {
        let mut fds = [PollFd::new(self.failure.as_fd(), PollFlags::empty())];
        poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }
}

/// Takes back what this process may do and tasks may not: to open many files, and to stay when the machine has no memory
/// left.
pub(crate) fn yield_to_others(open_files: Option<u64>) {
    if let (Some(soft), Ok((_, hard))) = (open_files, getrlimit(Resource::RLIMIT_NOFILE)) {
        // If this is refused, the task may open more files than it expects, but not fewer.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.min(hard), hard);
    }
    if let Ok(file) = open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty()) {
        let _ = write(&file, b"500");
    }
}

/// Waits until the child has something to say or its program has begun. Files may take long to fetch, and meanwhile somebody
/// may stop the task, or its leash may be over, so that another node runs it. Then this returns why it must not begin.
fn unwanted(failure: &OwnedFd, order: &LaunchSpec, control: &mut Server) -> Option<&'static str> {
    if !order.files.iter().any(FileSpec::is_download) {
        return None;
    }
    let mut leash = order.leash.clone().map(|leash| DisconnectTimeout::new(leash, order.boot_id.clone()));
    let mut fds = [PollFd::new(failure.as_fd(), PollFlags::POLLIN)];
    while poll(&mut fds, LOOK_EVERY_MS).is_ok_and(|ready| ready == 0) {
        let mut stopped = false;
        control.serve(|request| match request {
            Request::Stop { .. } => {
                stopped = true;
                Reply::Done
            }
            Request::Status => Reply::Refused("its files are not there yet".to_owned()),
        });
        if stopped {
            return Some("it was stopped while its files were fetched");
        }
        if leash.as_mut().is_some_and(DisconnectTimeout::is_over) {
            return Some("its files were not there when the node had lost the servers for too long");
        }
    }
    None
}

/// Waits until the program has begun, or until the child has reported an error. `None` means that it has
/// begun.
fn read_failure(failure: OwnedFd, order: &LaunchSpec) -> Option<Error> {
    let (mut bytes, mut failure) = ([0; 8], File::from(failure));
    if failure.read_exact(&mut bytes).is_err() {
        return None;
    }
    let number = |at: usize| i32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let errno = Errno::from_raw(number(4));
    let what = match Step::from_number(number(0)) {
        Some(Step::JoinGroup) => "join the control group".to_owned(),
        Some(Step::Fork) => "fork in the new namespace".to_owned(),
        Some(Step::WorkDir) => format!("enter the working directory `{WORK_DIR}`"),
        Some(Step::Exec) => return Some(Error::Exec { program: order.command[0].clone(), errno }),
        // What a spec has chosen must not set the node aside.
        Some(Step::Root)
            if order.sandbox.iter().any(|own| own.image.is_some() || !own.volumes.is_empty()) =>
        {
            return Some(Error::Root(errno));
        }
        Some(Step::Root) => "build the task's root directory".to_owned(),
        Some(Step::User) => "become the task's user".to_owned(),
        Some(Step::Filter) => "limit the task's system calls".to_owned(),
        Some(Step::Fetch) => {
            let mut text = Vec::new();
            let _ = failure.take(FAILURE_TEXT_MAX).read_to_end(&mut text);
            let text = String::from_utf8_lossy(&text).into_owned();
            return Some(Error::Fetch(download::Failure { text, elsewhere: errno == Errno::EAGAIN }));
        }
        Some(Step::Session) | None => "prepare the task's process".to_owned(),
    };
    Some(Error::Child { what, errno })
}

/// True for variables such as `https_proxy`.
fn is_proxy(name: &str) -> bool {
    ["http_proxy", "https_proxy", "all_proxy", "no_proxy"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
}

pub(crate) fn open_dir(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(path)
}

pub(crate) fn open_joins(order: &LaunchSpec) -> io::Result<Vec<File>> {
    let open = |group: &PathBuf| OpenOptions::new().write(true).open(group.join("tasks"));
    order.groups.v1.values().map(open).collect()
}

fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(pipe2(OFlag::O_CLOEXEC)?)
}

fn c_string(text: &[u8]) -> Result<CString, Error> {
    CString::new(text).map_err(|_| Error::Nul(String::from_utf8_lossy(text).into_owned()))
}

fn strings(texts: impl Iterator<Item = String>) -> Result<ExecStrings, Error> {
    Ok(ExecStrings::new(texts.map(|text| c_string(text.as_bytes())).collect::<Result<_, _>>()?))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Starts the child of a launch as a shim does. With `shim_dies`, the shim's end of the failure pipe is
    /// closed before the child does anything, as by the death of the shim. Returns true when the program ran.
    fn runs_without_shim(shim_dies: bool) -> bool {
        let home = tempfile::tempdir().unwrap();
        let ran = home.path().join("ran");
        let null = || OpenOptions::new().read(true).write(true).open("/dev/null").unwrap();
        let (failure, failure_end) = pipe().unwrap();
        let touch = ["touch".to_owned(), ran.to_str().unwrap().to_owned()];
        let strings = Strings {
            program: c_string(b"/usr/bin/touch").unwrap(),
            arguments: strings(touch.into_iter()).unwrap(),
            environment: strings(std::iter::empty()).unwrap(),
            work_dir: c_string(home.path().as_os_str().as_bytes()).unwrap(),
        };
        let prepared = Prepared {
            strings,
            null: null(),
            stdout: null().into(),
            stderr: null().into(),
            failure: failure_end,
            status: None,
            open_files: None,
            joins: Vec::new(),
            sandbox: None,
            downloads: Vec::new(),
            proxies: Vec::new(),
        };
        let (go, gone) = pipe().unwrap();
        let mut told = [0];
        let child = sys::clone_process(Namespaces::None, None, || {
            let _ = nix::unistd::read(&go, &mut told);
            prepared.run(failure.as_fd())
        })
        .unwrap();
        let failure = (!shim_dies).then_some(failure);
        File::from(gone).write_all(b"g").unwrap();
        let status = waitpid(Pid::from_raw(child), None).unwrap();
        drop(failure);
        assert!(!matches!(status, WaitStatus::Signaled(..)), "{status:?}");
        ran.exists()
    }

    #[test]
    fn a_task_whose_shim_died_before_it_could_be_tied_to_it_never_begins() {
        assert!(runs_without_shim(false));
        assert!(!runs_without_shim(true));
    }
}
