//! Process identities that are safe against PID reuse. See pidfd_open(2) and proc(5).

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};

use crate::{fault, sys};

/// A process in the current boot, identified by its PID and start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Process {
    /// The PID in the agent's PID namespace.
    #[serde(rename = "pid")]
    pub pid: i32,
    /// Start time in clock ticks since boot.
    #[serde(rename = "start_ticks")]
    pub start_ticks: u64,
}

impl Process {
    /// Returns the current process.
    ///
    /// # Errors
    /// Returns an error if `/proc` is not mounted.
    pub fn current() -> io::Result<Process> {
        let pid = i32::try_from(std::process::id()).map_err(io::Error::other)?;
        Process::from_pid(pid)
    }

    /// Returns the process that currently has this PID.
    ///
    /// # Errors
    /// Returns an error if there is no such process, or `/proc` is not mounted.
    pub fn from_pid(pid: i32) -> io::Result<Process> {
        let stat = read_small(Path::new(&format!("/proc/{pid}/stat")))?;
        // The second field is the command name in parentheses, which can contain any character.
        let after_name = stat.rfind(')').map_or("", |end| &stat[end + 1..]);
        let ticks = after_name.split_ascii_whitespace().nth(19).and_then(|field| field.parse().ok());
        match ticks {
            Some(start_ticks) => Ok(Process { pid, start_ticks }),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, format!("cannot parse /proc/{pid}/stat"))),
        }
    }

    /// Opens a pidfd for the process, if it is still running.
    ///
    /// # Errors
    /// Returns `NotFound` if the process has exited, or another error if file descriptors are exhausted.
    pub fn open(self) -> io::Result<Pidfd> {
        let gone = || io::Error::new(io::ErrorKind::NotFound, format!("process {} has exited", self.pid));
        let fd = match sys::pidfd_open(self.pid) {
            Ok(fd) => fd,
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Err(gone()),
            Err(error) => return Err(error),
        };
        // Check the start time after opening the pidfd. If the PID still belongs to the expected process, it
        // cannot have been reused before the pidfd was opened.
        match Process::from_pid(self.pid) {
            Ok(now) if now == self => Ok(Pidfd(fd)),
            Ok(_) => Err(gone()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(gone()),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Err(gone()),
            Err(error) => Err(error),
        }
    }
}

/// A file descriptor that refers to one process. It becomes readable when the process exits, and is immune to
/// PID reuse.
#[derive(Debug)]
pub struct Pidfd(OwnedFd);

impl Pidfd {
    /// Opens a pidfd for an unreaped child, whose PID cannot have been reused.
    ///
    /// # Errors
    /// Returns an error if the process does not exist, or file descriptors are exhausted.
    pub fn of_child(pid: i32) -> io::Result<Pidfd> {
        Pidfd::open(pid)
    }

    /// Opens a pidfd for the process that currently has this PID.
    ///
    /// # Errors
    /// Returns an error if the process does not exist, or file descriptors are exhausted.
    pub(crate) fn open(pid: i32) -> io::Result<Pidfd> {
        sys::pidfd_open(pid).map(Pidfd)
    }

    /// Waits for the process to exit. Returns false on timeout.
    pub fn exits_within(&self, timeout: Duration) -> bool {
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1)
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// Returns an error if the process has exited, or permission is denied.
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

/// Identifies the current boot of the host, or the current start of the container that this process runs in. No process
/// survives either, and PIDs are only meaningful within one (`docs/design/agent.md#running-in-a-container`).
///
/// # Errors
/// Returns an error if `/proc` is not mounted.
pub fn boot_id() -> io::Result<String> {
    let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;

    // The start time of PID 1 identifies the container, whereas the PID namespace's inode number may be reused. With the
    // mount option `hidepid`, only root can see PID 1.
    let init_started = fault::if_visible(Process::from_pid(1))?.map_or(0, |init| init.start_ticks);
    Ok(format!("{}-{init_started}", kernel.trim()))
}

/// Reads a short procfs or cgroupfs file with a single read(2) call. `fs::read_to_string` needs up to six
/// calls, because these files report no size.
pub(crate) fn read_small(path: &Path) -> io::Result<String> {
    let mut bytes = [0; 2048];
    let length = fs::File::open(path)?.read(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
}
