//! The init: PID 1 of a task's PID namespace and the task's parent. It forwards signals, reaps orphans and
//! exits with the task, after which the kernel kills the rest of the namespace. See pid_namespaces(7).
//!
//! SIGTERM is the request to stop. The init sends the task's stop signal, and from then on exits only after the
//! last process has.
//!
//! If the task itself were PID 1, it would ignore every signal for which it has no handler.

use std::os::fd::BorrowedFd;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, dup2_stderr, dup2_stdout, read, write};

use crate::record::StopSpec;
use crate::sys::{self, ExitStatus};

/// Encodes an exit status as a tag byte and a little-endian `i32`.
fn encode(exit: ExitStatus) -> [u8; 5] {
    let (tag, number) = match exit {
        ExitStatus::Exited(code) => (b'e', code),
        ExitStatus::Signaled(signal) => (b's', signal),
    };
    let mut bytes = [tag, 0, 0, 0, 0];
    bytes[1..].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// Decodes the status that [`run`] or a preloader wrote. The latter is not trusted.
pub(crate) fn decode(bytes: [u8; 5]) -> Option<ExitStatus> {
    let [tag, number @ ..] = bytes;
    let number = i32::from_le_bytes(number);
    match tag {
        b'e' if (0..=255).contains(&number) => Some(ExitStatus::Exited(number)),
        b's' if (1..=libc::SIGRTMAX()).contains(&number) => Some(ExitStatus::Signaled(number)),
        _ => None,
    }
}

/// Runs as the init until the task has finished, writes the task's exit status to `status`, and returns the
/// init's own exit code. All signals must be blocked, because the kernel would otherwise not deliver them to
/// PID 1.
pub(crate) fn run(task: Pid, stop: StopSpec, status: BorrowedFd<'_>, null: BorrowedFd<'_>) -> i32 {
    // Close inherited file descriptors. Only the task may keep the output pipes open, and only the shim may
    // keep its lock file and socket open.
    let _ = dup2_stdout(null);
    let _ = dup2_stderr(null);
    sys::close_others(3, Some(status));
    let mut stopping = false;
    let mut exit = None;
    loop {
        match SigSet::all().wait() {
            Ok(Signal::SIGTERM) if stopping => {}
            Ok(Signal::SIGTERM) => {
                stopping = true;
                // PID -1 selects every other process in the namespace.
                let _ = kill(if stop.main_only { task } else { Pid::from_raw(-1) }, stop.signal);
            }
            Ok(Signal::SIGCHLD) => {
                while let Some((pid, status)) = sys::reap() {
                    exit = exit.or((pid == task.as_raw()).then_some(status));
                }
                if let Some(exit) = exit.filter(|_| !stopping || !has_children()) {
                    let _ = write(status, &encode(exit));
                    return 0;
                }
            }
            Ok(signal) if exit.is_none() => drop(kill(task, signal)),
            // `wait` fails for real-time signals, which are not forwarded.
            Ok(_) | Err(_) => {}
        }
    }
}

fn has_children() -> bool {
    waitid(Id::All, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT) != Err(Errno::ECHILD)
}

/// Runs as PID 1 of a warm (reusable) sandbox until the write end of the `keep_alive` pipe is closed.
pub(crate) fn run_idle(keep_alive: BorrowedFd<'_>) {
    sys::close_others(0, Some(keep_alive));
    sys::auto_reap_children();
    while read(keep_alive, &mut [0]) == Err(Errno::EINTR) {}
}
