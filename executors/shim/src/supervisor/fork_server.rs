//! The fork server, which starts shims. Executing the agent's large binary takes longer than everything else that a short
//! task needs, so it is executed once in advance and each shim is a fork of that process.
//!
//! ```text
//! agent --directory, order.rec, pipe--> fork server --fork--> shim
//!       <--------- pid, pidfd --------
//! ```
//! The fork server is single-threaded. It exits with the agent; its shims keep running.
//!
//! The shim of an array task also gets a [`ShimChannel`], on which it receives further attempts until the agent closes it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, socketpair};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::{chdir, dup2_stdin, dup2_stdout};

use crate::SHIM;
use crate::process::Pidfd;
use crate::sys::{self, Namespaces};

/// Stands in place of the directory: the process starts shims for an agent.
pub(crate) const NURSERY: &str = "--nursery";
/// The longest path of a directory.
const PATH_MAX: usize = 4096;
/// What the nursery answers.
const NOT_BORN: u8 = 0;
const BORN: u8 = 1;
/// What a shim says on its line.
const FREE: u8 = 2;
const RUNNING: u8 = 3;
/// How soon a shim that has ended is waited for.
const REAP_EVERY_MS: u16 = 1000;

/// What a shim does with the directory of its first attempt, and with its line. False if it has failed.
type Life = fn(&Path, Option<BorrowedFd<'_>>) -> bool;

/// A shim that was started.
#[derive(Debug)]
pub struct ForkedShim {
    pub shim: Pidfd,
    pub line: Option<ShimChannel>,
}

/// What the agent hears on a [`ShimChannel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShimMessage {
    /// The task runs, and its shim takes requests. Of a task that ends at once, a shim does not say that.
    Running,
    /// The end is recorded, nothing of the task is left, and the shim waits for another attempt.
    Free,
    /// The shim ends.
    Closed,
}

/// The agent's end of the socket to a shim that may take further attempts.
#[derive(Debug)]
pub struct ShimChannel(OwnedFd);

impl ShimChannel {
    /// Reads the line, which must be readable.
    pub fn hear(&self) -> ShimMessage {
        let mut said = [0];
        match (recv(self.0.as_raw_fd(), &mut said, MsgFlags::MSG_DONTWAIT), said) {
            (Ok(1), [RUNNING]) => ShimMessage::Running,
            (Ok(1), [FREE]) => ShimMessage::Free,
            _ => ShimMessage::Closed,
        }
    }

    /// Gives a free shim its next attempt, as [`ForkServer::bear`] does. False if the shim has certainly not got it.
    pub fn give(&self, dir: &Path, order: &File, says: &PipeWriter) -> bool {
        sys::send(self.0.as_fd(), dir.as_os_str().as_bytes(), &[order.as_fd(), says.as_fd()]).is_ok()
    }
}

impl AsFd for ShimChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The agent's end of a nursery.
#[derive(Debug)]
pub struct ForkServer {
    socket: Mutex<OwnedFd>,
    process: Child,
}

impl ForkServer {
    /// Starts a nursery of this program.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(program: &Path) -> io::Result<ForkServer> {
        let (ours, theirs) = sockets()?;
        let process = Command::new(program)
            .args([SHIM, NURSERY])
            .env_clear()
            .stdin(theirs)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(ForkServer { socket: Mutex::new(ours), process })
    }

    /// Starts the shim of an attempt, as `berth __shim DIR` does, with the order as its input and this pipe as its output.
    /// If it `may_stay`, it gets a line.
    ///
    /// `None` if it was certainly not started.
    ///
    /// # Errors
    /// The nursery has ended, perhaps after it had started the shim.
    pub fn bear(
        &self,
        dir: &Path,
        order: &File,
        says: &PipeWriter,
        may_stay: bool,
    ) -> io::Result<Option<ForkedShim>> {
        let (line, theirs) = may_stay.then(sockets).and_then(Result::ok).unzip();
        let descriptors =
            Vec::from_iter([order.as_fd(), says.as_fd()].into_iter().chain(theirs.as_ref().map(AsFd::as_fd)));
        let socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        if sys::send(socket.as_fd(), dir.as_os_str().as_bytes(), &descriptors).is_err() {
            return Ok(None);
        }
        let mut answer = [0; 1];
        let (length, mut pidfd) = sys::receive(socket.as_fd(), &mut answer)?;
        match (length, answer) {
            (0, _) => Err(io::Error::other("the process that starts supervisors has ended")),
            (_, [NOT_BORN]) => Ok(None),
            _ => match pidfd.pop() {
                Some(pidfd) => Ok(Some(ForkedShim { shim: Pidfd::from(pidfd), line: line.map(ShimChannel) })),
                None => Err(io::Error::other("the supervisor was started, and there is no handle on it")),
            },
        }
    }
}

impl Drop for ForkServer {
    fn drop(&mut self) {
        // It has no children that need it.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts shims until the agent is gone. `be_shim` is what each of them does.
pub(crate) fn run(be_shim: Life) -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let mut path = [0; PATH_MAX];
    let mut living = 0;
    loop {
        while living > 0 && waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|state| state.pid().is_some())
        {
            living -= 1;
        }
        let patience = if living > 0 { PollTimeout::from(REAP_EVERY_MS) } else { PollTimeout::NONE };
        let mut wanted = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
        if poll(&mut wanted, patience).is_ok_and(|ready| ready == 0) {
            continue;
        }
        let (length, descriptors) = sys::receive(socket.as_fd(), &mut path)?;
        let [order, says, line @ ..] = &descriptors[..] else { return Ok(()) };
        let dir = Path::new(OsStr::from_bytes(&path[..length]));
        let born = sys::clone_process(Namespaces::None, None, || {
            if take_streams(order, says).is_err() {
                return 1;
            }
            let line = line.first().map(AsFd::as_fd);
            sys::close_others(3, line);
            i32::from(!be_shim(dir, line))
        });
        let Ok(pid) = born else {
            sys::send(socket.as_fd(), &[NOT_BORN], &[])?;
            continue;
        };
        living += 1;
        let pidfd = sys::pidfd_open(pid);
        let handles: Vec<BorrowedFd<'_>> = pidfd.iter().map(AsFd::as_fd).collect();
        sys::send(socket.as_fd(), &[BORN], &handles)?;
    }
}

/// Tells the agent that the task runs. If the agent is gone, the next one reads the records.
pub(crate) fn say_running(line: BorrowedFd<'_>) {
    let _ = sys::send(line, &[RUNNING], &[]);
}

/// Lets go of the attempt that is over, tells the agent, and waits for the next one. Returns its directory; `None` if
/// the agent has no more.
pub(crate) fn next_attempt(line: BorrowedFd<'_>) -> Option<PathBuf> {
    // The standard input has the lock on the order. The standard error leads nowhere.
    dup2_stdin(io::stderr()).ok()?;
    chdir("/").ok()?;
    sys::send(line, &[FREE], &[]).ok()?;
    let mut path = [0; PATH_MAX];
    let (length, descriptors) = sys::receive(line, &mut path).ok()?;
    let [order, says] = &descriptors[..] else { return None };
    take_streams(order, says).ok().map(|()| OsStr::from_bytes(&path[..length]).into())
}

fn take_streams(order: &OwnedFd, says: &OwnedFd) -> nix::Result<()> {
    dup2_stdin(order).and_then(|()| dup2_stdout(says))
}

fn sockets() -> nix::Result<(OwnedFd, OwnedFd)> {
    socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
}
