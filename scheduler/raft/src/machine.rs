//! The state machine that the log drives.

pub mod applier;

use std::fmt::Debug;

use crate::entry::EntryId;

/// The greatest length of a snapshot's chunk before compression.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

/// A deterministic machine: the same entries in the same order give the same state everywhere.
pub trait StateMachine: Sized + Send + 'static {
    /// The outcome of an entry, for the proposer.
    type Outcome: Clone + Send + 'static;
    /// An immutable view of the state, from which a snapshot can be written. Cheap to take.
    type View: View;

    /// Applies one entry. Every entry has an outcome, also one that is refused.
    ///
    /// # Errors
    /// When this release does not know the entry. The member stops: to skip the entry would make its state differ.
    fn apply(&mut self, entry: EntryId, data: &[u8]) -> Result<Self::Outcome, TooOld>;

    /// Called when the first entry of a term, which is empty, is applied.
    fn on_term_start(&mut self, entry: EntryId);

    fn view(&self) -> Self::View;

    /// A hash of the state, equal on all members at the same index.
    fn state_hash(&self) -> u128;

    fn feature_level(&self) -> u32;

    /// Checks that this release may hold a state of this feature level.
    fn check_level(_level: u32) -> Result<(), TooOld> {
        Ok(())
    }

    /// Rebuilds a machine from the chunks of a view, in their order.
    fn restore(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Self, RestoreError>;
}

/// An immutable copy of the state at one index.
pub trait View: Clone + Send + 'static {
    /// The state in pieces of at most [`CHUNK_BYTES_MAX`] bytes. Equal states give equal bytes.
    fn chunks(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_>;
}

/// A later release has written what this one does not know. The text says what that is.
#[derive(Debug, thiserror::Error)]
#[error(
    "this release is too old for its cluster: {0}. Start the release of the other servers with the same data directory"
)]
pub struct TooOld(pub String);

/// The snapshot does not hold a valid state.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot does not hold a state this version can read: {0}")]
pub struct RestoreError(pub String);

/// Is told of every change of the state, on the apply thread. It publishes views and events, and must be
/// quick.
pub trait Observer<M: StateMachine>: Send + 'static {
    /// Called after entries were applied. `outcomes` are those of the proposals among them, in order.
    fn on_batch(&mut self, machine: &M, applied: EntryId, outcomes: &[(EntryId, M::Outcome)]);

    /// Called after the state was rebuilt, at the start or from a peer's snapshot. Everything derived from
    /// the former state is then invalid.
    fn on_restored(&mut self, machine: &M, applied: EntryId);
}

/// Ignores all changes.
impl<M: StateMachine> Observer<M> for () {
    fn on_batch(&mut self, _: &M, _: EntryId, _: &[(EntryId, M::Outcome)]) {}

    fn on_restored(&mut self, _: &M, _: EntryId) {}
}
