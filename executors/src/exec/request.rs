//! Messages between the threads of the exec executor: queued launches, and requests to the watcher.

use std::io::PipeReader;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;

use berth_shim::process::Pidfd;
use berth_shim::record::FailureSource;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use nix::sys::eventfd::EventFd;

use super::slots::ReusableShim;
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
    /// The attempt's shim may have been spawned, which its directory will show.
    MaybeSpawned { attempt: AttemptHandle },
    /// The launch failed. If the attempt holds a slot, that may contain processes.
    NotStarted { attempt: AttemptHandle, reason: EndReason, fault: FailureSource },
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
    /// Recovery found a finished attempt whose slot, if it holds one, is empty.
    EndSlot { attempt_name: String },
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
