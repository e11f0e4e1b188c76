//! The messages between a shim and its init, as JSON on a `SOCK_SEQPACKET` socket. The init answers each [`Request`] with
//! [`Report::Started`] and [`Report::Exited`]. [`Report::Failed`] can take the place of either.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{MsgFlags, recv};
use serde::{Deserialize, Serialize};

use crate::fault;
use crate::launch::Command;
use crate::record::StopSpec;
use crate::sandbox::Step;
use crate::sys::{self, Exit};

/// Enough for the longest message of a preloader, even if JSON escapes each of its bytes.
const REPORT_BYTES_MAX: usize = 8 << 10;

/// The request to run a task.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) command: Command,
    /// Starts the preloader from which to fork the task, unless an earlier task has done that.
    pub(crate) preloader: Option<Command>,
    pub(crate) stop: StopSpec,
    /// If false, the init exits with the task.
    pub(crate) may_continue: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    Started,
    Failed(Failure),
    /// If `is_clean`, the task has left nothing behind, and the init waits for the next. Otherwise the init exits.
    Exited {
        exit: Exit,
        is_clean: bool,
        /// True if the init has received SIGTERM, from whichever process.
        was_signaled: bool,
    },
}

/// The reason why a task did not start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Failure {
    Setup { step: Step, errno: i32 },
    Preload(String),
}

impl From<(Step, Errno)> for Failure {
    fn from((step, errno): (Step, Errno)) -> Failure {
        Failure::Setup { step, errno: errno as i32 }
    }
}

impl Request {
    /// Sends the request with the task's stdout and stderr.
    pub(crate) fn send(&self, channel: BorrowedFd<'_>, output: &[OwnedFd; 2]) -> io::Result<()> {
        send_with_output(channel, &serde_json::to_vec(self)?, output)
    }

    /// Waits for a request. Returns `None` if the shim has closed the channel.
    pub(super) fn receive(channel: BorrowedFd<'_>) -> io::Result<Option<(Request, [OwnedFd; 2])>> {
        let (length, descriptors) = sys::receive(channel, &mut [0])?;
        if length == 0 {
            return Ok(None);
        }
        // The kernel drops the descriptors for which this process has no room.
        let [stdout, stderr, file] = <[OwnedFd; 3]>::try_from(descriptors).map_err(|_| Errno::EMFILE)?;

        let mut bytes = Vec::new();
        File::from(file).read_to_end(&mut bytes)?;
        Ok(Some((serde_json::from_slice(&bytes)?, [stdout, stderr])))
    }
}

/// Sends three descriptors: stdout, stderr, and a file in memory with `bytes`, which may be too many for a message.
pub(super) fn send_with_output(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    output: &[OwnedFd; 2],
) -> io::Result<()> {
    let file = File::from(memfd_create(c"request", MFdFlags::MFD_CLOEXEC)?);
    file.write_all_at(bytes, 0)?;

    let [stdout, stderr] = output;
    sys::send(socket, &[0], &[stdout.as_fd(), stderr.as_fd(), file.as_fd()])
}

impl Report {
    /// Errors are ignored, because the kernel kills an init whose shim has died.
    pub(super) fn send(&self, channel: BorrowedFd<'_>) {
        if let Ok(bytes) = serde_json::to_vec(self) {
            let _ = fault::retry(|| sys::send(channel, &bytes, &[]));
        }
    }

    /// Waits for the next report. Returns `None` if the init has exited.
    pub(crate) fn receive(channel: BorrowedFd<'_>) -> Option<Report> {
        let mut bytes = [0; REPORT_BYTES_MAX];
        let length = fault::retry(|| recv(channel.as_raw_fd(), &mut bytes, MsgFlags::empty())).ok()?;
        serde_json::from_slice(&bytes[..length]).ok()
    }
}
