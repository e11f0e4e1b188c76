//! The interface to the replicated state machine.

pub mod applier;
pub mod poison;

use std::fmt::Debug;

use crate::entry::EntryId;

/// Maximum size of a snapshot chunk before compression.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

/// A deterministic state machine: applying the same entries in the same order produces the same state on
/// every member. A clone is cheap, and independent of the original.
pub trait StateMachine: Clone + Send + 'static {
    /// The result of applying an entry, returned to the proposer.
    type Outcome: Clone + Send + 'static;
    /// An immutable view of the state, from which a snapshot can be written. Cheap to take.
    type View: View;

    /// Applies one entry. Every entry has an outcome, even a rejected one.
    ///
    /// # Errors
    /// Fails if this release cannot interpret the entry. The member then stops, because skipping the entry
    /// would make its state diverge.
    fn apply(&mut self, entry: EntryId, data: &[u8]) -> Result<Self::Outcome, TooOldError>;

    /// Called instead of [`StateMachine::apply`] for an entry that an operator has chosen to skip. Returns `None`
    /// if there is no outcome for the proposer.
    fn skip(&mut self, _entry: EntryId, _data: &[u8]) -> Option<Self::Outcome> {
        None
    }

    /// Describes an entry for an operator, without its secrets. The state may be much older than the entry.
    fn describe(&self, data: &[u8]) -> String {
        format!("{} bytes", data.len())
    }

    /// Called when the first entry of a term, which is empty, is applied.
    fn on_term_start(&mut self, entry: EntryId);

    fn view(&self) -> Self::View;

    /// A hash of the state, equal on all members at the same index.
    fn state_hash(&self) -> u128;

    fn feature_level(&self) -> u32;

    /// Checks that this release supports a state at this feature level.
    fn check_level(_level: u32) -> Result<(), TooOldError> {
        Ok(())
    }

    /// Restores the state from the chunks of a view, in order.
    fn restore(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Self, RestoreError>;
}

/// An immutable copy of the state at one index.
pub trait View: Clone + Send + 'static {
    /// Serializes the state in chunks of at most [`CHUNK_BYTES_MAX`] bytes. Equal states produce equal bytes.
    fn chunks(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_>;
}

/// The data was written by a newer release. The string describes what is unsupported.
#[derive(Debug, thiserror::Error)]
#[error(
    "this release is too old for its cluster: {0}. Restart this server with the release that the \
            other servers run, keeping the same data directory"
)]
pub struct TooOldError(pub String);

/// The snapshot does not contain a valid state.
#[derive(Debug, thiserror::Error)]
#[error("this release cannot read the state in the snapshot: {0}")]
pub struct RestoreError(pub String);

/// Receives every state change, to publish views and events. Runs on the apply thread and must not block.
pub trait Observer<M: StateMachine>: Send + 'static {
    /// Called after entries were applied. `outcomes` are those of the proposals among them, in order.
    fn on_batch(&mut self, machine: &M, applied: EntryId, outcomes: &[(EntryId, M::Outcome)]);

    /// Called after the state was restored, at startup or from a peer's snapshot. Anything derived from the
    /// previous state is invalid.
    fn on_restored(&mut self, machine: &M, applied: EntryId);
}

/// Ignores all changes.
impl<M: StateMachine> Observer<M> for () {
    fn on_batch(&mut self, _: &M, _: EntryId, _: &[(EntryId, M::Outcome)]) {}

    fn on_restored(&mut self, _: &M, _: EntryId) {}
}
