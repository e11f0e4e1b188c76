//! The fork server, which starts shims. Exec'ing the agent's large binary takes longer than everything else
//! that a short task needs, so it is exec'd once in advance and each shim is forked from that process.
//!
//! ```text
//! agent --directory, order.rec, pipe--> fork server --fork--> shim
//!       <--------- pid, pidfd --------
//! ```
//! The fork server is single-threaded. It exits with the agent, and its shims keep running.
//!
//! The shim of a slot that may be reused also gets a [`ShimChannel`], on which it receives further attempts until the
//! agent closes it.
//!
//! A shim supervises one attempt (an execution of a task) at a time, and a slot is the sandbox that
//! successive attempts share. An attempt is handed over as the path of its directory and two file
//! descriptors: `order.rec`, the launch spec, whose lock shows that the attempt has a shim, and a pipe for
//! reporting whether the task has started.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, recv};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::{chdir, dup2_stdin, dup2_stdout};

use crate::SHIM;
use crate::process::Pidfd;
use crate::sys::{self, Namespaces};

/// Runs the shim as a fork server. Passed instead of the usual attempt directory argument.
pub(crate) const FORK_SERVER_FLAG: &str = "--fork-server";
const PATH_MAX: usize = 4096;
/// Response from the fork server: the shim could not be forked.
const FORK_FAILED: u8 = 0;
/// Response from the fork server: the shim was forked.
const FORKED: u8 = 1;
/// Message from a reusable shim: it is waiting for another attempt.
const IDLE: u8 = 2;
/// Message from a reusable shim: its task is running.
const RUNNING: u8 = 3;
/// Interval for reaping exited shims.
const REAP_INTERVAL_MS: u16 = 1000;

/// A shim's entry point, called with its first attempt's directory and its channel. Returns false on failure.
type ShimMain = fn(&Path, Option<BorrowedFd<'_>>) -> bool;

/// A newly forked shim.
#[derive(Debug)]
pub enum ForkedShim {
    Running {
        shim: Pidfd,
        channel: Option<ShimChannel>,
    },
    /// The request was sent, so the shim may be running. Only the lock on its launch spec can tell.
    Unknown,
}

/// A message to the agent on a [`ShimChannel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShimMessage {
    /// The task is running and its shim accepts requests. Not sent for a task that exits immediately.
    Running,
    /// The result is recorded, the task's processes are gone, and the shim is waiting for another attempt.
    Idle,
    /// The shim is exiting.
    Closed,
}

/// The agent's end of the socket to a reusable shim.
#[derive(Debug)]
pub struct ShimChannel(OwnedFd);

impl ShimChannel {
    /// Reads one message. The socket must be readable.
    pub fn receive(&self) -> ShimMessage {
        let mut message = [0];
        match (recv(self.0.as_raw_fd(), &mut message, MsgFlags::MSG_DONTWAIT), message) {
            (Ok(1), [RUNNING]) => ShimMessage::Running,
            (Ok(1), [IDLE]) => ShimMessage::Idle,
            _ => ShimMessage::Closed,
        }
    }

    /// Sends an idle shim its next attempt, with the same arguments as [`ForkServer::spawn_shim`]. Returns
    /// false if the shim definitely did not receive it.
    pub fn send_attempt(&self, dir: &Path, spec: &File, status_pipe: &PipeWriter) -> bool {
        sys::send(self.0.as_fd(), dir.as_os_str().as_bytes(), &[spec.as_fd(), status_pipe.as_fd()]).is_ok()
    }
}

impl AsFd for ShimChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The agent's handle to a fork server, which it starts again if it has died.
#[derive(Debug)]
pub struct ForkServer {
    program: PathBuf,
    process: Mutex<ServerProcess>,
}

#[derive(Debug)]
struct ServerProcess {
    socket: OwnedFd,
    child: Child,
}

impl ForkServer {
    /// Starts `program` as a fork server.
    ///
    /// # Errors
    /// Returns an error if the process cannot be spawned.
    pub fn start(program: &Path) -> io::Result<ForkServer> {
        Ok(ForkServer { program: program.to_owned(), process: Mutex::new(ServerProcess::start(program)?) })
    }

    /// Forks a shim for an attempt. This is equivalent to `berth __shim DIR` with `spec` as stdin and
    /// `status_pipe` as stdout. A `reusable` shim also gets a channel.
    ///
    /// Returns `None` if the shim definitely did not start.
    ///
    /// # Errors
    /// Returns an error if the fork server has exited and cannot be started again.
    pub fn spawn_shim(
        &self,
        dir: &Path,
        spec: &File,
        status_pipe: &PipeWriter,
        reusable: bool,
    ) -> io::Result<Option<ForkedShim>> {
        // If no channel can be created, the shim runs only this attempt.
        let sockets = if reusable { sys::message_sockets().ok() } else { None };
        let (channel, theirs) = sockets.unzip();
        let shim_end = theirs.as_ref().map(AsFd::as_fd);
        let descriptors = Vec::from_iter([spec.as_fd(), status_pipe.as_fd()].into_iter().chain(shim_end));

        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if let Ok(Some(_)) = process.child.try_wait() {
            *process = ServerProcess::start(&self.program)?;
        }

        let socket = &process.socket;
        if sys::send(socket.as_fd(), dir.as_os_str().as_bytes(), &descriptors).is_err() {
            return Ok(None);
        }

        let mut response = [0; 1];
        let Ok((1.., mut received)) = sys::receive(socket.as_fd(), &mut response) else {
            // A response that arrives later would be taken for that of the next request.
            let _ = process.child.kill();
            let _ = process.child.wait();
            return Ok(Some(ForkedShim::Unknown));
        };
        if response == [FORK_FAILED] {
            return Ok(None);
        }

        let Some(pidfd) = received.pop() else { return Ok(Some(ForkedShim::Unknown)) };
        Ok(Some(ForkedShim::Running { shim: Pidfd::from(pidfd), channel: channel.map(ShimChannel) }))
    }
}

impl ServerProcess {
    fn start(program: &Path) -> io::Result<ServerProcess> {
        let (ours, theirs) = sys::message_sockets()?;
        let child = Command::new(program)
            .args([SHIM, FORK_SERVER_FLAG])
            .env_clear()
            .stdin(theirs)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(ServerProcess { socket: ours, child })
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // Killing the fork server does not affect the shims that it started.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Forks shims that run `shim_main`, until the agent closes the socket.
pub(crate) fn run(shim_main: ShimMain) -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let mut path = [0; PATH_MAX];
    let mut children = 0;

    loop {
        // Reap the shims that have exited.
        while children > 0
            && waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|state| state.pid().is_some())
        {
            children -= 1;
        }

        let timeout = if children > 0 { PollTimeout::from(REAP_INTERVAL_MS) } else { PollTimeout::NONE };
        let mut fds = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
        if poll(&mut fds, timeout).is_ok_and(|ready| ready == 0) {
            continue;
        }

        let (length, descriptors) = sys::receive(socket.as_fd(), &mut path)?;
        let [spec, status_pipe, channel @ ..] = &descriptors[..] else { return Ok(()) };
        let dir = Path::new(OsStr::from_bytes(&path[..length]));

        let forked = sys::clone_process(Namespaces::None, None, || {
            if redirect_stdio(spec, status_pipe).is_err() {
                return 1;
            }
            let channel = channel.first().map(AsFd::as_fd);
            sys::close_others(3, channel);
            i32::from(!shim_main(dir, channel))
        });
        let Ok(pid) = forked else {
            sys::send(socket.as_fd(), &[FORK_FAILED], &[])?;
            continue;
        };

        children += 1;
        let pidfd = sys::pidfd_open(pid);
        let handles: Vec<BorrowedFd<'_>> = pidfd.iter().map(AsFd::as_fd).collect();
        sys::send(socket.as_fd(), &[FORKED], &handles)?;
    }
}

/// Notifies the agent that the task is running. If the agent has exited, the next agent process learns this
/// from the record files instead.
pub(crate) fn notify_running(channel: BorrowedFd<'_>) {
    let _ = sys::send(channel, &[RUNNING], &[]);
}

/// Releases the finished attempt, notifies the agent, and waits for the next attempt. Returns its directory,
/// or `None` if the agent closed the channel.
pub(crate) fn next_attempt(channel: BorrowedFd<'_>) -> Option<PathBuf> {
    // Replacing stdin releases the lock on the launch spec. Stderr is `/dev/null`.
    dup2_stdin(io::stderr()).ok()?;
    chdir("/").ok()?;
    sys::send(channel, &[IDLE], &[]).ok()?;

    let mut path = [0; PATH_MAX];
    let (length, descriptors) = sys::receive(channel, &mut path).ok()?;
    let [spec, status_pipe] = &descriptors[..] else { return None };
    redirect_stdio(spec, status_pipe).ok()?;
    Some(OsStr::from_bytes(&path[..length]).into())
}

fn redirect_stdio(spec: &OwnedFd, status_pipe: &OwnedFd) -> nix::Result<()> {
    dup2_stdin(spec)?;
    dup2_stdout(status_pipe)
}
