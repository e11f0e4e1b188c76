//! The Raft state machine: decodes log entries and applies them to the cluster state.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_raft::entry::EntryId;
use berth_raft::machine::{CHUNK_BYTES_MAX, RestoreError, StateMachine, TooOldError, View};
use berth_state::apply::{apply, poison};
use berth_state::{State, snapshot};
use berth_types::command::reply::Applied;
use berth_types::command::{Command, Envelope};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::encoding::level;
use berth_types::id;

use super::{poison_entries, run_logging};

/// The state hash is recorded at every log index that is a multiple of this number, so that members can
/// compare their states.
pub const HASH_INTERVAL: u64 = 10_000;
/// Number of recorded hashes to retain.
const HASHES_RETAINED: usize = 16;

/// The cluster state, with its most recent hashes.
#[derive(Debug, Clone)]
pub struct ClusterStateMachine {
    state: State,
    hashes: Arc<VecDeque<(u64, u128)>>,
}

impl ClusterStateMachine {
    pub fn new() -> ClusterStateMachine {
        ClusterStateMachine { state: State::new(), hashes: Arc::default() }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the latest recorded `(index, hash)`.
    pub fn checkpoint(&self) -> Option<(u64, u128)> {
        self.hashes.back().copied()
    }

    /// Returns the recorded `(index, hash)` pairs, oldest first.
    pub fn hashes(&self) -> Arc<VecDeque<(u64, u128)>> {
        Arc::clone(&self.hashes)
    }

    fn record_hash(&mut self, index: u64) {
        let hashes = Arc::make_mut(&mut self.hashes);
        if hashes.len() == HASHES_RETAINED {
            hashes.pop_front();
        }
        hashes.push_back((index, self.state.hash()));
    }

    fn record_hash_if_due(&mut self, index: u64) {
        if index.is_multiple_of(HASH_INTERVAL) {
            self.record_hash(index);
        }
    }

    /// Logs an error if this member's state differs from the leader's. The member keeps running, because only
    /// a majority can tell which state is wrong. If it stopped, one leader with a bad state could stop all
    /// other members, again after every restart.
    fn check_hash(&self, index: u64, expected: u128) {
        if self.hashes.iter().any(|(at, hash)| *at == index && *hash != expected) {
            tracing::error!(log.index = index, "this server's state differs from the leader's");
        }
    }
}

impl From<State> for ClusterStateMachine {
    fn from(state: State) -> ClusterStateMachine {
        ClusterStateMachine { state, hashes: Arc::default() }
    }
}

impl Default for ClusterStateMachine {
    fn default() -> Self {
        ClusterStateMachine::new()
    }
}

impl StateMachine for ClusterStateMachine {
    type Outcome = Arc<Applied>;
    type View = StateView;

    fn apply(&mut self, entry: EntryId, data: &[u8]) -> Result<Arc<Applied>, TooOldError> {
        // Entries are checksummed, so a decode failure means that a newer release wrote the entry. Skipping
        // it would make this member's state diverge.
        let envelope = Envelope::decode(data)
            .map_err(|error| TooOldError(format!("cannot decode entry {} ({error})", entry.index)))?;
        let command = envelope.command.variant_name();
        let _span = tracing::debug_span!("raft.apply", index = entry.index, command).entered();

        // A higher feature level may change the behavior of existing commands, so stop here if this release
        // does not support it.
        if let Command::RaiseLevel(level) = envelope.command {
            ClusterStateMachine::check_level(level)?;
        }
        if let Command::CheckHash { index, hash } = envelope.command {
            self.check_hash(index, hash);
        }

        // The Raft crate and the state crate are independent, so each has its own `EntryId`.
        let entry_id = id::EntryId { term: entry.term, index: entry.index };
        let confirms_skip = matches!(envelope.command, Command::ConfirmSkip { .. });

        // Debug logging compares the states before and after, so only then are they copied.
        let traced = run_logging::is_enabled().then(|| (self.state.clone(), envelope.command.clone()));
        let applied = apply(&mut self.state, entry_id, envelope);
        if let Some((before, command)) = traced {
            run_logging::log_entry(&before, &self.state, &command, &applied);
        }

        // If only some members have skipped an entry, the minority must find out now.
        if confirms_skip {
            self.record_hash(entry.index)
        } else {
            self.record_hash_if_due(entry.index)
        }
        Ok(Arc::new(applied))
    }

    fn skip(&mut self, entry: EntryId, data: &[u8]) -> Option<Arc<Applied>> {
        let entry_id = id::EntryId { term: entry.term, index: entry.index };
        let applied =
            Envelope::decode(data).ok().map(|envelope| poison::skip(&mut self.state, entry_id, &envelope));
        self.record_hash_if_due(entry.index);
        applied.map(Arc::new)
    }

    fn describe(&self, data: &[u8]) -> String {
        match Envelope::decode(data) {
            Ok(envelope) => poison_entries::describe(&self.state, &envelope),
            Err(_) => "not a known command".to_owned(),
        }
    }

    fn on_term_start(&mut self, entry: EntryId) {
        self.record_hash_if_due(entry.index);
    }

    fn view(&self) -> StateView {
        StateView(self.state.clone())
    }

    fn state_hash(&self) -> u128 {
        self.state.hash()
    }

    fn feature_level(&self) -> u32 {
        self.state.tables().header.feature_level
    }

    fn check_level(level: u32) -> Result<(), TooOldError> {
        if level <= level::MAX_SUPPORTED {
            return Ok(());
        }
        Err(TooOldError(format!(
            "the cluster is at feature level {level}, but this release supports only {}",
            level::MAX_SUPPORTED
        )))
    }

    fn restore(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Self, RestoreError> {
        let tables = snapshot::decode(chunks).map_err(|error| RestoreError(error.to_string()))?;
        Ok(ClusterStateMachine { state: State::from_tables(tables), hashes: Arc::default() })
    }
}

/// An immutable copy of the state at one index.
#[derive(Debug, Clone)]
pub struct StateView(State);

impl View for StateView {
    fn chunks(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        Box::new(
            snapshot::encode(self.0.tables()).inspect(|chunk| debug_assert!(chunk.len() <= CHUNK_BYTES_MAX)),
        )
    }
}

#[cfg(test)]
mod tests {
    use berth_types::command::Origin;
    use berth_types::time::Timestamp;

    use super::*;
    use crate::raft_log::Request;

    #[test]
    fn unknown_command_error_names_the_variant() {
        // An entry with an unknown command: the format version, a record header with only the origin and
        // command fields, the origin `Client`, and the unknown command variant 127.
        let entry = [2, 0xc0, 0x01, 1, 127];
        let error =
            ClusterStateMachine::new().apply(EntryId { term: 1, index: 7 }, &entry).unwrap_err().to_string();
        assert!(
            error.contains("entry 7") && error.contains("unknown field or variant 127 in Command"),
            "{error}"
        );
    }

    #[test]
    fn hash_mismatch_with_leader_does_not_stop_member() {
        let mut machine = ClusterStateMachine::new();
        machine.record_hash(HASH_INTERVAL);
        let command = Command::CheckHash { index: HASH_INTERVAL, hash: machine.state.hash() ^ 1 };
        let request = Request {
            key: None,
            actor: "leader".into(),
            origin: Origin::Leader,
            command,
            from: String::new(),
        };
        let envelope = request.into_envelope(&machine.state, 1, Timestamp(1));
        let entry = EntryId { term: 1, index: HASH_INTERVAL + 1 };
        machine.apply(entry, &envelope.encode()).unwrap();
        assert_eq!(machine.checkpoint().map(|(index, _)| index), Some(HASH_INTERVAL));
    }
}
