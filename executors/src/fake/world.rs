//! The simulated host of the fake executor.
//!
//! A `World` stands in for the kernel and for the shims, the processes that supervise real tasks. Nothing is
//! executed: an attempt is just a finish time and a predetermined result. The world outlives the executor
//! that is attached to it, so a test can restart an agent and have it recover its attempts.
//!
//! The world also models disconnect timeouts. The agent records its last contact with the servers in the
//! *contact file*. An attempt with a freeze limit is *frozen* (paused) when that contact is too old, and is
//! killed if it stays frozen for the whole limit. For example, an attempt that would complete at 100 s, but
//! is frozen at 30 s and thawed at 50 s, completes at 120 s. With a freeze limit of 10 s, it ends as
//! `NodeLost` at 40 s.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_shim::clock;
use berth_shim::record::{Contact, DisconnectSpec};
use berth_types::id::AttemptHandle;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{BootTime, Millis, Timestamp};

use crate::executor::{AttemptResult, Event, EventSink, Launch, Program, Recovered};

/// The signal that is reported when a simulated attempt is stopped.
const SIGTERM: i32 = 15;

/// A simulated host. Clones share the same state.
// The mutex stands in for the kernel, whose state real processes and agents also share. It is held only for a
// few map operations.
#[derive(Debug, Clone, Default)]
pub struct World {
    shared: Arc<(Mutex<Inner>, Condvar)>,
}

/// One execution of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Execution {
    pub attempt: AttemptHandle,
    /// See [`Launch::restarts`].
    pub restarts: u32,
    pub started: Timestamp,
    /// When it last ran, or `None` while it is unfinished. For an attempt that was killed while frozen, this is when
    /// it was frozen.
    pub ended: Option<Timestamp>,
    /// True if a stop signal ended it before its work was complete.
    pub stopped: bool,
}

#[derive(Debug, Default)]
struct Inner {
    /// The simulated time, or `None` if the world uses the system clock.
    now: Option<Timestamp>,
    works: BTreeMap<AttemptHandle, Work>,
    /// Running attempts, ordered by finish time.
    ends: BTreeSet<(Timestamp, AttemptHandle)>,
    /// All executions, if history is enabled.
    history: Option<Vec<Execution>>,
    /// The number of executors attached so far. Each is identified by its number, so that one that has been
    /// replaced cannot take its successor's events or detach it.
    generations: u64,
    /// The executor that currently receives events.
    attached: Option<AttachedExecutor>,
    /// Unsent events, at most two per attempt.
    events: VecDeque<Event>,
    contact: Option<ContactFile>,
    thaws: u64,
}

#[derive(Debug)]
struct AttachedExecutor {
    generation: u64,
    sink: EventSink,
    /// True if a thread of the executor collects the events. Otherwise, the world sends them to `sink`
    /// itself.
    threaded: bool,
}

#[derive(Debug)]
struct Work {
    restarts: u32,
    started: Timestamp,
    /// When the work is complete, unless it is frozen first.
    completes: Timestamp,
    /// Set if the attempt is frozen when its disconnect timeout expires. Only the agent enforces other timeouts.
    disconnect: Option<DisconnectSpec>,
    /// When the attempt was frozen, or will be unless the contact file changes. `Timestamp::MAX` means never.
    freezes: Timestamp,
    exit_code: i32,
    output: String,
    end: Option<AttemptResult>,
    /// True if the attached executor has started or recovered this attempt, and therefore receives its
    /// result.
    watched: bool,
}

impl Work {
    /// Returns when the attempt completes, or is killed at its freeze limit.
    fn ends(&self) -> Timestamp {
        match self.disconnect.as_ref().and_then(|spec| spec.freeze_limit_ms) {
            Some(limit_ms) if self.freezes < self.completes => self.freezes + Millis(limit_ms),
            Some(_) | None => self.completes,
        }
    }

    fn end_reason(&self) -> EndReason {
        if self.freezes < self.completes {
            return EndReason::NodeLost;
        }
        match self.exit_code {
            0 => EndReason::Succeeded,
            code => EndReason::FailedExit(code),
        }
    }
}

#[derive(Debug)]
struct ContactFile {
    record: Contact,
    /// The origin of the record's times.
    booted: Timestamp,
}

impl World {
    /// Creates an empty world whose time moves only with [`World::advance`]. It records the history of all
    /// executions.
    pub fn simulated(now: Timestamp) -> World {
        let world = World::default();
        let mut inner = world.lock();
        inner.now = Some(now);
        inner.history = Some(Vec::new());
        drop(inner);
        world
    }

    /// Creates an empty world that uses the system clock.
    pub fn real_time() -> World {
        World::default()
    }

    /// Advances the simulated time to `now`. Attempts that are due by then finish, each timestamped with its
    /// own due time.
    pub fn advance(&self, now: Timestamp) {
        let mut inner = self.lock();
        if let Some(time) = &mut inner.now {
            *time = now.max(*time);
        }

        while let Some(&(ends, attempt)) = inner.ends.first()
            && ends <= now
        {
            let reason = inner.works.get(&attempt).map_or(EndReason::Succeeded, Work::end_reason);
            inner.finish(attempt, reason, ends);
        }
        inner.flush();
    }

    /// Writes the contact file, by which attempts are frozen and thawed as their shims would do it. `now` is the time on
    /// the host's boot clock.
    pub fn write_contact(&self, record: Contact, now: BootTime) {
        let running = self.running();
        let mut inner = self.lock();
        let booted = Timestamp(inner.time().0.saturating_sub(now.0));
        inner.contact = Some(ContactFile { record, booted });

        for attempt in running {
            inner.follow_contact(attempt);
        }
    }

    /// Reads the contact file, which a reboot removes.
    pub fn contact(&self) -> Option<Contact> {
        self.lock().contact.as_ref().map(|file| file.record.clone())
    }

    pub fn frozen(&self) -> Vec<AttemptHandle> {
        let mut attempts = self.running();
        let inner = self.lock();
        attempts.retain(|attempt| inner.works.get(attempt).is_some_and(|work| work.freezes <= inner.time()));
        attempts
    }

    /// Returns how many times an attempt was thawed.
    pub fn thaws(&self) -> u64 {
        self.lock().thaws
    }

    /// Returns the time at which the next attempt is due to finish.
    pub fn next_end(&self) -> Option<Timestamp> {
        self.lock().ends.first().map(|(ends, _)| *ends)
    }

    /// Simulates a power loss: running work disappears without a record, and finished results survive.
    pub fn reboot(&self) {
        let mut inner = self.lock();
        let now = inner.time();
        for (_, attempt) in std::mem::take(&mut inner.ends) {
            inner.record_end(attempt, now, false);
            inner.works.remove(&attempt);
        }
        inner.contact = None;
    }

    /// Returns how many times an attempt was started, or 0 if history is disabled.
    pub fn starts(&self, attempt: AttemptHandle) -> usize {
        self.lock().history.iter().flatten().filter(|execution| execution.attempt == attempt).count()
    }

    /// Returns all executions in start order, or none if history is disabled.
    pub fn history(&self) -> Vec<Execution> {
        self.lock().history.clone().unwrap_or_default()
    }

    /// Returns the [`Launch::restarts`] of an attempt's process, if it has one.
    pub fn process(&self, attempt: AttemptHandle) -> Option<u32> {
        self.lock().works.get(&attempt).filter(|work| work.end.is_none()).map(|work| work.restarts)
    }

    pub fn running(&self) -> Vec<AttemptHandle> {
        self.lock().ends.iter().map(|(_, attempt)| *attempt).collect()
    }

    pub(super) fn attach(&self, sink: EventSink, threaded: bool) -> u64 {
        let mut inner = self.lock();
        inner.detach();
        inner.generations += 1;
        let generation = inner.generations;
        inner.attached = Some(AttachedExecutor { generation, sink, threaded });
        self.shared.1.notify_all();
        generation
    }

    pub(super) fn detach(&self, generation: u64) {
        let mut inner = self.lock();
        if inner.attached.as_ref().is_some_and(|attached| attached.generation == generation) {
            inner.detach();
            self.shared.1.notify_all();
        }
    }

    pub(super) fn start(&self, launch: &Launch) {
        let mut inner = self.lock();
        let attempt = launch.attempt;
        let now = inner.time();
        let restarts = launch.restarts;
        // An attempt may start again only after it has ended, and with a higher restart count.
        let is_duplicate =
            inner.works.get(&attempt).is_some_and(|work| work.end.is_none() || work.restarts >= restarts);

        let rejection = match &launch.params.program {
            Program::Fake { .. } if is_duplicate => Some("the attempt was already started"),
            Program::Fake { runs_for, exit_code, output } => {
                let ends = now + *runs_for;
                let exit_code = *exit_code;
                let output = output.clone();
                let can_freeze = launch.params.freeze_limit.is_some();
                let disconnect = if can_freeze { launch.disconnect_spec() } else { None };
                let work = Work {
                    restarts,
                    started: now,
                    completes: ends,
                    disconnect,
                    freezes: Timestamp::MAX,
                    exit_code,
                    output,
                    end: None,
                    watched: true,
                };

                inner.works.insert(attempt, work);
                inner.ends.insert((ends, attempt));
                inner.follow_contact(attempt);
                if let Some(history) = &mut inner.history {
                    history.push(Execution { attempt, restarts, started: now, ended: None, stopped: false });
                }
                inner.events.push_back(Event::Started { attempt, at: now, ports: Vec::new() });
                None
            }
            Program::Exec { .. } | Program::Python { .. } | Program::Container { .. } | Program::Transfer => {
                Some("the fake executor only runs simulated work")
            }
        };

        if let Some(cause) = rejection {
            let end = end(EndReason::StartFailed(cause.into()), None, now, "");
            inner.events.push_back(Event::Ended { attempt, end });
        }
        self.deliver(&mut inner);
    }

    /// Ends an attempt with a signal, if it is running.
    pub fn stop(&self, attempt: AttemptHandle) {
        self.kill(attempt, EndReason::FailedSignal(SIGTERM));
    }

    /// Ends an attempt with this result, if it is running.
    pub fn kill(&self, attempt: AttemptHandle, reason: EndReason) {
        let mut inner = self.lock();
        let now = inner.time();
        inner.finish(attempt, reason, now);
        self.deliver(&mut inner);
    }

    pub(super) fn remove(&self, attempt: AttemptHandle) {
        let mut inner = self.lock();
        if inner.works.get(&attempt).is_some_and(|work| work.end.is_some()) {
            inner.works.remove(&attempt);
        }
    }

    pub(super) fn recover(&self, known: &[Launch]) -> Vec<Recovered> {
        let mut inner = self.lock();
        let mut found = Vec::new();
        for &Launch { attempt, .. } in known {
            let Some(work) = inner.works.get_mut(&attempt) else { continue };
            found.push(match &work.end {
                Some(end) => Recovered::Ended { attempt, end: end.clone() },
                None => {
                    work.watched = true;
                    Recovered::Running { attempt, started: work.started, ports: Vec::new() }
                }
            });
        }
        found
    }

    /// Drains the events for the executor `generation`. Returns `None` if it is no longer attached.
    pub(super) fn events(&self, generation: u64) -> Option<(EventSink, Vec<Event>)> {
        let mut inner = self.lock();
        let attached = inner.attached.as_ref()?;
        if attached.generation != generation {
            return None;
        }

        let sink = attached.sink.clone();
        Some((sink, inner.events.drain(..).collect()))
    }

    /// Waits for new events, a change of executor or the timeout.
    pub(super) fn wait(&self, generation: u64, time: Duration) {
        let next = self.next_end();
        let inner = self.lock();
        let idle = |inner: &mut Inner| {
            let attached = inner.attached.as_ref().is_some_and(|attached| attached.generation == generation);
            attached && inner.events.is_empty() && inner.ends.first().map(|(ends, _)| *ends) == next
        };
        drop(self.shared.1.wait_timeout_while(inner, time, idle));
    }

    fn deliver(&self, inner: &mut Inner) {
        inner.flush();
        self.shared.1.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.shared.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn time(&self) -> Timestamp {
        self.now.unwrap_or_else(|| Timestamp(clock::wall_ms()))
    }

    /// Recomputes from the contact file when an unfinished attempt freezes. If it is frozen and the new
    /// deadline is in the future, it thaws, and completes later by the time that it has spent frozen.
    fn follow_contact(&mut self, attempt: AttemptHandle) {
        let now = self.time();
        let Some(work) = self.works.get_mut(&attempt) else { return };
        let (Some(spec), Some(contact)) = (&work.disconnect, &self.contact) else { return };
        let deadline = contact.booted + Millis(spec.deadline_ms(&contact.record));
        let is_frozen = work.freezes <= now;
        if is_frozen && deadline <= now {
            return;
        }

        self.ends.remove(&(work.ends(), attempt));
        if is_frozen {
            work.completes = work.completes + now.since(work.freezes);
            self.thaws += 1;
        }
        work.freezes = deadline.max(now);
        self.ends.insert((work.ends(), attempt));
    }

    /// Finishes an attempt if it is running.
    fn finish(&mut self, attempt: AttemptHandle, reason: EndReason, at: Timestamp) {
        let Some(work) = self.works.get_mut(&attempt) else { return };
        if work.end.is_some() {
            return;
        }

        let output = if reason.is_success() { work.output.as_str() } else { "" };
        let end = end(reason, Some(work.started), at, output);
        let stopped = end.stopped;

        work.end = Some(end.clone());
        self.ends.remove(&(work.ends(), attempt));
        if work.watched {
            self.events.push_back(Event::Ended { attempt, end });
        }
        self.record_end(attempt, at, stopped);
    }

    fn record_end(&mut self, attempt: AttemptHandle, at: Timestamp, stopped: bool) {
        let last_ran = self.works.get(&attempt).map_or(at, |work| work.freezes.min(at));

        let mut executions = self.history.iter_mut().flatten().rev();
        let unfinished =
            executions.find(|execution| execution.attempt == attempt && execution.ended.is_none());
        if let Some(execution) = unfinished {
            execution.ended = Some(last_ran);
            execution.stopped = stopped;
        }
    }

    /// Sends as many events as fit in the sink, if the executor has no delivery thread.
    fn flush(&mut self) {
        let Some(AttachedExecutor { sink, threaded: false, .. }) = &self.attached else { return };
        while let Some(event) = self.events.pop_front() {
            if sink.try_send(event.clone()).is_err() {
                self.events.push_front(event);
                return;
            }
        }
    }

    /// Detaches the executor. Running attempts continue, but their results are not sent to any executor.
    fn detach(&mut self) {
        self.attached = None;
        self.events.clear();
        for work in self.works.values_mut() {
            work.watched = false;
        }
    }
}

fn end(reason: EndReason, started: Option<Timestamp>, finished: Timestamp, output: &str) -> AttemptResult {
    // A simulated attempt is killed by a signal only when it is stopped, so a signal implies a stop.
    let stopped = matches!(reason, EndReason::FailedSignal(_));
    let output = output.as_bytes().to_vec();
    AttemptResult {
        started,
        output,
        stopped,
        ..AttemptResult::not_started(reason, FailureSource::Task, finished)
    }
}
