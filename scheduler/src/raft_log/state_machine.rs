//! The Raft state machine: decodes log entries and applies them to the cluster state.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_raft::entry::EntryId;
use berth_raft::machine::{CHUNK_BYTES_MAX, RestoreError, StateMachine, TooOld, View};
use berth_state::apply::apply;
use berth_state::{State, snapshot};
use berth_types::command::reply::Applied;
use berth_types::command::{Command, Envelope};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::encoding::level;
use berth_types::id;

use super::run_trace;

/// The hash of the state is kept at each multiple of this index, so that members can compare their states.
pub const HASH_EVERY: u64 = 10_000;
/// The number of hashes that are kept.
const HASHES_KEPT: usize = 16;

/// The core's state, with the latest hashes.
#[derive(Debug)]
pub struct Machine {
    state: State,
    hashes: Arc<VecDeque<(u64, u128)>>,
}

impl Machine {
    pub fn new() -> Machine {
        Machine { state: State::new(), hashes: Arc::default() }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// The latest kept hash, as (index, hash).
    pub fn checkpoint(&self) -> Option<(u64, u128)> {
        self.hashes.back().copied()
    }

    /// The kept hashes as (index, hash), in order.
    pub fn hashes(&self) -> Arc<VecDeque<(u64, u128)>> {
        Arc::clone(&self.hashes)
    }

    fn keep_hash(&mut self, index: u64) {
        if index.is_multiple_of(HASH_EVERY) {
            let hashes = Arc::make_mut(&mut self.hashes);
            if hashes.len() == HASHES_KEPT {
                hashes.pop_front();
            }
            hashes.push_back((index, self.state.hash()));
        }
    }

    /// Logs an error if this member's state differs from the leader's. Only a majority can say which of the
    /// two is wrong. If members stopped here, one leader with a wrong state would stop all the others, again
    /// after each start.
    fn check_hash(&self, index: u64, expected: u128) {
        if self.hashes.iter().any(|(at, hash)| *at == index && *hash != expected) {
            tracing::error!(log.index = index, "the state of this member differs from the leader's");
        }
    }
}

impl From<State> for Machine {
    fn from(state: State) -> Machine {
        Machine { state, hashes: Arc::default() }
    }
}

impl Default for Machine {
    fn default() -> Self {
        Machine::new()
    }
}

impl StateMachine for Machine {
    type Outcome = Arc<Applied>;
    type View = StateView;

    fn apply(&mut self, entry: EntryId, data: &[u8]) -> Result<Arc<Applied>, TooOld> {
        // The store checks every entry's checksum. So an entry that cannot be decoded was written by a
        // release with other commands. To skip the entry would make this member's state differ.
        let envelope = Envelope::decode(data)
            .map_err(|error| TooOld(format!("entry {} cannot be read ({error})", entry.index)))?;
        let command = envelope.command.variant_name();
        let _span = tracing::debug_span!("raft.apply", index = entry.index, command).entered();
        // A later level may also change what known commands do, so the member stops before the first of them.
        if let Command::RaiseLevel(level) = envelope.command {
            Machine::check_level(level)?;
        }
        if let Command::CheckHash { index, hash } = envelope.command {
            self.check_hash(index, hash);
        }
        // The log and the core do not depend on each other, so each has its own type.
        let place = id::EntryId { term: entry.term, index: entry.index };
        let before = run_trace::is_enabled().then(|| self.state.clone());
        let applied = apply(&mut self.state, place, envelope);
        if let Some(before) = before {
            run_trace::log_events(&before, &self.state, &applied.events);
        }
        self.keep_hash(entry.index);
        Ok(Arc::new(applied))
    }

    fn on_term_start(&mut self, entry: EntryId) {
        self.keep_hash(entry.index);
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

    fn check_level(level: u32) -> Result<(), TooOld> {
        if level <= level::KNOWN {
            return Ok(());
        }
        Err(TooOld(format!("the cluster has feature level {level}, and this release knows {}", level::KNOWN)))
    }

    fn restore(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Self, RestoreError> {
        let tables = snapshot::decode(chunks).map_err(|error| RestoreError(error.to_string()))?;
        Ok(Machine { state: State::from_tables(tables), hashes: Arc::default() })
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
    fn an_unknown_command_is_an_error_that_names_it() {
        // The format, a record with only an origin and a command, a client, and the variant 127.
        let entry = [2, 0xc0, 0x01, 1, 127];
        let error = Machine::new().apply(EntryId { term: 1, index: 7 }, &entry).unwrap_err().to_string();
        assert!(
            error.contains("entry 7") && error.contains("Command has nothing with the number 127"),
            "{error}"
        );
    }

    #[test]
    fn a_leader_whose_state_differs_does_not_stop_the_others() {
        let mut machine = Machine::new();
        machine.keep_hash(HASH_EVERY);
        let command = Command::CheckHash { index: HASH_EVERY, hash: machine.state.hash() ^ 1 };
        let request = Request {
            key: None,
            actor: "leader".into(),
            origin: Origin::Leader,
            command,
            from: String::new(),
        };
        let envelope = request.into_envelope(&machine.state, 1, Timestamp(1));
        let entry = EntryId { term: 1, index: HASH_EVERY + 1 };
        machine.apply(entry, &envelope.encode()).unwrap();
        assert_eq!(machine.checkpoint().map(|(index, _)| index), Some(HASH_EVERY));
    }
}
