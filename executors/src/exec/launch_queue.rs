//! The queue of attempts that wait for a launcher thread to start them.
//!
//! Tenants are served round-robin, and each may have only a few starts in progress. A start lasts from `next`
//! until the task is running or has ended (`finish_start`). The limit lets a burst of short tasks reuse a few
//! *slots* (sandboxes with their cgroups and network) instead of creating one for each task.
//!
//! A start that hangs must not block its tenant, so after 10 seconds it is *slow*, and only a second, higher
//! limit applies to it. With `starts_per_tenant` at 4, for example, a tenant can have 4 recent starts, and 32
//! including the slow ones.
//!
//! A tenant such as `shop` forms a *group* with those named after it, such as `shop--acme`. A group shares
//! its limits and its turn, so creating more tenants gains nothing.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_types::assignment::FileSource;
use berth_types::id::AttemptHandle;

use super::request::QueuedLaunch;

/// After this time, a start counts as slow, and makes room for another. It may be waiting for a hung mount.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Including the slow ones, a tenant may have this many times its usual number of starts.
const SLOW_STARTS_FACTOR: usize = 8;
/// A start that downloads files can take long without loading the node, so after this time it no longer
/// counts toward either limit.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// A queue whose `push` never blocks, so that a burst of starts cannot delay a stop. Its length is bounded by the number of
/// attempts that are assigned to this node.
#[derive(Debug)]
pub(super) struct LaunchQueue {
    starts_per_tenant: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The tenants that have launches, in the order of their turns.
    waiting: VecDeque<(String, VecDeque<QueuedLaunch>)>,
    /// The starts in progress, which count toward their tenants' limits.
    starting: HashMap<AttemptHandle, Start>,
    /// The launches that were stopped while they waited. They only need to be reported.
    stopped: Vec<QueuedLaunch>,
    is_closed: bool,
}

#[derive(Debug)]
struct Start {
    tenant: String,
    since: Instant,
    has_downloads: bool,
}

impl Start {
    fn is_slow(&self) -> bool {
        !self.has_downloads && self.since.elapsed() > START_TIMEOUT
    }
}

impl LaunchQueue {
    pub(super) fn new(starts_per_tenant: usize) -> LaunchQueue {
        LaunchQueue { starts_per_tenant, state: Mutex::default(), changed: Condvar::new() }
    }

    pub(super) fn push(&self, queued: QueuedLaunch) {
        let mut state = self.lock();
        let tenant = &queued.launch.params.labels.tenant;
        match state.waiting.iter_mut().find(|(name, _)| name == tenant) {
            Some((_, launches)) => launches.push_back(queued),
            None => state.waiting.push_back((tenant.clone(), [queued].into())),
        }
        self.changed.notify_one();
    }

    /// Blocks until a launch may start. Returns `None` once the queue is closed.
    pub(super) fn next(&self) -> Option<QueuedLaunch> {
        let mut state = self.lock();
        while !state.is_closed {
            if let Some(queued) = state.stopped.pop().or_else(|| state.take(self.starts_per_tenant)) {
                return Some(queued);
            }

            // A tenant also gets room when one of its starts times out. Nothing notifies the condition
            // variable then, so poll while launches are waiting.
            state = if state.waiting.is_empty() {
                self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
            } else {
                self.changed.wait_timeout(state, DOWNLOAD_TIMEOUT).unwrap_or_else(PoisonError::into_inner).0
            };
        }
        None
    }

    /// Cancels an attempt that is still waiting. The next free launcher reports it as stopped, regardless of
    /// its tenant's turn and limits.
    pub(super) fn stop(&self, attempt: AttemptHandle) {
        let mut state = self.lock();
        let found = state.waiting.iter_mut().find_map(|(_, launches)| {
            let position = launches.iter().position(|queued| queued.launch.attempt == attempt)?;
            launches.remove(position)
        });
        let Some(queued) = found else { return };

        queued.stopped.store(true, Ordering::Release);
        state.waiting.retain(|(_, launches)| !launches.is_empty());
        state.stopped.push(queued);
        self.changed.notify_one();
    }

    /// Formats a health message, or returns `None` if no start is slow.
    pub(super) fn describe_slow_starts(&self) -> Option<String> {
        let has_slow_starts = self.lock().starting.values().any(Start::is_slow);
        has_slow_starts.then(|| "tasks are slow to start; check the node's load and its mounts".to_owned())
    }

    /// Records that an attempt is running or has ended.
    pub(super) fn finish_start(&self, attempt: AttemptHandle) {
        let mut state = self.lock();
        if state.starting.remove(&attempt).is_some() && !state.waiting.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Closes the queue and drops pending launches, none of which has started.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.waiting.clear();
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning, because a panic cannot leave the queue inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Takes the oldest launch of the first tenant that is below its limits, and records it as starting.
    /// Returns `None` if no such tenant is waiting.
    fn take(&mut self, starts_per_tenant: usize) -> Option<QueuedLaunch> {
        self.starting.retain(|_, start| !start.has_downloads || start.since.elapsed() < DOWNLOAD_TIMEOUT);

        let has_room = |tenant: &str| {
            let all = self.starting.values().map(|start| start.tenant.as_str());
            let timely =
                self.starting.values().filter(|start| !start.is_slow()).map(|start| start.tenant.as_str());
            berth_shares::has_room(tenant, timely, starts_per_tenant)
                && berth_shares::has_room(tenant, all, starts_per_tenant * SLOW_STARTS_FACTOR)
        };
        let turn = self.waiting.iter().position(|(tenant, _)| has_room(tenant))?;
        let (tenant, mut launches) = self.waiting.remove(turn)?;
        let queued = launches.pop_front()?;
        if !launches.is_empty() {
            self.waiting.push_back((tenant.clone(), launches));
        }

        // This was the turn of the tenant's whole group, so a stable sort moves its members to the back.
        let group = berth_shares::holder(&tenant);
        self.waiting.make_contiguous().sort_by_key(|(other, _)| berth_shares::is_member(other, group));

        let files = &queued.launch.params.files;
        let has_downloads = files.iter().any(|file| matches!(file.source, FileSource::Download { .. }));
        self.starting.insert(queued.launch.attempt, Start { tenant, since: Instant::now(), has_downloads });
        Some(queued)
    }
}
