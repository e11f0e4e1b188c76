//! Writes every entry that this process applies, and the state hash after it, to files in `$BERTH_RECORD`.
//!
//! `record.sh` adds this module to a copy of a release's state machine. It is not part of Berth. The format is described in
//! `scheduler/state/src/apply/tests/releases/log.rs`.
//!
//! Tests apply entries to several states, and change states behind the back of `apply`. An entry therefore continues the log
//! whose last hash is that of the state before the entry. If there is none, it begins a new log with a snapshot.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use berth_types::command::Envelope;
use berth_types::command::reply::Applied;
use berth_types::encoding::level;
use berth_types::id::EntryId;

use crate::store::Limits;
use crate::{State, snapshot};

/// Bounds what one test records, so that property tests do not fill the disk.
const ENTRIES_PER_THREAD_MAX: usize = 20_000;
const LOGS_PER_THREAD_MAX: usize = 200;

pub(crate) type Transition = fn(&mut State, EntryId, Envelope) -> Applied;

struct Log {
    path: String,
    limits: Limits,
    state: State,
}

#[derive(Default)]
struct Recorder {
    /// The logs by their last hash.
    open: BTreeMap<u128, Log>,
    logs: usize,
    /// The entries recorded so far. Simulated servers all apply the same ones.
    seen: BTreeSet<[u8; 32]>,
}

static NEXT_LOG: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static RECORDER: RefCell<Recorder> = RefCell::default();
}

pub(crate) fn record(tag: u8, run: Transition, state: &mut State, entry: EntryId, envelope: Envelope) -> Applied {
    let Ok(directory) = std::env::var("BERTH_RECORD") else { return run(state, entry, envelope) };

    let before = state.clone();
    let mut payload = [entry.term.to_le_bytes(), entry.index.to_le_bytes()].concat();
    let encoded = envelope.encode();
    let could_be_in_a_log = Envelope::decode(&encoded).is_ok_and(|decoded| decoded == envelope);
    payload.extend(encoded);
    let applied = run(state, entry, envelope);

    // The rules of higher levels are not released.
    if could_be_in_a_log && state.tables.header.feature_level <= level::MAX_SUPPORTED {
        RECORDER.with_borrow_mut(|recorder| recorder.append(&directory, tag, &payload, &before, state));
    }
    applied
}

impl Recorder {
    fn append(&mut self, directory: &str, tag: u8, payload: &[u8], before: &State, after: &State) {
        let identity = [&before.hash().to_le_bytes(), payload, describe(&before.limits).as_bytes()].concat();
        if self.seen.len() >= ENTRIES_PER_THREAD_MAX || !self.seen.insert(blake3::hash(&identity).into()) {
            return;
        }

        let mut log = match self.open.remove(&before.hash()) {
            Some(log) => log,
            None if self.logs < LOGS_PER_THREAD_MAX => self.begin(directory, before),
            None => return,
        };
        if describe(&log.limits) != describe(&before.limits) {
            log.limits = before.limits;
            log.write(b'L', describe(&log.limits).as_bytes());
        }
        log.write(tag, payload);
        log.write(b'H', &after.hash().to_le_bytes());
        log.state = after.clone();
        self.open.insert(after.hash(), log);
    }

    fn begin(&mut self, directory: &str, state: &State) -> Log {
        self.logs += 1;
        let test = std::thread::current().name().unwrap_or("seed").to_owned();
        let path = format!("{directory}/{test}.{:06}", NEXT_LOG.fetch_add(1, Ordering::Relaxed));
        let log = Log { path, limits: Limits::PRODUCTION, state: state.clone() };
        log.write(b'P', describe(&Limits::PRODUCTION).as_bytes());
        log.write_snapshot(b'S');
        log
    }
}

impl Log {
    fn write(&self, tag: u8, payload: &[u8]) {
        let length = u32::try_from(payload.len()).unwrap().to_le_bytes();
        let mut file = File::options().create(true).append(true).open(&self.path).unwrap();
        file.write_all(&[&[tag][..], &length, payload].concat()).unwrap();
    }

    fn write_snapshot(&self, tag: u8) {
        snapshot::encode(&self.state.tables).for_each(|chunk| self.write(tag, &chunk));
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.write_snapshot(b'F');
    }
}

fn describe(limits: &Limits) -> String {
    let Limits {
        transitions,
        queued_requests,
        link_transitions,
        array,
        summaries_per_job,
        outcomes_per_job,
        outcomes_per_upstream_job,
        removed,
        notifications,
        audit_bytes,
        trigger_events,
        time_gap,
    } = limits;
    format!(
        "transitions={transitions} queued_requests={queued_requests} link_transitions={link_transitions} \
         array={array} summaries_per_job={summaries_per_job} outcomes_per_job={outcomes_per_job} \
         outcomes_per_upstream_job={outcomes_per_upstream_job} removed={removed} notifications={notifications} \
         audit_bytes={audit_bytes} trigger_events={trigger_events} time_gap={}",
        time_gap.0
    )
}
