//! Records the entries that every member applies, and checks the invariants at each log index.

use std::collections::BTreeMap;

use berth_raft::entry::EntryId;
use berth_state::{State, invariants};
use berth_types::command::event::Event;
use berth_types::command::reply::{Applied, Refusal, Reply};
use berth_types::command::{Command, Envelope};
use berth_types::time::{Millis, Timestamp};

use crate::checks::fires::Fires;
use crate::counts::Counts;
use crate::simulation::EPOCH;

/// Every step from one state to the next is checked. The whole state is checked only at every index that is a
/// multiple of this number, because that takes long. An error in a state stays there, so it is found a few
/// entries later.
const CHECK_EVERY: u64 = 16;

/// How far state time may be ahead of the true time. One clock may be ahead of the others by a limit; the
/// others may be wrong by their skew, and by half the round trip in which they were compared.
const AHEAD_MAX: Millis = Millis(6_000);

/// An entry as the first member applied it.
#[derive(Debug, Clone, Copy)]
struct Record {
    term: u64,
    data: u64,
    state: u128,
}

/// The one history that all members share.
#[derive(Debug)]
pub(crate) struct History {
    records: BTreeMap<u64, Record>,
    /// The state after the last entry that any member applied.
    latest: State,
    leaders: BTreeMap<u64, u64>,
    fires: Fires,
    counts: Counts,
    violation: Option<String>,
    /// Simulated milliseconds.
    now: u64,
    /// What happened, as text for people; `None` when the options do not ask for it.
    story: Option<Vec<String>>,
}

impl History {
    pub(crate) fn new(tells_story: bool) -> History {
        History {
            records: BTreeMap::new(),
            latest: State::new(),
            leaders: BTreeMap::new(),
            fires: Fires::default(),
            counts: Counts::default(),
            violation: None,
            now: 0,
            story: tells_story.then(Vec::new),
        }
    }

    pub(crate) fn now_is(&mut self, now: u64) {
        self.now = now;
    }

    /// Adds a line to the story.
    pub(crate) fn tell(&mut self, what: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            story.push(format!("{:>7} {}", self.now, what()));
        }
    }

    pub(crate) fn take_story(&mut self) -> Vec<String> {
        self.story.take().unwrap_or_default()
    }

    pub(crate) fn latest(&self) -> &State {
        &self.latest
    }

    /// The last index that any member applied.
    pub(crate) fn last(&self) -> u64 {
        self.records.keys().next_back().copied().unwrap_or(0)
    }

    pub(crate) fn knows(&self, index: u64) -> bool {
        self.records.contains_key(&index)
    }

    /// The counts that come from the log.
    pub(crate) fn counts(&self) -> Counts {
        let leaders = u64::try_from(self.leaders.len()).expect("a count fits 64 bits");
        Counts { leader_changes: leaders.saturating_sub(1), ..self.counts }
    }

    pub(crate) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }

    /// Records an entry that no member had applied before, and checks the step.
    pub(crate) fn first_applied(
        &mut self,
        entry: EntryId,
        data: &[u8],
        before: &State,
        after: &State,
        applied: &Applied,
    ) {
        self.keep(entry, data, after);
        self.counts.entries += 1;
        self.tell(|| {
            let command = Envelope::decode(data).map(|envelope| envelope.command);
            format!("log {} {}: {command:?} -> {applied:?}", entry.term, entry.index)
        });
        for event in &applied.events {
            self.count(event, after);
        }
        if let Reply::Refused(refusal) = &applied.reply {
            self.count_refusal(data, refusal);
        }
        let whole = entry.index.is_multiple_of(CHECK_EVERY);
        let broken = invariants::check_step(before, after)
            .and_then(|()| if whole { invariants::check(after) } else { Ok(()) });
        let time = self.time_is_not_ahead(after);
        let fires = time.and_then(|()| self.fires.look(before, after, &applied.events));
        if let Some(what) = broken.err().map(|broken| broken.to_string()).or(fires.err()) {
            self.violate(format!("at log index {}: {what}", entry.index));
        }
        self.latest = after.clone();
    }

    /// Checks that state time is not in the future, whatever the servers' clocks show, so that nothing fires
    /// early.
    fn time_is_not_ahead(&self, after: &State) -> Result<(), String> {
        let (most, is) = (Timestamp(EPOCH + self.now) + AHEAD_MAX, after.time());
        match is <= most {
            true => Ok(()),
            false => Err(format!("state time is ahead by {}", is.since(most - AHEAD_MAX))),
        }
    }

    /// Records the first entry of a term, which no member had applied before.
    pub(crate) fn first_term_start(&mut self, entry: EntryId, state: &State) {
        self.keep(entry, &[], state);
    }

    fn keep(&mut self, entry: EntryId, data: &[u8], after: &State) {
        let record = Record { term: entry.term, data: hash(data), state: after.hash() };
        self.records.insert(entry.index, record);
    }

    /// Compares an entry with what another member, or an earlier process of this one, applied.
    pub(crate) fn compare(&mut self, entry: EntryId, data: &[u8], after: &State) {
        let Some(known) = self.records.get(&entry.index).copied() else { return };
        if (known.term, known.data) != (entry.term, hash(data)) {
            self.violate(format!("log index {} holds another entry on another member", entry.index));
        }
        if known.state != after.hash() {
            self.violate(format!("members differ in their state after log index {}", entry.index));
        }
    }

    /// Checks a state that was restored from a snapshot.
    pub(crate) fn restored(&mut self, applied: EntryId, state: &State) {
        // Changes of the membership are not entries of the state machine, so the state before them is the
        // same.
        let Some((_, known)) = self.records.range(..=applied.index).next_back() else { return };
        if known.state != state.hash() {
            self.violate(format!("the snapshot of log index {} restores to another state", applied.index));
        }
    }

    /// Checks that each term has only one leader.
    pub(crate) fn leads(&mut self, term: u64, member: u64) {
        let known = *self.leaders.entry(term).or_insert(member);
        if known != member {
            self.violate(format!("two members lead in term {term}: {known} and {member}"));
        }
    }

    pub(crate) fn violate(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    fn count_refusal(&mut self, data: &[u8], refusal: &Refusal) {
        let count = match refusal {
            Refusal::StaleEpoch => &mut self.counts.fenced_reports,
            Refusal::ReportMissing { .. } => &mut self.counts.missing_reports,
            _ => return,
        };
        let command = Envelope::decode(data).map(|envelope| envelope.command);
        *count += u64::from(matches!(command, Ok(Command::Report(_))));
    }

    fn count(&mut self, event: &Event, after: &State) {
        let counts = &mut self.counts;
        match event {
            Event::NodeLost(_) => counts.lost_nodes += 1,
            Event::TaskBackoff { .. } => counts.retries += 1,
            Event::RunCreated { .. } => counts.runs += 1,
            Event::FireDecided { .. } => counts.fires += 1,
            Event::AttemptPlaced { .. } => counts.attempts += 1,
            Event::RunRetried { .. } => counts.retried_runs += 1,
            Event::AttemptStopping { attempt, .. } => {
                counts.preemptions += u64::from(after.tables().preemptions.get(attempt).is_some())
            }
            Event::TenantApplied(_)
            | Event::JobApplied { .. }
            | Event::JobStopped(_)
            | Event::JobPaused(_)
            | Event::JobDeleted(_)
            | Event::RunCancelling(_)
            | Event::RunEnded { .. }
            | Event::StepOpened(_)
            | Event::StepEnded(_)
            | Event::TaskReady(_)
            | Event::TaskEnded(_)
            | Event::AttemptStarted { .. }
            | Event::AttemptEnded { .. }
            | Event::NodeRegistered { .. }
            | Event::NodeDrain(_)
            | Event::NodeTrouble(_)
            | Event::PoolApplied
            | Event::VolumeRemoved(_)
            | Event::NodeRemoved(_)
            | Event::RunCollapsed { .. } => {}
        }
    }
}

/// FNV-1a, 64 bits.
fn hash(data: &[u8]) -> u64 {
    data.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
