//! Graceful termination of a task: a signal, then SIGKILL after the grace period.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use crate::supervisor::control::{Reply, Request};

/// Sends signals to the task, and knows when to kill it.
#[derive(Debug)]
pub(crate) struct Termination {
    /// The shim's child: the init, which passes signals on, or the program itself.
    child: Pid,
    stopping: bool,
    /// Somebody has asked for the pid, as visitors do.
    visited: bool,
    kill_at: Option<Instant>,
}

impl Termination {
    pub(crate) fn new(child: Pid) -> Termination {
        Termination { child, stopping: false, visited: false, kill_at: None }
    }

    pub(crate) fn child(&self) -> i32 {
        self.child.as_raw()
    }

    /// True once the task was asked to end.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping
    }

    pub(crate) fn was_visited(&self) -> bool {
        self.visited
    }

    /// When to kill the task; `None` while no grace is running.
    pub(crate) fn kill_at(&self) -> Option<Instant> {
        self.kill_at
    }

    /// Returns true, once, when the grace is over.
    pub(crate) fn kill_is_due(&mut self) -> bool {
        let due = self.kill_at.is_some_and(|at| Instant::now() >= at);
        if due {
            self.kill_at = None;
        }
        due
    }

    /// Asks the task to end, and sets the time of the kill. A later stop can only make that time earlier.
    pub(crate) fn stop(&mut self, grace: Duration) {
        // A grace beyond the range of the clock sets no time.
        let kill_at = Instant::now().checked_add(grace);
        self.kill_at = match (self.kill_at, kill_at) {
            (Some(old), Some(new)) => Some(old.min(new)),
            (old, new) => old.or(new),
        };
        self.stopping = true;
        let _ = kill(self.child, Signal::SIGTERM);
    }

    /// Answers a request from the control socket.
    pub(crate) fn handle(&mut self, request: Request) -> Reply {
        match request {
            Request::Status => {
                self.visited = true;
                let state = if self.stopping { "stopping" } else { "running" };
                Reply::Status(format!("state {state}\npid {}\n", self.child))
            }
            Request::Stop { grace_ms } => {
                self.stop(Duration::from_millis(grace_ms));
                Reply::Done
            }
        }
    }

    /// Kills the child. If the child is an init, this ends the whole namespace.
    pub(crate) fn kill_child(&self) {
        let _ = kill(self.child, Signal::SIGKILL);
        let _ = killpg(self.child, Signal::SIGKILL);
    }

    /// Kills every descendant of this process. The shim adopts orphans, so no process escapes by leaving its
    /// parent or its session. Returns true when there was any.
    pub(crate) fn kill_descendants(&self) -> bool {
        let mut unseen = children(std::process::id());
        let mut any = false;
        while let Some(pid) = unseen.pop() {
            any = true;
            unseen.extend(children(pid));
            if let Ok(pid) = i32::try_from(pid) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        any
    }
}

/// The children of all threads of a process; none when the process is gone.
fn children(pid: u32) -> Vec<u32> {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .flat_map(|text| {
            text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<u32>>()
        })
        .collect()
}
