//! Records the entries that every member applies, and checks the invariants at each log index.
//!
//! All simulated servers (the Raft members) share one `History`, which survives their crashes. The first to
//! apply a log index calls `first_applied`, which runs the checks and stores hashes of the entry and the
//! resulting state. Every later application of that index goes to `compare`. A different entry reveals a bug
//! in replication, and a different state reveals nondeterminism.
//!
//! Only the first violation is kept. The event loop collects it after each event.

use std::collections::{BTreeMap, BTreeSet};

use berth_raft::entry::EntryId;
use berth_state::{State, invariants};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Applied, Rejection, Reply};
use berth_types::command::{Command, Envelope};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::id::AttemptHandle;
use berth_types::time::{Millis, Timestamp};

use crate::agent::shutdown::has_counted;
use crate::checks::abandonment::Abandonment;
use crate::checks::erased::Erased;
use crate::checks::fires::Fires;
use crate::checks::pipelines::Successes;
use crate::checks::services::Services;
use crate::checks::usage::Usage;
use crate::counts::Counts;
use crate::options::Options;
use crate::simulation::EPOCH;

/// Every transition is checked, but the full state check is expensive and runs only every this many entries.
/// Corruption persists, so it is still detected a few entries later.
const CHECK_EVERY: u64 = 16;

/// Maximum amount by which the state's time may be ahead of the true time. This allows for one clock being
/// ahead of the others by the largest offset that servers tolerate, and for those other clocks being off by
/// their skew plus half the round-trip time of a clock poll.
const AHEAD_MAX: Millis = Millis(6_000);

/// The log of a restored cluster starts this far after its backup, as in production.
const INDEX_GAP: u64 = 1_000_000_000;

/// The state after a log entry, and the scheduled times that had been decided by then.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) entry: EntryId,
    pub(crate) state: State,
    fires: Fires,
    usage: Usage,
}

/// The term and the hash of an entry, and the hash of the state after it, as first applied by any member.
#[derive(Debug, Clone, Copy)]
struct Record {
    term: u64,
    data: u64,
    state: u128,
}

/// The global history shared by all members.
#[derive(Debug)]
pub(crate) struct History {
    records: BTreeMap<u64, Record>,
    /// The state after the last entry that any member applied.
    latest: State,
    /// The leader of each cluster epoch and term.
    leaders: BTreeMap<(u64, u64), u64>,
    /// The names of the commands that were accepted.
    pub(crate) commands: BTreeSet<&'static str>,
    /// `None` if the scenario has no pipelines.
    successes: Option<Successes>,
    pub(crate) fires: Fires,
    pub(crate) services: Services,
    pub(crate) erased: Erased,
    abandonment: Abandonment,
    usage: Usage,
    /// The attempts that have counted as a success or have used a retry.
    pub(crate) counted_attempts: BTreeSet<AttemptHandle>,
    counts: Counts,
    violation: Option<String>,
    /// The current simulated time in milliseconds.
    now: u64,
    /// A human-readable event log, or `None` if it is disabled.
    log: Option<Vec<String>>,
}

impl History {
    pub(crate) fn new(options: &Options) -> History {
        History {
            records: BTreeMap::new(),
            latest: State::new(),
            leaders: BTreeMap::new(),
            commands: BTreeSet::new(),
            successes: options.has_pipelines().then(Successes::default),
            fires: Fires::default(),
            services: Services::default(),
            erased: Erased::default(),
            abandonment: Abandonment::default(),
            usage: Usage::default(),
            counted_attempts: BTreeSet::new(),
            counts: Counts::default(),
            violation: None,
            now: 0,
            log: options.verbose.then(Vec::new),
        }
    }

    pub(crate) fn set_now(&mut self, now: u64) {
        self.now = now;
    }

    /// Appends a line to the event log.
    pub(crate) fn log_event(&mut self, message: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            log.push(format!("{:>7} {}", self.now, message()));
        }
    }

    pub(crate) fn take_log(&mut self) -> Vec<String> {
        self.log.take().unwrap_or_default()
    }

    pub(crate) fn latest(&self) -> &State {
        &self.latest
    }

    /// The last index that any member applied.
    pub(crate) fn last(&self) -> u64 {
        self.records.keys().next_back().copied().unwrap_or(0)
    }

    pub(crate) fn back_up(&self) -> Backup {
        let index = self.last();
        let entry = EntryId { term: self.records[&index].term, index };
        Backup { entry, state: self.latest.clone(), fires: self.fires.back_up(), usage: self.usage.clone() }
    }

    /// Starts the history of a restored cluster, and returns the initial position of its log.
    pub(crate) fn continue_from(&mut self, backup: Backup) -> EntryId {
        self.log_event(|| format!("the cluster is restored from {:?}", backup.entry));
        let entry = EntryId { term: backup.entry.term + 1, index: backup.entry.index + INDEX_GAP };
        self.store(entry, &[], &backup.state);

        self.latest = backup.state;
        self.fires = backup.fires;
        self.usage = backup.usage;
        entry
    }

    pub(crate) fn contains(&self, index: u64) -> bool {
        self.records.contains_key(&index)
    }

    /// Returns the counters derived from the log.
    pub(crate) fn counts(&self) -> Counts {
        let leaders = u64::try_from(self.leaders.len()).expect("a count fits 64 bits");
        Counts { leader_changes: leaders.saturating_sub(1), ..self.counts }
    }

    pub(crate) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }

    /// Records an entry that is applied for the first time, and checks the transition.
    pub(crate) fn first_applied(
        &mut self,
        entry: EntryId,
        data: &[u8],
        before: &State,
        after: &State,
        applied: &Applied,
    ) {
        self.store(entry, data, after);
        self.counts.entries += 1;
        self.erased.record(before, after);

        let command = Envelope::decode(data).map(|envelope| envelope.command);
        self.log_event(|| format!("log {} {}: {command:?} -> {applied:?}", entry.term, entry.index));

        for event in &applied.events {
            self.count(event, after);
            if let StateEvent::AttemptEnded { attempt, .. } = *event
                && has_counted(before, after, attempt)
            {
                self.counted_attempts.insert(attempt);
            }
        }

        if let Ok(Command::Report(_)) = &command {
            self.count_rejected_report(&applied.reply);
        }
        if let Ok(command) = &command
            && !matches!(applied.reply, Reply::Rejected(_))
        {
            self.commands.insert(command.variant_name());
        }

        self.abandonment.advance(before, self.now);
        if let Ok(Command::AbandonAttempts { node, .. }) = &command
            && let Err(message) = self.abandonment.check(*node, before, after)
        {
            self.record_violation(format!("at log index {}: {message}", entry.index));
        }

        let full_check = entry.index.is_multiple_of(CHECK_EVERY);
        let result = invariants::check_transition(before, after)
            .and_then(|()| if full_check { invariants::check(after) } else { Ok(()) });
        let time = self.check_time_not_ahead(after);
        let fires = time.and_then(|()| self.fires.check(before, after, &applied.events));
        let services = self.services.check(after, &mut self.counts);
        let repeated = self
            .successes
            .as_mut()
            .and_then(|successes| successes.check(before, after, &applied.events).err());

        let broken_invariant = result.err().map(|violation| violation.to_string());
        if let Some(message) = services.err().or(broken_invariant).or(fires.err()).or(repeated) {
            self.record_violation(format!(
                "at log index {}: {message}\n  {command:?} -> {applied:?}",
                entry.index
            ));
        }

        let has_usage_changed = self.usage.record(before, after, command.as_ref().ok(), &applied.events);
        if (has_usage_changed || full_check)
            && let Err(message) = self.usage.check(after)
        {
            self.record_violation(format!("at log index {}: {message}", entry.index));
        }
        self.latest = after.clone();
    }

    /// Checks that the state's time is never in the future, regardless of the servers' clocks, so that
    /// nothing fires early.
    fn check_time_not_ahead(&self, after: &State) -> Result<(), String> {
        let true_time = Timestamp(EPOCH + self.now);
        if after.time() > true_time + AHEAD_MAX {
            return Err(format!("state time is ahead by {}", after.time().since(true_time)));
        }
        Ok(())
    }

    /// Records the first entry of a term, which no member had applied before.
    pub(crate) fn first_term_start(&mut self, entry: EntryId, state: &State) {
        self.store(entry, &[], state);
    }

    fn store(&mut self, entry: EntryId, data: &[u8], after: &State) {
        let record = Record { term: entry.term, data: hash(data), state: after.hash() };
        self.records.insert(entry.index, record);
    }

    /// Compares an entry with the one applied by another member, or by an earlier process of this member.
    pub(crate) fn compare(&mut self, entry: EntryId, data: &[u8], after: &State) {
        let Some(known) = self.records.get(&entry.index).copied() else { return };
        if known.term != entry.term || known.data != hash(data) {
            self.record_violation(format!("members applied different entries at log index {}", entry.index));
        }
        if known.state != after.hash() {
            self.record_violation(format!("members have different states after log index {}", entry.index));
        }
    }

    /// Checks a state that was restored from a snapshot.
    pub(crate) fn restored(&mut self, applied: EntryId, state: &State) {
        // Membership changes are not state machine entries, so compare with the last entry before them.
        let Some((_, known)) = self.records.range(..=applied.index).next_back() else { return };
        if known.state != state.hash() {
            self.record_violation(format!(
                "the snapshot at log index {} restored to a different state",
                applied.index
            ));
        }
    }

    /// Checks that each term has only one leader.
    pub(crate) fn record_leader(&mut self, term: u64, member: u64) {
        let epoch = self.latest.tables().header.cluster_epoch;
        let known = *self.leaders.entry((epoch, term)).or_insert(member);
        if known != member {
            self.record_violation(format!("two leaders in term {term}: {known} and {member}"));
        }
    }

    pub(crate) fn record_violation(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    fn count_rejected_report(&mut self, reply: &Reply) {
        match reply {
            Reply::Rejected(Rejection::StaleEpoch) => self.counts.fenced_reports += 1,
            Reply::Rejected(Rejection::ReportMissing { .. }) => self.counts.missing_reports += 1,
            _ => {}
        }
    }

    fn count(&mut self, event: &StateEvent, after: &State) {
        let counts = &mut self.counts;
        match event {
            StateEvent::NodeLost(_) => counts.lost_nodes += 1,
            StateEvent::TaskBackoff { .. } => counts.retries += 1,
            StateEvent::RunCreated { run, .. } => {
                counts.runs += 1;
                counts.child_runs += u64::from(
                    after.tables().runs().get(*run).is_some_and(|run| run.cause.parent().is_some()),
                );
            }
            StateEvent::FireDecided { .. } => counts.fires += 1,
            StateEvent::AttemptPlaced { attempt, .. } => {
                counts.attempts += 1;
                counts.adopted_attempts +=
                    u64::from(after.restore().is_some_and(|restore| restore.lost().contains(attempt)));

                let task = after.task_spec(after.step_of_attempt(*attempt));
                counts.service_restarts +=
                    u64::from(task.service.is_some() && after.attempt(*attempt).number > 1);
                counts.permits += u64::from(!task.placement.semaphores.is_empty());
            }
            StateEvent::RunRetried { .. } => counts.retried_runs += 1,
            StateEvent::AttemptStopping { attempt, .. } => {
                counts.preemptions += u64::from(after.tables().preemptions().get(attempt).is_some())
            }
            StateEvent::TenantApplied(_)
            | StateEvent::JobApplied { .. }
            | StateEvent::JobStopped(_)
            | StateEvent::JobPaused(_)
            | StateEvent::JobDeleted(_)
            | StateEvent::RunCancelling(_)
            | StateEvent::RunUpdated(_)
            | StateEvent::StepUpdated(_)
            | StateEvent::SemaphoreChanged
            | StateEvent::ServiceChanged(_)
            | StateEvent::LeaderChanged { .. }
            | StateEvent::HealthChanged { .. }
            | StateEvent::RunEnded { .. }
            | StateEvent::StepOpened(_)
            | StateEvent::StepEnded(_)
            | StateEvent::TaskReady(_)
            | StateEvent::TaskEnded(_)
            | StateEvent::AttemptStarted { .. }
            | StateEvent::AttemptEnded { .. }
            | StateEvent::NodeRegistered { .. }
            | StateEvent::NodeDrainChanged(_)
            | StateEvent::NodeHealthChanged(_)
            | StateEvent::PoolApplied
            | StateEvent::VolumeRemoved(_)
            | StateEvent::NodeRemoved(_)
            | StateEvent::RunCompacted { .. } => {}
        }
    }
}

/// FNV-1a, 64 bits.
fn hash(data: &[u8]) -> u64 {
    data.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
