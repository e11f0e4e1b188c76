//! Names a process in a way that tells it from a later process with the same pid.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::sys;

/// A process of this boot: its pid and the clock tick at which it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Process {
    /// The pid, as seen from the agent's pid namespace.
    pub pid: i32,
    /// The clock ticks from the boot of the machine to the start of the process.
    pub start_ticks: u64,
}

impl Process {
    /// This very process.
    ///
    /// # Errors
    /// `/proc` is not mounted.
    pub fn this() -> io::Result<Process> {
        let pid = i32::try_from(std::process::id()).map_err(io::Error::other)?;
        Process::of(pid)
    }

    /// The process that has this pid now.
    ///
    /// # Errors
    /// There is no such process, or `/proc` is not mounted.
    pub fn of(pid: i32) -> io::Result<Process> {
        let stat = read_small(Path::new(&format!("/proc/{pid}/stat")))?;
        // The second field is the program's name in brackets, which may contain anything.
        let after_name = stat.rfind(')').map_or("", |end| &stat[end + 1..]);
        let ticks = after_name.split_ascii_whitespace().nth(19).and_then(|field| field.parse().ok());
        match ticks {
            Some(start_ticks) => Ok(Process { pid, start_ticks }),
            None => {
                Err(io::Error::new(io::ErrorKind::InvalidData, format!("/proc/{pid}/stat is not readable")))
            }
        }
    }

    /// Opens a handle on the process, if it still runs.
    ///
    /// # Errors
    /// `NotFound` when the process has ended; other errors when descriptors run out.
    pub fn open(self) -> io::Result<Pidfd> {
        let gone = || io::Error::new(io::ErrorKind::NotFound, format!("process {} has ended", self.pid));
        let fd = match sys::pidfd_open(self.pid) {
            Ok(fd) => fd,
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Err(gone()),
            Err(error) => return Err(error),
        };
        // The comparison must come after the opening: a process that still has its pid now had it then, too.
        match Process::of(self.pid) {
            Ok(now) if now == self => Ok(Pidfd(fd)),
            _ => Err(gone()),
        }
    }
}

/// A handle on one process. It becomes readable when the process has ended, and never means another process.
#[derive(Debug)]
pub struct Pidfd(OwnedFd);

impl Pidfd {
    /// Opens a handle on a child that nothing has waited for, so that its pid cannot have been reused.
    ///
    /// # Errors
    /// There is no such process, or descriptors have run out.
    pub fn of_child(pid: i32) -> io::Result<Pidfd> {
        Pidfd::of(pid)
    }

    /// Opens a handle on the process that has this pid now.
    ///
    /// # Errors
    /// There is no such process, or descriptors have run out.
    pub(crate) fn of(pid: i32) -> io::Result<Pidfd> {
        sys::pidfd_open(pid).map(Pidfd)
    }

    /// Waits for the end of the process. False if it still runs after this time.
    pub fn ends_within(&self, patience: Duration) -> bool {
        let patience = PollTimeout::try_from(patience).unwrap_or(PollTimeout::MAX);
        poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], patience) == Ok(1)
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process has ended, or may not be signalled.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        sys::pidfd_signal(self.0.as_fd(), signal)
    }
}

impl From<OwnedFd> for Pidfd {
    fn from(fd: OwnedFd) -> Pidfd {
        Pidfd(fd)
    }
}

impl AsFd for Pidfd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The kernel's id for this boot. Pids and clock ticks of another boot mean nothing.
///
/// # Errors
/// `/proc` is not mounted.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Reads a short file of the kernel with one call. `fs::read_to_string` needs up to six, because such a file has no size.
pub(crate) fn read_small(path: &Path) -> io::Result<String> {
    let mut bytes = [0; 2048];
    let length = fs::File::open(path)?.read(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
}
