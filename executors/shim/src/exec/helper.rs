//! The helper process of `berth exec`, which enters the task's namespaces and starts the command. See setns(2).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::errno::Errno;
use nix::pty::{OpenptyResult, openpty};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Pid, Uid, dup2_stderr, dup2_stdin, dup2_stdout, fchown};

use super::relay::{Relay, window};
use super::{ExecSpec, Frame, Size};
use crate::launch::{self, Strings, WORK_DIR};
use crate::log::Stream;
use crate::process::Pidfd;
use crate::record::{LaunchSpec, ORDER_FILE, Record};
use crate::sandbox::{self, Rights};
use crate::supervisor::control::{Client, Reply, Request};
use crate::supervisor::lifecycle;
use crate::sys::{self, Namespaces};

/// Why there is no program, in words for the visitor.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the task does not run now")]
    NotRunning,
    #[error("{0}")]
    Launch(#[from] launch::Error),
    #[error("cannot {0}: {1}")]
    Prepare(&'static str, io::Error),
}

/// Receives a visitor of the attempt in this directory, until the program has ended or the visitor is gone.
pub(crate) fn receive(dir: &Path) -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let Some(Frame::Order(order)) = Frame::read(&mut socket)? else { return Ok(()) };
    let last = match Guest::admit(dir, order) {
        Ok(guest) => {
            socket.write_all(&Frame::Begun.encode())?;
            let Guest { program, input, outputs, has_terminal } = guest;
            Relay::new(&socket, program, input, outputs, has_terminal)?.run()?
        }
        Err(error) => Frame::Failed(error.to_string()),
    };
    socket.write_all(&last.encode())
}

/// A visitor's program, with our ends of its streams.
struct Guest {
    program: Pid,
    input: File,
    outputs: Vec<(Stream, File)>,
    /// The terminal is also its input and output.
    has_terminal: bool,
}

/// The program's ends of its streams.
struct Ends {
    stdin: OwnedFd,
    stdout: OwnedFd,
    stderr: OwnedFd,
}

impl Guest {
    /// Enters the task's surroundings and starts the program there.
    fn admit(dir: &Path, wanted: ExecSpec) -> Result<Guest, Error> {
        let prepare = |what| move |source: io::Error| Error::Prepare(what, source);
        let dir = fs::canonicalize(dir).map_err(|_| Error::NotRunning)?;
        let mut order = LaunchSpec::read(&dir.join(ORDER_FILE)).ok().flatten().ok_or(Error::NotRunning)?;
        let task = task_of(&dir).map_err(|_| Error::NotRunning)?;
        // What is needed of the machine is opened before this process sees only what the task sees.
        let group = order.groups.unified.as_deref().map(launch::open_dir).transpose();
        let group = group.map_err(prepare("open the task's control group"))?;
        let joins = launch::open_joins(&order).map_err(prepare("open the task's control group"))?;
        lifecycle::fill_in_secrets(&mut order)?;
        let namespaces = namespaces_of(&order);
        if !namespaces.is_empty() {
            setns(&task, namespaces).map_err(|error| match error {
                Errno::ESRCH => Error::NotRunning,
                error => Error::Prepare("enter the task's place", error.into()),
            })?;
        }
        order.command = wanted.command;
        order.environment.retain(|(key, _)| wanted.environment.iter().all(|(own, _)| own != key));
        order.environment.extend(wanted.environment);
        let work_dir = dir.join(WORK_DIR);
        let program = launch::find(&order, &work_dir, None)?;
        let rights = order.sandbox.as_ref().map(Rights::of);
        let (ends, input, outputs) = match wanted.terminal {
            Some(size) => terminal(size, order.sandbox.as_ref().and_then(|sandbox| sandbox.user)),
            None => pipes(),
        }
        .map_err(prepare("make the program's input and output"))?;
        let strings = Strings::of(&order, &program, &work_dir)?;
        let has_terminal = wanted.terminal.is_some();
        let being = Being { order: &order, rights, ends, joins, terminal: has_terminal };
        let group = group.as_ref().map(AsFd::as_fd);
        let program = sys::clone_process(Namespaces::None, group, || being.run(&strings))
            .map_err(prepare("start a process"))?;
        Ok(Guest { program: Pid::from_raw(program), input, outputs, has_terminal })
    }
}

/// What the new process needs to become the program.
struct Being<'a> {
    order: &'a LaunchSpec,
    rights: Option<Rights>,
    ends: Ends,
    joins: Vec<File>,
    terminal: bool,
}

impl Being<'_> {
    /// Becomes the program. Returns only when that failed, with an exit code as of a shell.
    fn run(&self, strings: &Strings) -> i32 {
        let error = self.be_like_the_task(strings).err().unwrap_or_else(|| strings.exec());
        let _ = writeln!(io::stderr(), "cannot run `{}`: {error}", self.order.command[0]);
        126
    }

    fn be_like_the_task(&self, strings: &Strings) -> Result<(), Errno> {
        dup2_stdin(&self.ends.stdin)?;
        dup2_stdout(&self.ends.stdout)?;
        dup2_stderr(&self.ends.stderr)?;
        for join in &self.joins {
            nix::unistd::write(join, b"0")?;
        }
        sys::reset_signal_handlers();
        launch::yield_to_others(self.order.open_files);
        sandbox::enter(&strings.work_dir, self.rights.as_ref()).map_err(|(_, error)| error)?;
        if self.terminal {
            sys::take_terminal();
        }
        // Without its visitor nobody wants the program. A change of the user after this would undo it.
        set_pdeathsig(Signal::SIGKILL)?;
        sys::close_others(3, None);
        Ok(())
    }
}

/// The first process of the task's namespaces, or the task itself if it has none of its own.
fn task_of(dir: &Path) -> io::Result<Pidfd> {
    let mut shim = Client::connect(dir)?;
    let ended = || io::Error::from(io::ErrorKind::NotFound);
    let mut ask = || match shim.ask(Request::Status)? {
        Reply::Status(text) => {
            let pid = text.lines().find_map(|line| line.strip_prefix("pid ")?.parse().ok());
            pid.ok_or_else(ended)
        }
        Reply::Done | Reply::Refused(_) => Err(ended()),
    };
    let pid: i32 = ask()?;
    let task = Pidfd::of(pid)?;
    // The shim has not waited for that process yet, so nothing else can have had its pid.
    if ask()? == pid { Ok(task) } else { Err(ended()) }
}

fn namespaces_of(order: &LaunchSpec) -> CloneFlags {
    let own = CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS;
    match (order.namespaces, &order.sandbox) {
        (false, _) => CloneFlags::empty(),
        (true, None) => own,
        (true, Some(sandbox)) => {
            let own = own | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWCGROUP;
            match sandbox.user {
                Some(_) => own | CloneFlags::CLONE_NEWNET,
                // The network of the machine belongs to root, and this process is in it already.
                None if !sandbox.no_network => own | CloneFlags::CLONE_NEWUSER,
                None => own | CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET,
            }
        }
    }
}

type Streams = (Ends, File, Vec<(Stream, File)>);

/// A terminal of the task's own, which belongs to its user.
fn terminal(size: Size, user: Option<u32>) -> io::Result<Streams> {
    let OpenptyResult { master, slave } = openpty(Some(&window(size)), None)?;
    if let Some(user) = user {
        fchown(&slave, Some(Uid::from_raw(user)), Some(Gid::from_raw(user)))?;
    }
    let ends = Ends { stdin: slave.try_clone()?, stdout: slave.try_clone()?, stderr: slave };
    Ok((ends, master.try_clone()?.into(), vec![(Stream::Stdout, master.into())]))
}

fn pipes() -> io::Result<Streams> {
    let (stdin, input) = io::pipe()?;
    let (output, stdout) = io::pipe()?;
    let (errors, stderr) = io::pipe()?;
    let ends = Ends { stdin: stdin.into(), stdout: stdout.into(), stderr: stderr.into() };
    let file = |pipe: OwnedFd| File::from(pipe);
    let outputs = vec![(Stream::Stdout, file(output.into())), (Stream::Stderr, file(errors.into()))];
    Ok((ends, file(input.into()), outputs))
}
