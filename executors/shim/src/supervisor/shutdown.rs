//! Detects the host's shutdown, which sends SIGTERM to every process (`docs/design/agent.md#shutdowns`).
//!
//! A task cannot tell that signal from any other, and may exit with code 0 halfway through its work. Nothing else sends
//! SIGTERM to a shim, so the attempt of a shim that receives it is lost.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getppid};

/// Marks an attempt as lost, in case its shim is killed before it can write the exit record.
pub const SHUTDOWN_FILE: &str = "shutdown";
/// How much later than its task a shim may receive the shutdown's signal.
const SIGNAL_SKEW_MAX: Duration = Duration::from_secs(1);

/// A signalfd(2) for SIGCHLD and SIGTERM. All signals must be blocked.
#[derive(Debug)]
pub(crate) struct Signals {
    fd: SignalFd,
    /// The shim's first parent, which is the agent or exits with it.
    parent: Pid,
}

impl Signals {
    pub(crate) fn open() -> io::Result<Signals> {
        let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
        let fd = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        Ok(Signals { fd, parent: getppid() })
    }

    /// Consumes the pending signals, and returns true if one of them announces a shutdown.
    pub(super) fn take_shutdown(&self) -> bool {
        let mut is_shutdown = false;
        while let Ok(Some(signal)) = self.fd.read_signal() {
            is_shutdown |= signal.ssi_signo == Signal::SIGTERM as u32;
        }

        if is_shutdown {
            // Even on a full disk, there is room for the exit record.
            let _ = File::create(SHUTDOWN_FILE);
        }
        is_shutdown
    }

    /// Waits briefly for a shutdown that has reached the task first. There is no wait without a sign of one: that the
    /// agent which started this shim has exited, or that the task's init was signaled.
    pub(super) fn wait_for_shutdown(&self, was_init_signaled: bool) -> bool {
        if getppid() == self.parent && !was_init_signaled {
            return self.take_shutdown();
        }

        let deadline = Instant::now() + SIGNAL_SKEW_MAX;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            let timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::ZERO);
            let _ = poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], timeout);
            if self.take_shutdown() {
                return true;
            }
        }
        false
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
