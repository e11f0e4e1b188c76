//! The in-memory table of attempts, with indexes for timers and retention.
//!
//! An attempt is one execution of a task on this node. The supervisor moves it through three stages:
//!
//! 1. *Live*: it has no result yet. A live attempt is also *expired* if the node has been out of contact with
//!    the servers for longer than its disconnect timeout. It is then frozen or stopped.
//! 2. *Ended*: it has a result, but the servers still track it.
//! 3. *Forgotten*: the servers no longer track it. Its directory remains until retention evicts it.
//!
//! The timer indexes and counters are derived from the attempts' fields. To keep them consistent, every
//! change removes the attempt from the indexes, modifies it, and adds it again; see `Attempts::update`.

use std::collections::{BTreeMap, BTreeSet};

use berth_executors::executor::attempt_span;
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::{ExecutorKind, ServiceTask};
use berth_types::time::{Millis, Timestamp};

use crate::clock::BootTime;
use crate::effect::Forgotten;
use crate::journal::State;
use crate::protocol::Launch;

/// An attempt that the server still tracks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The attempt's name, which is also the name of its directory.
    pub name: String,
    /// What to run. `None` if the agent was told to stop the attempt before it was told to start it.
    pub launch: Option<Box<Launch>>,
    /// True if the attempt has a directory in the journal, and therefore survives an agent restart.
    pub journaled: bool,
    /// Start time and stop cause, as stored in the journal.
    pub state: State,
    /// True once this agent process has asked the executor to stop the attempt.
    pub stopping: bool,
    /// True once it has asked for that without a grace period.
    pub killing: bool,
    /// True if the server does not track the attempt. When it exits, the agent forgets it without reporting a
    /// result.
    pub abandoned: bool,
    /// The result; `None` while any of its processes may be running.
    pub end: Option<AttemptUpdate>,
}

/// All of the agent's attempts, indexed by their deadlines.
#[derive(Debug, Default)]
pub struct Attempts {
    tracked: BTreeMap<AttemptHandle, Attempt>,
    /// Attempts that the server no longer tracks. Each is paired with a cursor for
    /// [`Attempts::forgotten_since`], which counts up in the order that the attempts were forgotten.
    forgotten: BTreeMap<AttemptHandle, (Forgotten, u64)>,
    cursors: BTreeMap<u64, AttemptHandle>,
    next_cursor: u64,
    /// The attempts in `forgotten`, in eviction order: successful before failed, then oldest first.
    ages: BTreeSet<(bool, Timestamp, AttemptHandle)>,
    /// The same as `ages`, for each tenant that has any.
    ages_by_tenant: BTreeMap<String, BTreeSet<(bool, Timestamp, AttemptHandle)>>,
    names: BTreeSet<String>,
    live: usize,
    /// Number of live attempts that have not started yet.
    starting: usize,
    /// When the backoffs of crashed services end.
    backoffs: BTreeSet<(BootTime, AttemptHandle)>,
    /// The timeout deadlines of live attempts.
    deadlines: BTreeSet<(BootTime, AttemptHandle)>,
    /// The disconnect timeouts of live attempts.
    disconnect_timeouts: BTreeSet<(Millis, AttemptHandle)>,
    /// The live attempts whose disconnect timeout has expired, and when it did. They are left out of
    /// `deadlines` and `disconnect_timeouts`.
    expired: BTreeMap<AttemptHandle, BootTime>,
}

impl Attempt {
    /// Returns true while any of the attempt's processes may be running.
    pub fn is_live(&self) -> bool {
        self.end.is_none()
    }

    pub fn has_failed(&self) -> bool {
        self.end.as_ref().is_some_and(has_failed)
    }

    /// Returns the executor kind, or `None` if the attempt has no launch spec.
    pub fn kind(&self) -> Option<ExecutorKind> {
        self.launch.as_ref().map(|launch| launch.program.kind())
    }

    /// Returns the service options, if the attempt belongs to a service.
    pub fn service(&self) -> Option<&ServiceTask> {
        self.launch.as_ref()?.service.as_deref()
    }

    /// Returns the disk limit in bytes, if any.
    pub fn disk_max(&self) -> Option<u64> {
        self.launch.as_ref()?.limits.disk_max
    }

    /// The `attempt.run` span. It is created for each event instead of stored, so an attempt that was recovered from
    /// the journal has the same span as a new one.
    pub(crate) fn span(&self, handle: AttemptHandle) -> tracing::Span {
        attempt_span(handle, self.launch.as_ref().map(|launch| &launch.labels))
    }

    /// Returns when a crashed service is due to restart, or `None` if it is not waiting for that. After a
    /// stop request this is time 0, which is always due, because no process exists whose exit would finish
    /// the attempt.
    fn backoff_end(&self) -> Option<BootTime> {
        let restart = self.state.restart?;
        if !restart.crashes.in_backoff {
            return None;
        }

        let end = if self.state.stop.is_some() { BootTime(0) } else { restart.due };
        Some(end)
    }

    fn deadline(&self) -> Option<BootTime> {
        let timeout = self.launch.as_ref()?.runtime.timeout?;
        self.state.started.map(|(_, boot)| boot + timeout)
    }

    /// Returns true if the attempt should be frozen, instead of stopped, when its disconnect timeout expires.
    /// One without a process is stopped: it has no work to lose, and must not start after the timeout.
    pub(super) fn is_freezable(&self) -> bool {
        self.state.has_process() && self.launch.as_ref().is_some_and(|launch| launch.freeze_limit.is_some())
    }

    pub(super) fn disconnect_timeout(&self) -> Option<Millis> {
        self.launch.as_ref()?.disconnect_timeout
    }
}

/// Returns true for an unsuccessful result.
pub fn has_failed(end: &AttemptUpdate) -> bool {
    match end {
        AttemptUpdate::Started { .. } => false,
        AttemptUpdate::Ended { reason, .. } => !reason.is_success(),
    }
}

impl Attempts {
    /// Returns the attempt, unless it is unknown or the server no longer tracks it.
    pub fn get(&self, attempt: AttemptHandle) -> Option<&Attempt> {
        self.tracked.get(&attempt)
    }

    /// Returns the attempt, unless it is unknown or has finished.
    pub(super) fn get_live(&self, attempt: AttemptHandle) -> Option<&Attempt> {
        self.get(attempt).filter(|attempt| attempt.is_live())
    }

    pub fn forgotten(&self, attempt: AttemptHandle) -> Option<&Forgotten> {
        self.forgotten.get(&attempt).map(|(forgotten, _)| forgotten)
    }

    /// Iterates over all attempts that the server still tracks.
    pub fn iter(&self) -> impl Iterator<Item = (AttemptHandle, &Attempt)> {
        self.tracked.iter().map(|(&handle, attempt)| (handle, attempt))
    }

    /// Iterates over the unfinished attempts.
    pub(super) fn iter_live(&self) -> impl Iterator<Item = (AttemptHandle, &Attempt)> {
        self.iter().filter(|(_, attempt)| attempt.is_live())
    }

    /// Returns the number of unfinished attempts.
    pub fn live(&self) -> usize {
        self.live
    }

    /// Returns the number of unfinished attempts that have not started yet.
    pub fn starting(&self) -> usize {
        self.starting
    }

    /// Returns the number of finished attempts that the server still tracks.
    pub fn ended(&self) -> usize {
        self.tracked.len() - self.live
    }

    /// Returns true when a directory of that name is in use.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    pub fn insert(&mut self, handle: AttemptHandle, attempt: Attempt) {
        if attempt.journaled {
            self.names.insert(attempt.name.clone());
        }
        self.add_to_indexes(handle, &attempt);
        self.tracked.insert(handle, attempt);
    }

    /// Modifies an attempt and returns it, or `None` if it is unknown.
    pub fn update(&mut self, handle: AttemptHandle, change: impl FnOnce(&mut Attempt)) -> Option<&Attempt> {
        let mut attempt = self.tracked.remove(&handle)?;
        self.remove_from_indexes(handle, &attempt);
        change(&mut attempt);
        self.add_to_indexes(handle, &attempt);
        Some(self.tracked.entry(handle).or_insert(attempt))
    }

    /// Removes and returns a finished attempt.
    pub fn take(&mut self, handle: AttemptHandle) -> Option<Attempt> {
        let attempt = self.tracked.remove(&handle)?;
        self.remove_from_indexes(handle, &attempt);
        self.names.remove(&attempt.name);
        Some(attempt)
    }

    /// Adds an attempt that the server no longer tracks. Its directory name remains reserved.
    pub fn insert_forgotten(&mut self, handle: AttemptHandle, forgotten: Forgotten) {
        let age = (forgotten.failed, forgotten.at, handle);
        self.ages.insert(age);
        self.ages_by_tenant.entry(forgotten.tenant.clone()).or_default().insert(age);

        self.names.insert(forgotten.name.clone());
        self.forgotten.insert(handle, (forgotten, self.next_cursor));
        self.cursors.insert(self.next_cursor, handle);
        self.next_cursor += 1;
    }

    pub fn take_forgotten(&mut self, handle: AttemptHandle) -> Option<Forgotten> {
        let (forgotten, cursor) = self.forgotten.remove(&handle)?;
        self.cursors.remove(&cursor);

        let age = (forgotten.failed, forgotten.at, handle);
        self.ages.remove(&age);
        if let Some(ages) = self.ages_by_tenant.get_mut(&forgotten.tenant) {
            ages.remove(&age);
            if ages.is_empty() {
                self.ages_by_tenant.remove(&forgotten.tenant);
            }
        }

        self.names.remove(&forgotten.name);
        Some(forgotten)
    }

    /// Returns the forgotten attempts in eviction order: successful before failed, then oldest first.
    pub fn forgotten_in_order(&self) -> impl ExactSizeIterator<Item = AttemptHandle> {
        self.ages.iter().map(|&(_, _, attempt)| attempt)
    }

    /// Returns each tenant's forgotten attempts, in eviction order.
    pub fn forgotten_by_tenant(&self) -> BTreeMap<&str, impl ExactSizeIterator<Item = AttemptHandle>> {
        let tenants = self.ages_by_tenant.iter();
        tenants.map(|(tenant, ages)| (tenant.as_str(), ages.iter().map(|&(_, _, attempt)| attempt))).collect()
    }

    /// Returns the attempts forgotten at or after `cursor`, and the next cursor.
    pub fn forgotten_since(&self, cursor: u64) -> (impl Iterator<Item = AttemptHandle>, u64) {
        (self.cursors.range(cursor..).map(|(_, attempt)| *attempt), self.next_cursor)
    }

    /// Returns either the failed or the successful forgotten attempts, oldest first.
    pub fn by_age(&self, failed: bool) -> impl Iterator<Item = (Timestamp, AttemptHandle)> {
        let first = (failed, Timestamp(0), AttemptHandle(0));
        let last = (failed, Timestamp::MAX, AttemptHandle(u64::MAX));
        self.ages.range(first..=last).map(|&(_, at, attempt)| (at, attempt))
    }

    /// Returns the ends of the backoffs of crashed services, earliest first.
    pub fn backoffs(&self) -> impl Iterator<Item = (BootTime, AttemptHandle)> {
        self.backoffs.iter().copied()
    }

    /// Returns the timeout deadlines of live attempts that are neither stopping nor frozen, earliest first.
    pub fn deadlines(&self) -> impl Iterator<Item = (BootTime, AttemptHandle)> {
        self.deadlines.iter().copied()
    }

    /// Returns the disconnect timeouts of live attempts that have not expired, shortest first.
    pub fn disconnect_timeouts(&self) -> impl Iterator<Item = (Millis, AttemptHandle)> {
        self.disconnect_timeouts.iter().copied()
    }

    /// Returns the live attempts whose disconnect timeout has expired, and when it did.
    pub fn expired(&self) -> impl Iterator<Item = (AttemptHandle, BootTime)> {
        self.expired.iter().map(|(handle, at)| (*handle, *at))
    }

    /// Returns when a live attempt's disconnect timeout expired, unless a leader has confirmed the attempt since.
    pub fn expired_at(&self, handle: AttemptHandle) -> Option<BootTime> {
        self.expired.get(&handle).copied()
    }

    /// Records when an attempt's disconnect timeout expired, which suspends its timers. `None` resumes them.
    pub(super) fn set_expired(&mut self, handle: AttemptHandle, at: Option<BootTime>) {
        let Some(attempt) = self.tracked.remove(&handle) else { return };
        self.remove_from_indexes(handle, &attempt);
        match at {
            Some(at) => self.expired.insert(handle, at),
            None => self.expired.remove(&handle),
        };
        self.add_to_indexes(handle, &attempt);
        self.tracked.insert(handle, attempt);
    }

    fn add_to_indexes(&mut self, handle: AttemptHandle, attempt: &Attempt) {
        if !attempt.is_live() {
            self.expired.remove(&handle);
            return;
        }

        self.live += 1;
        if attempt.state.started.is_none() {
            self.starting += 1;
        }
        if let Some(end) = attempt.backoff_end() {
            self.backoffs.insert((end, handle));
        }

        // An expired attempt is frozen or being stopped, so its timers do not run.
        if self.expired.contains_key(&handle) {
            return;
        }

        if let Some(timeout) = attempt.disconnect_timeout() {
            self.disconnect_timeouts.insert((timeout, handle));
        }
        if !attempt.stopping
            && let Some(deadline) = attempt.deadline()
        {
            self.deadlines.insert((deadline, handle));
        }
    }

    fn remove_from_indexes(&mut self, handle: AttemptHandle, attempt: &Attempt) {
        if !attempt.is_live() {
            return;
        }

        self.live -= 1;
        if attempt.state.started.is_none() {
            self.starting -= 1;
        }

        if let Some(end) = attempt.backoff_end() {
            self.backoffs.remove(&(end, handle));
        }
        if let Some(deadline) = attempt.deadline() {
            self.deadlines.remove(&(deadline, handle));
        }
        if let Some(disconnect_timeout) = attempt.disconnect_timeout() {
            self.disconnect_timeouts.remove(&(disconnect_timeout, handle));
        }
    }
}
