//! PID 1 of a task's PID namespace, and the task's parent. It forwards signals, reaps orphans, and exits with the task.
//! The kernel then kills the rest of the namespace. See pid_namespaces(7).
//!
//! If the task itself were the first process, it would ignore every signal for which it has no handler.

use std::os::fd::BorrowedFd;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, dup2_stderr, dup2_stdout, read, write};

use crate::sys::{self, Ended};

/// Encodes how the task ended in five bytes: a letter and a number.
fn encode(ended: Ended) -> [u8; 5] {
    let (letter, number) = match ended {
        Ended::Exited(code) => (b'e', code),
        Ended::Signalled(signal) => (b's', signal),
    };
    let mut bytes = [letter, 0, 0, 0, 0];
    bytes[1..].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// Reads the bytes that [`run`] wrote.
pub(crate) fn decode(bytes: [u8; 5]) -> Option<Ended> {
    let [letter, number @ ..] = bytes;
    let number = i32::from_le_bytes(number);
    match letter {
        b'e' => Some(Ended::Exited(number)),
        b's' => Some(Ended::Signalled(number)),
        _ => None,
    }
}

/// Runs as the init until `task`, its child, has ended. Then writes to `status` how the task ended, and
/// returns the init's own exit code. All signals are blocked, because otherwise the kernel does not deliver
/// them to a first process.
pub(crate) fn run(task: Pid, status: BorrowedFd<'_>, null: BorrowedFd<'_>) -> i32 {
    // Only the task may keep its output open, and only the shim its lock and its socket.
    let _ = dup2_stdout(null);
    let _ = dup2_stderr(null);
    sys::close_others(3, Some(status));
    loop {
        // `wait` fails for signals beyond the classic ones. They are not passed on.
        let Ok(signal) = SigSet::all().wait() else { continue };
        if signal != Signal::SIGCHLD {
            let _ = kill(task, signal);
            continue;
        }
        while let Some((pid, ended)) = sys::reap() {
            if pid == task.as_raw() {
                let _ = write(status, &encode(ended));
                return 0;
            }
        }
    }
}

/// Runs as the init of a base, until nobody can write to the pipe `tie` any more.
pub(crate) fn hold(tie: BorrowedFd<'_>) {
    sys::close_others(0, Some(tie));
    sys::reap_at_once();
    while read(tie, &mut [0]) == Err(Errno::EINTR) {}
}
