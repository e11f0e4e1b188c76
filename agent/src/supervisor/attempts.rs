//! The in-memory table of attempts. It uses no files and no clocks.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use berth_types::time::{Millis, Timestamp};

use crate::clock::Boot;
use crate::journal::State;
use crate::protocol::Launch;

/// An attempt that the server has not yet told the agent to forget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// Also the name of its directory.
    pub name: String,
    /// What it runs; `None` when the order to stop came before any order to start.
    pub launch: Option<Box<Launch>>,
    /// Whether it has a directory in the journal, so that the next agent finds it.
    pub kept: bool,
    /// Since when it runs and why it was asked to stop, as in the journal.
    pub state: State,
    /// This process has asked its executor to stop it.
    pub stopping: bool,
    /// The server does not know it: when it is over, the agent forgets it without a report.
    pub unwanted: bool,
    /// How it ended; `None` while something of it may run.
    pub end: Option<AttemptUpdate>,
}

/// An attempt of which only the logs are left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forgotten {
    /// Also the name of its directory.
    pub name: String,
    pub kind: ExecutorKind,
    pub at: Timestamp,
    /// Whether it ended without success. People look for the logs of such attempts.
    pub failed: bool,
}

/// All attempts that the agent knows, sorted by the instants at which they need attention.
#[derive(Debug, Default)]
pub struct Attempts {
    known: BTreeMap<AttemptHandle, Attempt>,
    /// Each with its cursor: the number of attempts that this process has forgotten before it.
    forgotten: BTreeMap<AttemptHandle, (Forgotten, u64)>,
    cursors: BTreeMap<u64, AttemptHandle>,
    next_cursor: u64,
    /// The forgotten attempts by age, those that succeeded first.
    ages: BTreeSet<(bool, Timestamp, AttemptHandle)>,
    names: BTreeSet<String>,
    live: usize,
    /// How many live attempts have not started.
    starting: usize,
    /// When live attempts reach their timeout.
    deadlines: BTreeSet<(Boot, AttemptHandle)>,
    /// How long live attempts go on without contact to the servers.
    leashes: BTreeSet<(Millis, AttemptHandle)>,
}

impl Attempt {
    /// True while something of it may run.
    pub fn is_live(&self) -> bool {
        self.end.is_none()
    }

    /// True if it ended without success.
    pub fn has_failed(&self) -> bool {
        self.end.as_ref().is_some_and(has_failed)
    }

    /// The kind of its executor; `None` when it was never to start.
    pub fn kind(&self) -> Option<ExecutorKind> {
        self.launch.as_ref().map(|launch| launch.program.kind())
    }

    /// How many bytes it may have on the disk; `None` for no limit.
    pub fn disk_max(&self) -> Option<u64> {
        self.launch.as_ref()?.limits.disk_max
    }

    /// The `attempt.run` span. It is created for each event instead of stored, so an attempt that was recovered from
    /// the journal has the same span as a new one.
    pub(crate) fn span(&self, handle: AttemptHandle) -> tracing::Span {
        let labels = self.launch.as_ref().map(|launch| &launch.labels);
        tracing::debug_span!(
            "attempt.run",
            run = labels.map(|labels| tracing::field::display(labels.run)),
            task = labels.map(|labels| labels.task.as_str()),
            task.index = labels.map(|labels| labels.index),
            attempt.number = labels.map(|labels| labels.number),
            attempt.id = handle.0
        )
    }

    fn deadline(&self) -> Option<Boot> {
        let timeout = self.launch.as_ref()?.handling.timeout?;
        self.state.started.map(|(_, boot)| boot + timeout)
    }

    fn leash(&self) -> Option<Millis> {
        self.launch.as_ref()?.leash
    }
}

/// True for an end without success.
pub fn has_failed(end: &AttemptUpdate) -> bool {
    match end {
        AttemptUpdate::Started { .. } => false,
        AttemptUpdate::Ended { reason, .. } => !reason.is_success(),
    }
}

impl Attempts {
    /// Returns an attempt that is not forgotten.
    pub fn get(&self, attempt: AttemptHandle) -> Option<&Attempt> {
        self.known.get(&attempt)
    }

    /// Returns an attempt of which only the logs are left.
    pub fn forgotten(&self, attempt: AttemptHandle) -> Option<&Forgotten> {
        self.forgotten.get(&attempt).map(|(forgotten, _)| forgotten)
    }

    /// All attempts that are not forgotten.
    pub fn iter(&self) -> impl Iterator<Item = (AttemptHandle, &Attempt)> {
        self.known.iter().map(|(&handle, attempt)| (handle, attempt))
    }

    /// How many attempts are not over.
    pub fn live(&self) -> usize {
        self.live
    }

    /// How many attempts are neither over nor started.
    pub fn starting(&self) -> usize {
        self.starting
    }

    /// How many attempts are over and not forgotten.
    pub fn ended(&self) -> usize {
        self.known.len() - self.live
    }

    /// Returns true when a directory of that name is in use.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    pub fn insert(&mut self, handle: AttemptHandle, attempt: Attempt) {
        if attempt.kept {
            self.names.insert(attempt.name.clone());
        }
        self.watch(handle, &attempt);
        self.known.insert(handle, attempt);
    }

    /// Changes an attempt and returns the changed one; `None` when the attempt is not known.
    pub fn update(&mut self, handle: AttemptHandle, change: impl FnOnce(&mut Attempt)) -> Option<&Attempt> {
        let mut attempt = self.known.remove(&handle)?;
        self.unwatch(handle, &attempt);
        change(&mut attempt);
        self.watch(handle, &attempt);
        Some(self.known.entry(handle).or_insert(attempt))
    }

    /// Removes an attempt that is over, and returns it.
    pub fn take(&mut self, handle: AttemptHandle) -> Option<Attempt> {
        let attempt = self.known.remove(&handle)?;
        self.unwatch(handle, &attempt);
        self.names.remove(&attempt.name);
        Some(attempt)
    }

    /// Adds an attempt of which only the logs are left. Its name stays in use.
    pub fn insert_forgotten(&mut self, handle: AttemptHandle, forgotten: Forgotten) {
        self.ages.insert((forgotten.failed, forgotten.at, handle));
        self.names.insert(forgotten.name.clone());
        self.forgotten.insert(handle, (forgotten, self.next_cursor));
        self.cursors.insert(self.next_cursor, handle);
        self.next_cursor += 1;
    }

    /// Removes an attempt of which only the logs were left, and returns it.
    pub fn take_forgotten(&mut self, handle: AttemptHandle) -> Option<Forgotten> {
        let (forgotten, cursor) = self.forgotten.remove(&handle)?;
        self.cursors.remove(&cursor);
        self.ages.remove(&(forgotten.failed, forgotten.at, handle));
        self.names.remove(&forgotten.name);
        Some(forgotten)
    }

    /// The forgotten attempts in the order in which their logs go: the oldest first, and all that succeeded
    /// before those that failed.
    pub fn forgotten_in_order(&self) -> impl ExactSizeIterator<Item = AttemptHandle> {
        self.ages.iter().map(|&(_, _, attempt)| attempt)
    }

    /// The attempts that were forgotten from a cursor on, and the cursor of the next one.
    pub fn forgotten_since(&self, cursor: u64) -> (impl Iterator<Item = AttemptHandle>, u64) {
        (self.cursors.range(cursor..).map(|(_, attempt)| *attempt), self.next_cursor)
    }

    /// The forgotten attempts that succeeded, or those that failed, oldest first.
    pub fn by_age(&self, failed: bool) -> impl Iterator<Item = (Timestamp, AttemptHandle)> {
        let first = (failed, Timestamp(0), AttemptHandle(0));
        let last = (failed, Timestamp::FAR, AttemptHandle(u64::MAX));
        self.ages.range(first..=last).map(|&(_, at, attempt)| (at, attempt))
    }

    /// The instants at which live attempts reach their timeout, soonest first; without attempts that were
    /// asked to stop.
    pub fn deadlines(&self) -> impl Iterator<Item = (Boot, AttemptHandle)> {
        self.deadlines.iter().copied()
    }

    /// The leashes of live attempts, shortest first; without attempts that were asked to stop.
    pub fn leashes(&self) -> impl Iterator<Item = (Millis, AttemptHandle)> {
        self.leashes.iter().copied()
    }

    fn watch(&mut self, handle: AttemptHandle, attempt: &Attempt) {
        if !attempt.is_live() {
            return;
        }
        self.live += 1;
        self.starting += usize::from(attempt.state.started.is_none());
        if !attempt.stopping {
            self.deadlines.extend(attempt.deadline().map(|deadline| (deadline, handle)));
            self.leashes.extend(attempt.leash().map(|leash| (leash, handle)));
        }
    }

    fn unwatch(&mut self, handle: AttemptHandle, attempt: &Attempt) {
        if !attempt.is_live() {
            return;
        }
        self.live -= 1;
        self.starting -= usize::from(attempt.state.started.is_none());
        if let Some(deadline) = attempt.deadline() {
            self.deadlines.remove(&(deadline, handle));
        }
        if let Some(leash) = attempt.leash() {
            self.leashes.remove(&(leash, handle));
        }
    }
}
