use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_raft::entry::EntryId;
use berth_raft::machine::{Observer, StateMachine};
use berth_scheduler::raft_log::state_machine::Machine;
use berth_scheduler::raft_log::views::{Publisher, Views};
use berth_state::State;
use berth_types::command::event::Event;
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{Command, Envelope, Origin};
use berth_types::id::RequestId;
use berth_types::time::Timestamp;

use crate::baseline::core_nanos;
use crate::report::row::Distribution;

/// Commands that are applied before a view is published.
pub(crate) const BATCH: usize = 64;

/// The production state machine and its input. Commands go in encoded, as they come from the log.
pub(crate) struct Feed {
    machine: Machine,
    publisher: Publisher,
    /// Keeps the view of the readers alive, as in a server.
    _views: Views,
    index: u64,
    now: Timestamp,
}

/// What was applied, and how fast.
#[derive(Debug, Default)]
pub(crate) struct Measured {
    commands: usize,
    transitions: u64,
    bytes: usize,
    busy: Duration,
    core_nanos: u64,
    spans: Vec<Duration>,
}

impl Feed {
    pub(crate) fn new() -> Feed {
        let (publisher, views) = Publisher::new();
        Feed {
            machine: Machine::new(),
            publisher,
            _views: views,
            index: 0,
            now: Timestamp(1_700_000_000_000),
        }
    }

    pub(crate) fn state(&self) -> &State {
        self.machine.state()
    }

    /// The time of the next command.
    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    pub(crate) fn machine(&self) -> &Machine {
        &self.machine
    }

    pub(crate) fn applied(&self) -> EntryId {
        EntryId { term: 1, index: self.index }
    }

    /// Lets time pass until an instant.
    pub(crate) fn pass(&mut self, until: Timestamp) {
        self.now = self.now.max(until);
    }

    /// Applies commands in batches, each command one millisecond after the one before. Measures only
    /// decoding, applying and publishing. Returns all events.
    pub(crate) fn apply(
        &mut self,
        commands: &[(Option<RequestId>, Command)],
        measured: &mut Measured,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for batch in commands.chunks(BATCH) {
            let entries: Vec<Vec<u8>> =
                batch.iter().map(|(key, command)| self.encode(*key, command)).collect();
            let outcomes = self.apply_batch(&entries, measured);
            for (_, applied) in outcomes {
                let done = match &applied.reply {
                    Reply::Placed { refused } => refused.is_empty(),
                    Reply::Refused(_) => false,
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

    fn apply_batch(&mut self, entries: &[Vec<u8>], measured: &mut Measured) -> Vec<(EntryId, Arc<Applied>)> {
        let mut outcomes = Vec::with_capacity(entries.len());
        let core = core_nanos();
        let began = Instant::now();
        let mut last = began;
        for (at, entry) in entries.iter().enumerate() {
            self.index += 1;
            let id = EntryId { term: 1, index: self.index };
            outcomes.push((id, self.machine.apply(id, entry).expect("this release wrote the entry")));
            // The proposer of the last command in a batch also waits for the view.
            if at + 1 == entries.len() {
                self.publisher.on_batch(&self.machine, id, &outcomes);
            }
            let now = Instant::now();
            measured.spans.push(now - last);
            last = now;
        }
        measured.busy += last - began;
        measured.core_nanos += core_nanos() - core;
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
            feature_level: berth_types::encoding::level::KNOWN,
            cluster_epoch: 1,
            term: 1,
            time: self.now,
            request,
            actor: actor.to_owned(),
            origin,
            command: command.clone(),
            from: String::new(),
            deed: None,
        };
        envelope.encode()
    }
}

/// Returns true when a task was placed, started, ended, or may be placed again.
fn is_transition(event: &Event) -> bool {
    matches!(
        event,
        Event::AttemptPlaced { .. }
            | Event::AttemptStarted { .. }
            | Event::TaskBackoff { .. }
            | Event::TaskReady(_)
            | Event::TaskEnded(_)
    )
}

impl Measured {
    pub(crate) fn commands(&self) -> usize {
        self.commands
    }

    /// Transitions a second.
    pub(crate) fn rate(&self) -> f64 {
        self.transitions as f64 / self.busy.as_secs_f64()
    }

    /// Transitions a second, without the time in which other processes had the core.
    pub(crate) fn rate_of_core(&self) -> f64 {
        self.transitions as f64 / (self.core_nanos as f64 / 1e9)
    }

    pub(crate) fn latencies(&self) -> Distribution {
        Distribution::of(self.spans.clone())
    }

    /// The p99.9 of all commands, in seconds.
    pub(crate) fn slowest_thousandth(&self) -> f64 {
        self.latencies().per_mille(999).as_secs_f64()
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let a_second = self.commands as f64 / self.busy.as_secs_f64();
        let bytes = self.bytes / self.commands.max(1);
        write!(
            f,
            "{} of {bytes} B, {} transitions in {:.2} s: {a_second:.0} commands/s, {:.0} transitions/s",
            self.commands,
            self.transitions,
            self.busy.as_secs_f64(),
            self.rate(),
        )
    }
}
