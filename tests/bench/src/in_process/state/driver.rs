//! Applies commands to the production state machine, and measures how long they take.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_raft::entry::EntryId;
use berth_raft::machine::{Observer, StateMachine};
use berth_scheduler::raft_log::state_machine::ClusterStateMachine;
use berth_scheduler::raft_log::views::{Publisher, Views};
use berth_state::State;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{Command, Envelope, Origin};
use berth_types::id::RequestId;
use berth_types::time::Timestamp;

use crate::baseline::thread_cpu_nanos;
use crate::report::row::Distribution;

/// Number of commands applied between two published state views.
pub(crate) const BATCH: usize = 64;

/// Drives the production state machine with encoded commands, as the Raft log does.
pub(crate) struct Driver {
    machine: ClusterStateMachine,
    publisher: Publisher,
    /// Keeps the published view alive, as readers do in a real server.
    _views: Views,
    index: u64,
    now: Timestamp,
}

/// Counts and timings of applied commands.
#[derive(Debug, Default)]
pub(crate) struct Measurement {
    commands: usize,
    transitions: u64,
    bytes: usize,
    busy: Duration,
    cpu_nanos: u64,
    latencies: Vec<Duration>,
}

impl Driver {
    pub(crate) fn new() -> Driver {
        let (publisher, views) = Publisher::new();
        let mut driver = Driver {
            machine: ClusterStateMachine::new(),
            publisher,
            _views: views,
            index: 0,
            // An arbitrary start: 2023-11-14 22:13:20 UTC.
            now: Timestamp(1_700_000_000_000),
        };

        // The benchmarks put more into one tenant than its default share allows.
        driver.apply(&[(None, Command::SetStateMemory { bytes: 1 << 40 })], &mut Measurement::default());
        driver
    }

    pub(crate) fn state(&self) -> &State {
        self.machine.state()
    }

    /// Returns the simulated time.
    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    pub(crate) fn machine(&self) -> &ClusterStateMachine {
        &self.machine
    }

    pub(crate) fn applied(&self) -> EntryId {
        EntryId { term: 1, index: self.index }
    }

    /// Advances the simulated time.
    pub(crate) fn advance_to(&mut self, until: Timestamp) {
        self.now = self.now.max(until);
    }

    /// Applies commands in batches, one simulated millisecond apart, and returns their events. Only decoding,
    /// applying and publishing are timed.
    pub(crate) fn apply(
        &mut self,
        commands: &[(Option<RequestId>, Command)],
        measured: &mut Measurement,
    ) -> Vec<StateEvent> {
        let mut events = Vec::new();
        for batch in commands.chunks(BATCH) {
            let entries: Vec<Vec<u8>> =
                batch.iter().map(|(key, command)| self.encode(*key, command)).collect();
            let outcomes = self.apply_batch(&entries, measured);
            for (_, applied) in outcomes {
                let done = match &applied.reply {
                    Reply::Placed { rejected: refused } => refused.is_empty(),
                    Reply::Rejected(_) => false,
                    _ => true,
                };
                assert!(done, "{:?}", applied.reply);
                events.extend_from_slice(&applied.events);
            }
        }

        measured.commands += commands.len();
        measured.transitions += events.iter().filter(|event| is_transition(event)).count() as u64;
        events
    }

    fn apply_batch(
        &mut self,
        entries: &[Vec<u8>],
        measured: &mut Measurement,
    ) -> Vec<(EntryId, Arc<Applied>)> {
        let mut outcomes = Vec::with_capacity(entries.len());
        let cpu_before = thread_cpu_nanos();
        let started = Instant::now();
        let mut last = started;

        for (at, entry) in entries.iter().enumerate() {
            self.index += 1;
            let id = EntryId { term: 1, index: self.index };
            let applied = self.machine.apply(id, entry).expect("the entry was written by this release");
            outcomes.push((id, applied));

            // The last command's latency includes publishing the view.
            if at + 1 == entries.len() {
                self.publisher.on_batch(&self.machine, id, &outcomes);
            }
            let now = Instant::now();
            measured.latencies.push(now - last);
            last = now;
        }

        measured.busy += last - started;
        measured.cpu_nanos += thread_cpu_nanos() - cpu_before;
        measured.bytes += entries.iter().map(Vec::len).sum::<usize>();
        outcomes
    }

    fn encode(&mut self, request: Option<RequestId>, command: &Command) -> Vec<u8> {
        self.now = Timestamp(self.now.0 + 1);
        let (actor, origin) = match command {
            Command::Report(_) | Command::RegisterNode(_) => ("agent", Origin::Agent),
            Command::Place(_) | Command::Advance => ("leader", Origin::Leader),
            _ => ("ann", Origin::Client),
        };

        let envelope = Envelope {
            feature_level: berth_types::encoding::level::MAX_SUPPORTED,
            cluster_epoch: 1,
            term: 1,
            time: self.now,
            request,
            actor: actor.to_owned(),
            origin,
            command: command.clone(),
            from: String::new(),
            audit_event: None,
        };
        envelope.encode()
    }
}

/// Returns true if a task was placed, started, finished or requeued.
fn is_transition(event: &StateEvent) -> bool {
    matches!(
        event,
        StateEvent::AttemptPlaced { .. }
            | StateEvent::AttemptStarted { .. }
            | StateEvent::TaskBackoff { .. }
            | StateEvent::TaskReady(_)
            | StateEvent::TaskEnded(_)
    )
}

impl Measurement {
    pub(crate) fn commands(&self) -> usize {
        self.commands
    }

    /// Returns the transitions per second.
    pub(crate) fn rate(&self) -> f64 {
        self.transitions as f64 / self.busy.as_secs_f64()
    }

    /// Returns the transitions per second of thread CPU time, which excludes time spent descheduled.
    pub(crate) fn cpu_rate(&self) -> f64 {
        self.transitions as f64 / (self.cpu_nanos as f64 / 1e9)
    }

    pub(crate) fn latencies(&self) -> Distribution {
        Distribution::new(self.latencies.clone())
    }

    /// Returns the p99.9 command latency in seconds.
    pub(crate) fn p999_secs(&self) -> f64 {
        self.latencies().per_mille(999).as_secs_f64()
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let per_second = self.commands as f64 / self.busy.as_secs_f64();
        let bytes = self.bytes / self.commands.max(1);
        write!(
            f,
            "{} of {bytes} B, {} transitions in {:.2} s: {per_second:.0} commands/s, {:.0} transitions/s",
            self.commands,
            self.transitions,
            self.busy.as_secs_f64(),
            self.rate(),
        )
    }
}
