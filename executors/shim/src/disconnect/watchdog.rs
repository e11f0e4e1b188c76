//! Kills a task whose disconnect timeout has expired, even if writes to its log block.
//!
//! The supervisor's loop writes the output of the task, so it may wait for a disk. The guard is a thread that
//! waits for no disk. It acts only if the supervisor does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::cgroup::CgroupSet;
use crate::disconnect::DisconnectTimeout;
use crate::process::Pidfd;

/// How long the supervisor has to act first.
const SUPERVISOR_FIRST: Duration = Duration::from_millis(500);
/// How long killing the control groups may take.
const KILL_PATIENCE: Duration = Duration::from_secs(10);
/// The thread needs little memory, and each task has one.
const STACK_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
struct Shared {
    /// The supervisor has asked the task to end.
    stopped: AtomicBool,
    /// The guard has asked the task to end.
    acted: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    /// The thread ends when the sender is dropped.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Watchdog {
    /// Guards a child that nothing has waited for. Without a thread or a descriptor only the supervisor acts.
    pub(crate) fn start(leash: DisconnectTimeout, child: i32, groups: CgroupSet) -> Watchdog {
        let shared = Arc::new(Shared::default());
        let thread = Pidfd::of_child(child).and_then(|child| {
            let (shared, (wanted, end)) = (Arc::clone(&shared), sync_channel(0));
            let watch = move || watch(leash, &child, &groups, &shared, &end).unwrap_or_default();
            Ok((wanted, thread::Builder::new().stack_size(STACK_BYTES).spawn(watch)?))
        });
        Watchdog { shared, thread: thread.ok() }
    }

    /// Notes that the supervisor acts by itself.
    pub(crate) fn supervisor_acts(&self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }

    /// True if the guard has ended the task.
    pub(crate) fn has_acted(&self) -> bool {
        self.shared.acted.load(Ordering::Relaxed)
    }
}

impl Drop for Watchdog {
    /// A shim must have only one thread when it starts its next task.
    fn drop(&mut self) {
        if let Some((wanted, thread)) = self.thread.take() {
            drop(wanted);
            let _ = thread.join();
        }
    }
}

/// Returns `None` if the guard is dropped first.
fn watch(
    mut leash: DisconnectTimeout,
    child: &Pidfd,
    groups: &CgroupSet,
    shared: &Shared,
    end: &Receiver<()>,
) -> Option<()> {
    let sleep = |span| (end.recv_timeout(span) == Err(RecvTimeoutError::Timeout)).then_some(());
    while !leash.is_over() {
        sleep(leash.next_check().saturating_duration_since(Instant::now()))?;
    }
    sleep(SUPERVISOR_FIRST)?;
    if !shared.stopped.load(Ordering::Relaxed) {
        shared.acted.store(true, Ordering::Relaxed);
        let _ = child.signal(Signal::SIGTERM as i32);
    }
    // Even a supervisor that has asked the task to end may get stuck before the kill.
    sleep(leash.grace())?;
    // If the child is an init, this ends the whole namespace.
    let _ = child.signal(Signal::SIGKILL as i32);
    groups.kill(KILL_PATIENCE).ok().map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;
    use crate::record::DisconnectSpec;

    #[test]
    fn a_task_ends_with_its_leash_though_its_supervisor_is_stuck() {
        let order = DisconnectSpec { span_ms: 0, grace_ms: 20_000, contact: "/nowhere".into() };
        let mut task = Command::new("sleep").arg("100").spawn().unwrap();
        let pid = i32::try_from(task.id()).unwrap();
        let guard =
            Watchdog::start(DisconnectTimeout::new(order, "this boot".to_owned()), pid, CgroupSet::default());
        assert_eq!(task.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
        assert!(guard.has_acted());
    }

    #[test]
    fn a_task_is_killed_though_its_supervisor_gets_stuck_after_the_request_to_end() {
        let order = DisconnectSpec { span_ms: 0, grace_ms: 100, contact: "/nowhere".into() };
        let mut task = Command::new("sleep").arg("100").spawn().unwrap();
        let pid = i32::try_from(task.id()).unwrap();
        let guard =
            Watchdog::start(DisconnectTimeout::new(order, "this boot".to_owned()), pid, CgroupSet::default());
        guard.supervisor_acts();
        assert_eq!(task.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
        assert!(!guard.has_acted());
    }
}
