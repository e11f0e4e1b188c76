//! Freezes or kills a task whose disconnect timeout has expired, even if writes to its log block.
//!
//! The shim's main loop writes the task's output, so it can block on the disk. The watchdog is a thread that
//! never touches the disk, and acts only if the main loop does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::disconnect::DisconnectTimeout;
use crate::process::Pidfd;
use crate::supervisor::termination::TaskProcesses;

/// How long the watchdog waits after the timeout expires, so that the shim's main loop can stop the task
/// first.
const SUPERVISOR_HEAD_START: Duration = Duration::from_millis(500);
/// Timeout for killing the task's cgroups.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Stack size of the watchdog thread. Kept small, because every task has one.
const STACK_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
struct Shared {
    /// The main loop has asked the task to stop.
    stopped: AtomicBool,
    /// The watchdog has asked the task to stop.
    fired: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    /// The watchdog thread, and a sender that makes the thread exit when dropped.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Watchdog {
    /// Starts a watchdog for a task whose child has not been reaped yet. If a thread or pidfd cannot
    /// be created, only the main loop enforces the timeout.
    pub(crate) fn start(timeout: DisconnectTimeout, task: TaskProcesses) -> Watchdog {
        let shared = Arc::new(Shared::default());
        let thread = Pidfd::of_child(task.child.as_raw()).and_then(|child| {
            let shared = Arc::clone(&shared);
            let (keep_alive, shutdown) = sync_channel(0);
            let watch = move || watch(timeout, &child, &task, &shared, &shutdown).unwrap_or_default();
            Ok((keep_alive, thread::Builder::new().stack_size(STACK_BYTES).spawn(watch)?))
        });
        Watchdog { shared, thread: thread.ok() }
    }

    /// Records that the main loop is stopping the task.
    pub(crate) fn mark_stop_requested(&self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }

    /// Returns true if the watchdog stopped the task.
    pub(crate) fn has_fired(&self) -> bool {
        self.shared.fired.load(Ordering::Relaxed)
    }
}

impl Drop for Watchdog {
    /// Joins the thread, because the shim must be single-threaded when it forks its next task.
    fn drop(&mut self) {
        if let Some((keep_alive, thread)) = self.thread.take() {
            drop(keep_alive);
            let _ = thread.join();
        }
    }
}

/// Waits for the timeout to expire, then stops the task. Returns `None` if the watchdog is dropped first.
fn watch(
    mut timeout: DisconnectTimeout,
    child: &Pidfd,
    task: &TaskProcesses,
    shared: &Shared,
    shutdown: &Receiver<()>,
) -> Option<()> {
    let sleep = |duration| (shutdown.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)).then_some(());
    while !timeout.enforce() {
        if sleep(timeout.next_check().saturating_duration_since(Instant::now())).is_none() {
            // The task has finished. Its slot must not stay frozen, or the next task would wait for it forever.
            if timeout.is_frozen() && task.cgroups.is_frozen().unwrap_or(true) {
                let _ = task.cgroups.kill(KILL_TIMEOUT);
            }
            return None;
        }
    }

    sleep(SUPERVISOR_HEAD_START)?;
    if !shared.stopped.load(Ordering::Relaxed) {
        shared.fired.store(true, Ordering::Relaxed);
        if !child.exits_within(Duration::ZERO) {
            task.signal_stop();
        }
    }
    // Always follow up with SIGKILL, because the main loop may block after sending the stop signal.
    sleep(timeout.grace())?;
    // If the child is PID 1 of a namespace, this kills the whole namespace.
    let _ = child.signal(Signal::SIGKILL as i32);
    task.cgroups.kill(KILL_TIMEOUT).ok().map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;
    use crate::cgroup::CgroupSet;
    use crate::disconnect::tests::{stopping_spec, without_cgroups};
    use crate::record::StopSpec;

    fn main_process(pid: i32) -> TaskProcesses {
        let child = nix::unistd::Pid::from_raw(pid);
        let stop = StopSpec { main_only: true, ..StopSpec::default() };
        TaskProcesses { child, has_init: false, cgroups: CgroupSet::default(), stop }
    }

    #[test]
    fn stops_task_when_supervisor_is_stuck() {
        let spec = stopping_spec(0, 20_000, "/nowhere".as_ref());
        let mut task = Command::new("sleep").arg("100").spawn().unwrap();
        let pid = i32::try_from(task.id()).unwrap();
        let watchdog = Watchdog::start(without_cgroups(spec), main_process(pid));
        assert_eq!(task.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
        assert!(watchdog.has_fired());
    }

    #[test]
    fn kills_task_when_supervisor_blocks_after_sigterm() {
        let spec = stopping_spec(0, 100, "/nowhere".as_ref());
        let mut task = Command::new("sleep").arg("100").spawn().unwrap();
        let pid = i32::try_from(task.id()).unwrap();
        let watchdog = Watchdog::start(without_cgroups(spec), main_process(pid));
        watchdog.mark_stop_requested();
        assert_eq!(task.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
        assert!(!watchdog.has_fired());
    }
}
