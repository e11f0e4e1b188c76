//! Messages between the threads of the exec executor: the launch queue, and requests to the watcher.

use std::collections::VecDeque;
use std::io::PipeReader;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use berth_shim::process::Pidfd;
use berth_shim::record::Fault;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use nix::sys::eventfd::EventFd;

use super::idle_shims::Stay;
use super::straggler::Straggler;
use crate::executor::Launch;

/// One launch, and whether it was stopped before it began.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) launch: Launch,
    pub(super) stopped: Arc<AtomicBool>,
}

/// A shim that was started.
#[derive(Debug)]
pub(super) struct Spawned {
    /// The pid, if this process must wait for it.
    pub(super) pid: Option<i32>,
    pub(super) shim: Pidfd,
    /// The pipe on which the shim says `started` or `failed`.
    pub(super) said: PipeReader,
    pub(super) stay: Option<Stay>,
}

/// What the executor and the launchers tell the watcher.
#[derive(Debug)]
pub(super) enum Request {
    /// A launcher is about to get this attempt.
    Expect { attempt: AttemptHandle, name: String, dir: PathBuf, stopped: Arc<AtomicBool> },
    /// The attempt's shim was started.
    Spawned { attempt: AttemptHandle, spawned: Spawned },
    /// The attempt was not launched. With `leaves_group`, its group was made, and something may be in it.
    NotStarted { attempt: AttemptHandle, reason: EndReason, fault: Fault, leaves_group: bool },
    /// Refuses a second start of a known attempt.
    RefuseTwice { attempt: AttemptHandle },
    /// The attempt was found running, with its shim.
    Adopt { attempt: AttemptHandle, name: String, dir: PathBuf, started: Timestamp, shim: Pidfd },
    /// The attempt's shim lives, but has not said anything.
    AdoptUnheard { attempt: AttemptHandle, name: String, dir: PathBuf },
    /// The attempt was found over, but something is still in its group.
    Straggle(Box<Straggler>),
    /// Asks an attempt to end, after this grace at most.
    Stop { attempt: AttemptHandle, grace: Millis },
    /// Removes the group of an attempt.
    Remove { name: String },
}

/// Sends requests to the watcher. The watcher ends when the last handle is gone.
#[derive(Debug, Clone)]
pub(super) struct WatcherHandle {
    /// Dropped before the wake-up, so that the watcher notices when the last handle is gone.
    pub(super) requests: Option<SyncSender<Request>>,
    pub(super) wake: Arc<EventFd>,
}

impl WatcherHandle {
    pub(super) fn send(&self, request: Request) {
        // The watcher outlives its handles, except when nothing receives events any more.
        let _ = self.requests.as_ref().map(|requests| requests.send(request));
        let _ = self.wake.write(1);
    }

    /// Announces a launch, so that a stop can come before it.
    pub(super) fn expect(&self, launch: Launch) -> Work {
        let stopped = Arc::new(AtomicBool::new(false));
        self.send(Request::Expect {
            attempt: launch.attempt,
            name: launch.name.clone(),
            dir: launch.dir.clone(),
            stopped: Arc::clone(&stopped),
        });
        Work { launch, stopped }
    }
}

impl Drop for WatcherHandle {
    fn drop(&mut self) {
        self.requests = None;
        let _ = self.wake.write(1);
    }
}

/// A queue in which a push never waits, so that a stop is never delayed by many starts. It is no longer than
/// the number of attempts that the servers gave this node and that have not begun.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    works: VecDeque<Work>,
    closed: bool,
}

impl Queue {
    /// Adds a launch at the end.
    pub(super) fn push(&self, work: Work) {
        self.lock().works.push_back(work);
        self.changed.notify_one();
    }

    /// Waits for the next launch; `None` when the executor is gone.
    pub(super) fn next(&self) -> Option<Work> {
        let idle = |waiting: &mut Waiting| !waiting.closed && waiting.works.is_empty();
        let waited = self.changed.wait_while(self.lock(), idle);
        let mut waiting = waited.unwrap_or_else(PoisonError::into_inner);
        if waiting.closed { None } else { waiting.works.pop_front() }
    }

    /// Ends all launching. Launches that still wait are dropped; nothing of them was begun.
    pub(super) fn close(&self) {
        let mut waiting = self.lock();
        waiting.closed = true;
        waiting.works.clear();
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // A panic cannot leave the queue half changed.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
