//! The list of running tasks and threads. It serves to name those that are late at a stop.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::task::AbortHandle;

#[derive(Default)]
pub(super) struct Running {
    next: AtomicU64,
    // A plain lock, held for an insert or a remove and never over an await.
    entries: Mutex<BTreeMap<u64, Entry>>,
}

struct Entry {
    name: &'static str,
    /// `None` for threads, which cannot be aborted from outside.
    abort: Option<AbortHandle>,
}

impl Running {
    /// Adds a task or thread to the list. Dropping the returned guard removes it.
    pub(super) fn enter(self: &Arc<Self>, name: &'static str) -> Removal {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.lock().insert(id, Entry { name, abort: None });
        Removal { running: Arc::clone(self), id }
    }

    /// Lets [`Running::abort_all`] abort a task, if the task has not ended yet.
    pub(super) fn can_abort(&self, id: u64, abort: AbortHandle) {
        if let Some(entry) = self.lock().get_mut(&id) {
            entry.abort = Some(abort);
        }
    }

    /// Aborts all tasks. Returns the names of everything that still runs, threads included.
    pub(super) fn abort_all(&self) -> Vec<&'static str> {
        let entries = self.lock();
        entries.values().filter_map(|entry| entry.abort.as_ref()).for_each(AbortHandle::abort);
        entries.values().map(|entry| entry.name).collect()
    }

    /// In the order of their start.
    pub(super) fn names(&self) -> Vec<&'static str> {
        self.lock().values().map(|entry| entry.name).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        // A panic cannot leave the map half changed.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes a task from the list when the task ends or is aborted.
pub(super) struct Removal {
    running: Arc<Running>,
    pub(super) id: u64,
}

impl Drop for Removal {
    fn drop(&mut self) {
        self.running.lock().remove(&self.id);
    }
}
