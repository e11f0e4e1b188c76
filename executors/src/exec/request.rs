//! Messages between the threads of the exec executor: the launch queue, and requests to the watcher.

use std::collections::VecDeque;
use std::io::PipeReader;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use berth_shim::process::Pidfd;
use berth_shim::record::FailureSource;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use nix::sys::eventfd::EventFd;

use super::idle_shims::ReusableShim;
use super::straggler::Straggler;
use crate::executor::Launch;
use crate::images::store::UnpackedImage;

/// A queued launch and its cancellation flag.
#[derive(Debug)]
pub(super) struct QueuedLaunch {
    pub(super) launch: Launch,
    /// Set for a `container` task.
    pub(super) image: Option<UnpackedImage>,
    pub(super) stopped: Arc<AtomicBool>,
}

/// A spawned shim.
#[derive(Debug)]
pub(super) struct Spawned {
    /// The shim's PID, set only if this process must reap the shim.
    pub(super) pid: Option<i32>,
    pub(super) shim: Pidfd,
    /// The pipe on which the shim reports `started` or `failed`.
    pub(super) status: PipeReader,
    pub(super) reusable: Option<ReusableShim>,
}

/// A request to the watcher from the executor or a launcher.
#[derive(Debug)]
pub(super) enum Request {
    /// The attempt is about to be queued for a launcher.
    Expect { attempt: AttemptHandle, name: String, dir: PathBuf, stopped: Arc<AtomicBool> },
    /// The attempt's shim was spawned.
    Spawned { attempt: AttemptHandle, spawned: Spawned },
    /// The launch failed. If `leaves_group` is set, the attempt's cgroup was created and may contain
    /// processes.
    NotStarted { attempt: AttemptHandle, reason: EndReason, fault: FailureSource, leaves_group: bool },
    /// Rejects a second start of a known attempt.
    RejectDuplicate { attempt: AttemptHandle },
    /// Recovery found the attempt running under its shim.
    Adopt { attempt: AttemptHandle, name: String, dir: PathBuf, started: Timestamp, shim: Pidfd },
    /// Recovery found a live shim that has not yet recorded whether its task started.
    AdoptUnknown { attempt: AttemptHandle, name: String, dir: PathBuf },
    /// Recovery found a finished attempt whose cgroup is not empty.
    AdoptStraggler(Box<Straggler>),
    /// Stops an attempt, killing it after the grace period.
    Stop { attempt: AttemptHandle, grace: Millis },
    /// Removes an attempt's cgroup.
    Remove { name: String },
}

/// Sends requests to the watcher, which exits when the last handle is dropped.
#[derive(Debug, Clone)]
pub(super) struct WatcherHandle {
    /// The request channel. On drop, it is closed before the watcher is woken, so that the watcher sees it as
    /// closed.
    pub(super) requests: Option<SyncSender<Request>>,
    pub(super) wake: Arc<EventFd>,
}

impl WatcherHandle {
    pub(super) fn send(&self, request: Request) {
        // Sending fails only if the watcher has already exited because the event receiver was dropped.
        if let Some(requests) = &self.requests {
            let _ = requests.send(request);
        }
        let _ = self.wake.write(1);
    }

    /// Registers a launch with the watcher, so that it can be stopped while still queued.
    pub(super) fn expect(&self, launch: Launch) -> QueuedLaunch {
        let stopped = Arc::new(AtomicBool::new(false));
        self.send(Request::Expect {
            attempt: launch.attempt,
            name: launch.name.clone(),
            dir: launch.dir.clone(),
            stopped: Arc::clone(&stopped),
        });
        QueuedLaunch { launch, image: None, stopped }
    }
}

impl Drop for WatcherHandle {
    fn drop(&mut self) {
        self.requests = None;
        let _ = self.wake.write(1);
    }
}

/// A launch queue whose `push` never blocks, so that a burst of starts cannot delay a stop. Its length is
/// bounded by the number of unstarted attempts assigned to this node.
#[derive(Debug, Default)]
pub(super) struct LaunchQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    launches: VecDeque<QueuedLaunch>,
    closed: bool,
}

impl LaunchQueue {
    pub(super) fn push(&self, work: QueuedLaunch) {
        self.lock().launches.push_back(work);
        self.changed.notify_one();
    }

    /// Blocks until a launch is available. Returns `None` once the queue is closed.
    pub(super) fn next(&self) -> Option<QueuedLaunch> {
        let idle = |state: &mut QueueState| !state.closed && state.launches.is_empty();
        let waited = self.changed.wait_while(self.lock(), idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        if state.closed { None } else { state.launches.pop_front() }
    }

    /// Closes the queue and drops pending launches, none of which has started.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.launches.clear();
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // Ignore poisoning, because a panic cannot leave the queue inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
