//! Graceful termination of a task: its stop signal, then SIGKILL after the grace period. See `docs/design/jobs.md#stopping`.
//!
//! This runs in the shim, the process that supervises the task. If the task has an init (PID 1 of its PID
//! namespace), the shim only sends SIGTERM to that. The init passes on the task's stop signal, and exits
//! after the last process. Without an init, the shim signals and awaits the processes itself, and finds them
//! in the task's cgroup or among its own descendants.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};

use crate::cgroup::CgroupSet;
use crate::control::{Reply, Request};
use crate::fault;
use crate::record::StopSpec;

/// The processes of a running task.
#[derive(Debug, Clone)]
pub(crate) struct TaskProcesses {
    /// The shim's child process: either the task's init process or its main process.
    pub(crate) child: Pid,
    pub(crate) has_init: bool,
    pub(crate) cgroups: CgroupSet,
    pub(crate) stop: StopSpec,
}

impl TaskProcesses {
    /// Sends the stop signal. The child must not have been reaped yet.
    pub(crate) fn signal_stop(&self) {
        let StopSpec { signal, main_only, .. } = self.stop;
        if self.has_init || main_only {
            let _ = kill(self.child, if self.has_init { Signal::SIGTERM } else { signal });
            return;
        }

        // The main process leads a process group. Signal that group as a whole, so that a concurrent fork is
        // not missed, and then the processes that have left it.
        let mut others = self.list();
        others.retain(|pid| getpgid(Some(*pid)).is_ok_and(|group| group != self.child));
        let _ = killpg(self.child, signal);
        for pid in others {
            let _ = kill(pid, signal);
        }
    }

    fn list(&self) -> Vec<Pid> {
        // Processes that cannot be listed miss their grace period, but are still killed after it.
        if self.cgroups.is_empty() {
            descendants().into_iter().flatten().collect()
        } else {
            fault::retry_briefly(|| self.cgroups.pids())
                .unwrap_or_default()
                .into_iter()
                .map(Pid::from_raw)
                .collect()
        }
    }
}

/// Signals the task and tracks its kill deadline.
#[derive(Debug)]
pub(crate) struct Termination {
    processes: TaskProcesses,
    /// True once the child has been reaped. Its PID may then be reused, and must not be signaled.
    reaped: bool,
    stopping: bool,
    /// True if a client has queried the task's status, which `berth exec` helper processes do to learn its
    /// PID.
    status_queried: bool,
    kill_at: Option<Instant>,
}

impl Termination {
    pub(crate) fn new(processes: TaskProcesses) -> Termination {
        Termination { processes, reaped: false, stopping: false, status_queried: false, kill_at: None }
    }

    /// Starts over with the processes that follow a task's preparation.
    pub(crate) fn restart(&mut self, processes: TaskProcesses) {
        *self = Termination { status_queried: self.status_queried, ..Termination::new(processes) };
    }

    pub(crate) fn processes(&self) -> &TaskProcesses {
        &self.processes
    }

    /// Records that a process was reaped. Returns true if it was the child.
    pub(crate) fn on_reaped(&mut self, pid: i32) -> bool {
        let is_child = !self.reaped && pid == self.processes.child.as_raw();
        self.reaped |= is_child;
        is_child
    }

    /// Returns true if the child has exited, but the grace period is not over and other processes of the task
    /// remain.
    pub(crate) fn awaits_other_processes(&self) -> bool {
        self.reaped && self.kill_at.is_some() && !self.processes.list().is_empty()
    }

    /// Returns true once the task has been asked to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping
    }

    pub(crate) fn was_status_queried(&self) -> bool {
        self.status_queried
    }

    /// Returns the kill deadline, or `None` outside of a grace period.
    pub(crate) fn kill_at(&self) -> Option<Instant> {
        self.kill_at
    }

    /// Returns true exactly once when the grace period has expired.
    pub(crate) fn kill_is_due(&mut self) -> bool {
        let due = self.kill_at.is_some_and(|at| Instant::now() >= at);
        if due {
            self.kill_at = None;
        }
        due
    }

    /// Sends the stop signal and sets the kill deadline. A later call can only move the deadline earlier,
    /// because a second signal would interrupt the processes that the task has started to clean up.
    pub(crate) fn stop(&mut self, grace: Duration) {
        // If the grace period is so long that the deadline overflows, there is no deadline.
        let kill_at = Instant::now().checked_add(grace);
        self.kill_at = match (self.kill_at, kill_at) {
            (Some(old), Some(new)) => Some(old.min(new)),
            (old, new) => old.or(new),
        };

        if !self.stopping && !self.reaped {
            self.processes.signal_stop();
        }
        self.stopping = true;
    }

    /// Handles a request from the control socket.
    pub(crate) fn handle(&mut self, request: Request) -> Reply {
        match request {
            Request::Status if self.reaped => Reply::Rejected("the main process has exited".to_owned()),
            Request::Status => {
                self.status_queried = true;
                let state = if self.stopping { "stopping" } else { "running" };
                Reply::Status(format!("state {state}\npid {}\n", self.processes.child))
            }
            Request::Stop { grace_ms } => {
                self.stop(Duration::from_millis(grace_ms));
                Reply::Done
            }
        }
    }

    /// Kills the child. If it is an init, this kills the whole PID namespace.
    pub(crate) fn kill_child(&self) {
        if !self.reaped {
            let _ = kill(self.processes.child, Signal::SIGKILL);
            let _ = killpg(self.processes.child, Signal::SIGKILL);
        }
    }

    /// Kills all descendants of this process, and returns true unless there were certainly none.
    pub(crate) fn kill_descendants(&self) -> bool {
        let Ok(descendants) = descendants() else { return true };

        let mut found_any = false;
        for pid in descendants {
            let _ = kill(pid, Signal::SIGKILL);
            found_any = true;
        }
        found_any
    }
}

/// Returns all descendants of this process. The shim is a subreaper, so daemonizing does not let a process
/// escape.
fn descendants() -> io::Result<impl Iterator<Item = Pid>> {
    let mut pending = children(std::process::id())?;
    Ok(std::iter::from_fn(move || {
        let pid = pending.pop()?;
        // Children that cannot be listed become those of the shim once their parent is killed.
        pending.extend(children(pid).unwrap_or_default());
        Some(Pid::from_raw(pid.cast_signed()))
    }))
}

/// Returns the children of all threads of a process, or none if it has exited.
fn children(pid: u32) -> io::Result<Vec<u32>> {
    Ok(fault::if_available(fault::retry_briefly(|| read_children(pid)))?.unwrap_or_default())
}

fn read_children(pid: u32) -> io::Result<Vec<u32>> {
    let mut children = Vec::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited.
        let text =
            fault::if_available(fs::read_to_string(thread?.path().join("children")))?.unwrap_or_default();
        children.extend(text.split_ascii_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    Ok(children)
}
