//! The helper process of `berth exec`, which enters the task's namespaces and starts the command. See setns(2).
//!
//! From then on, it is the host's root among the tenant's files. It must call nothing that reads configuration or
//! loads code, as the C library does to look up users, groups, hosts, locales and time zones (`docs/design/sandbox.md`).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Pid, Uid, dup2_stderr, dup2_stdin, dup2_stdout, fchown};

use super::relay::{Relay, winsize};
use super::{ExecSpec, Frame, Resize};
use crate::control::{Client, Reply, Request};
use crate::launch::{self, Command, ExecArgs};
use crate::log::Stream;
use crate::process::Pidfd;
use crate::record::{LAUNCH_SPEC_FILE, LaunchSpec, Record};
use crate::sandbox::container::Credentials;
use crate::sandbox::{self, SecurityContext};
use crate::sys::{self, Namespaces};

/// The exit code with which a shell reports a command that it cannot execute.
const EXIT_CANNOT_EXECUTE: i32 = 126;

/// A failure to start the command. The message is shown to the user.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the task is not running")]
    NotRunning,
    #[error("{0}")]
    Launch(#[from] launch::Error),
    #[error("cannot {0}: {1}")]
    Prepare(&'static str, io::Error),
}

/// Serves one exec session for the attempt in `dir`, until the command exits or the client disconnects.
pub(crate) fn serve(dir: &Path) -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let Some(Frame::Spec(spec)) = Frame::read(&mut socket)? else { return Ok(()) };

    let final_frame = match ExecProcess::spawn(dir, spec) {
        Ok(process) => {
            socket.write_all(&Frame::Started.encode())?;
            let ExecProcess { program, input, outputs, has_terminal } = process;
            Relay::new(&socket, program, input, outputs, has_terminal)?.run()?
        }
        Err(error) => Frame::Failed(error.to_string()),
    };
    socket.write_all(&final_frame.encode())
}

/// The command's process and the helper's ends of its streams.
struct ExecProcess {
    program: Pid,
    input: File,
    outputs: Vec<(Stream, File)>,
    /// If true, `input` and `outputs` are the same pseudoterminal.
    has_terminal: bool,
}

/// The child's ends of its streams.
struct ChildStdio {
    stdin: OwnedFd,
    stdout: OwnedFd,
    stderr: OwnedFd,
}

impl ExecProcess {
    /// Enters the task's namespaces and starts the command in them.
    fn spawn(dir: &Path, request: ExecSpec) -> Result<ExecProcess, Error> {
        let prepare = |what| move |source: io::Error| Error::Prepare(what, source);
        let not_found = |error: io::Error| {
            if crate::fault::is_node_error(&error) {
                prepare("find the task")(error)
            } else {
                Error::NotRunning
            }
        };
        if request.command.is_empty() {
            return Err(prepare("run the command")(io::Error::other("it is empty")));
        }

        let dir = fs::canonicalize(dir).map_err(not_found)?;
        let mut spec =
            LaunchSpec::find(&dir.join(LAUNCH_SPEC_FILE)).map_err(not_found)?.ok_or(Error::NotRunning)?;
        let (pid, task) = task_pidfd(&dir).map_err(not_found)?;

        // Open host resources now, because they are not visible after setns(2).
        let cgroup = spec.cgroups.unified.as_deref().map(launch::open_dir).transpose();
        let cgroup = cgroup.map_err(prepare("open the task's cgroup"))?;
        let v1_tasks_files = launch::open_v1_tasks_files(&spec).map_err(prepare("open the task's cgroup"))?;
        launch::substitute_secrets(&mut spec)?;

        // If the PID has been reused by now, entering the other namespaces through the pidfd fails.
        let credentials = spec.container().map(|container| Credentials::of_init(pid, container));
        let credentials = credentials.transpose().map_err(|_| Error::NotRunning)?;

        let namespaces = namespaces_of(&spec);
        if !namespaces.is_empty() {
            setns(&task, namespaces).map_err(|error| match error {
                Errno::ESRCH => Error::NotRunning,
                error => Error::Prepare("enter the task's namespaces", error.into()),
            })?;
        }

        // A container's init searches the image for the program, with no more than the container's privileges.
        spec.command = match spec.container() {
            Some(container) => {
                let enter =
                    [spec.command[0].clone(), "enter".to_owned(), container.work_dir.display().to_string()];
                enter.into_iter().chain(request.command).collect()
            }
            None => request.command,
        };
        spec.environment.retain(|(key, _)| request.environment.iter().all(|(name, _)| name != key));
        spec.environment.extend(request.environment);
        let work_dir = if spec.container().is_some() { "/".into() } else { spec.work_dir(&dir) };
        let program = launch::resolve_program(&spec, &work_dir, None)?;
        let security = spec.sandbox.as_ref().map(|sandbox| SecurityContext::new(sandbox, credentials));

        let streams = match request.terminal {
            Some(size) => terminal(size, spec.sandbox.as_ref().and_then(|sandbox| sandbox.user)),
            None => pipes(),
        };
        let (stdio, input, outputs) = streams.map_err(prepare("create the command's standard streams"))?;

        let strings = ExecArgs::new(&Command::new(&spec, program, work_dir))?;
        let has_terminal = request.terminal.is_some();
        let setup = ChildSetup { spec: &spec, security, stdio, v1_tasks_files, terminal: has_terminal };
        let cgroup = cgroup.as_ref().map(AsFd::as_fd);
        let program = sys::clone_process(Namespaces::None, cgroup, || setup.run(&strings))
            .map_err(prepare("start a process"))?;
        Ok(ExecProcess { program: Pid::from_raw(program), input, outputs, has_terminal })
    }
}

/// The state that the child needs between clone and exec.
struct ChildSetup<'a> {
    spec: &'a LaunchSpec,
    security: Option<SecurityContext>,
    stdio: ChildStdio,
    v1_tasks_files: Vec<File>,
    terminal: bool,
}

impl ChildSetup<'_> {
    /// Execs the command. Returns only on failure, with a shell-style exit code.
    fn run(&self, strings: &ExecArgs) -> i32 {
        let error = match self.apply_task_isolation(strings) {
            Ok(()) => strings.exec(),
            Err(error) => error,
        };

        let _ = writeln!(io::stderr(), "cannot run `{}`: {error}", self.spec.command[0]);
        EXIT_CANNOT_EXECUTE
    }

    fn apply_task_isolation(&self, strings: &ExecArgs) -> Result<(), Errno> {
        dup2_stdin(&self.stdio.stdin)?;
        dup2_stdout(&self.stdio.stdout)?;
        dup2_stderr(&self.stdio.stderr)?;

        // In cgroup v1, a thread joins a cgroup by writing 0 to its `tasks` file.
        for tasks_file in &self.v1_tasks_files {
            nix::unistd::write(tasks_file, b"0")?;
        }

        sys::reset_signal_handlers();
        launch::reset_inherited_limits(self.spec.open_files).map_err(|error| launch::errno(&error))?;
        sandbox::enter(c"/", self.security.as_ref()).map_err(|(_, error)| error)?;
        if self.terminal {
            sys::set_controlling_terminal();
        }

        // The command must not outlive the helper. Set the parent-death signal last, because changing the
        // user clears it.
        set_pdeathsig(Signal::SIGKILL)?;

        // The task can turn its working directory into a link to one of these descriptors, which lead to the host.
        sys::close_others(3, None);
        nix::unistd::chdir(strings.work_dir.as_c_str()).inspect_err(|_| {
            let _ = writeln!(io::stderr(), "cannot enter the task's working directory");
        })
    }
}

/// Returns the PID and a pidfd for the task's init process, or for the task itself if it has no PID namespace.
fn task_pidfd(dir: &Path) -> io::Result<(i32, Pidfd)> {
    let mut shim = Client::connect(dir)?;
    let ended = || io::Error::from(io::ErrorKind::NotFound);
    let mut query_pid = || match shim.call(Request::Status)? {
        Reply::Status(text) => {
            let pid = text.lines().find_map(|line| line.strip_prefix("pid ")?.parse().ok());
            pid.ok_or_else(ended)
        }
        Reply::Done | Reply::Rejected(_) => Err(ended()),
    };

    let pid: i32 = query_pid()?;
    let task = Pidfd::open(pid)?;

    // If the shim still reports the same PID, it has not reaped the process, so the PID was not reused.
    if query_pid()? == pid { Ok((pid, task)) } else { Err(ended()) }
}

fn namespaces_of(spec: &LaunchSpec) -> CloneFlags {
    if !spec.namespaces {
        return CloneFlags::empty();
    }

    let mut flags = CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS;
    let Some(sandbox) = &spec.sandbox else { return flags };

    flags |= CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWCGROUP;
    match sandbox.user {
        Some(_) => flags | CloneFlags::CLONE_NEWNET,
        // Skip the network namespace. The task uses the host's, which this process is already in and
        // lacks the privileges to rejoin.
        None if !sandbox.no_network => flags | CloneFlags::CLONE_NEWUSER,
        None => flags | CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET,
    }
}

/// The child's ends of its streams, followed by the helper's ends of the input and of the outputs.
type Streams = (ChildStdio, File, Vec<(Stream, File)>);

/// Opens a pseudoterminal in the task's devpts instance, owned by the task's user. No task can replace `/dev/ptmx`.
///
/// openpty(3) is no option, because before glibc 2.33 it looks up the group `tty` through NSS.
fn terminal(size: Resize, user: Option<u32>) -> io::Result<Streams> {
    let master = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open("/dev/ptmx")?;
    let slave = sys::open_terminal_peer(master.as_fd())?;
    sys::set_terminal_size(master.as_fd(), winsize(size));
    if let Some(user) = user {
        fchown(&slave, Some(Uid::from_raw(user)), Some(Gid::from_raw(user)))?;
    }

    let stdio = ChildStdio { stdin: slave.try_clone()?, stdout: slave.try_clone()?, stderr: slave };
    Ok((stdio, master.try_clone()?, vec![(Stream::Stdout, master)]))
}

fn pipes() -> io::Result<Streams> {
    let (stdin, input) = io::pipe()?;
    let (output, stdout) = io::pipe()?;
    let (errors, stderr) = io::pipe()?;

    let stdio = ChildStdio { stdin: stdin.into(), stdout: stdout.into(), stderr: stderr.into() };
    let file = |pipe: OwnedFd| File::from(pipe);
    let outputs = vec![(Stream::Stdout, file(output.into())), (Stream::Stderr, file(errors.into()))];
    Ok((stdio, file(input.into()), outputs))
}
