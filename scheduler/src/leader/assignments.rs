//! Builds the assignments for an agent, and splits them into messages of bounded size.

use berth_proto::agent;
use berth_proto::convert;
use berth_state::{State, assignment};
use berth_types::assignment::LAUNCH_BYTES_MAX;
use berth_types::command::{AttemptReport, AttemptUpdate, NodeReport};
use berth_types::encoding::level;
use berth_types::id::AttemptHandle;
use berth_types::model::{Attempt, AttemptState};
use berth_types::reason::{EndReason, FailureSource};
use prost::Message as _;

/// A message is full at this size. It exceeds the size only if it holds a single assignment.
const MESSAGE_BYTES: usize = 1 << 20;
/// The most that the encoding adds to one item of a list, in bytes.
const ITEM_OVERHEAD: usize = 16;

const _: () = assert!(MESSAGE_BYTES + 2 * LAUNCH_BYTES_MAX <= convert::assignment::MESSAGE_BYTES_MAX);

/// Splits an agent's full desired state, or a delta, into messages within the size limit.
#[derive(Debug)]
pub(super) struct DesiredStateBuilder {
    empty: agent::DesiredState,
    done: Vec<agent::DesiredState>,
    last: agent::DesiredState,
    /// The size of the items in `last`.
    bytes: usize,
}

impl DesiredStateBuilder {
    pub(super) fn new(empty: agent::DesiredState) -> DesiredStateBuilder {
        DesiredStateBuilder { last: empty.clone(), empty, done: Vec::new(), bytes: 0 }
    }

    pub(super) fn extend(&mut self, assignments: impl IntoIterator<Item = agent::Assignment>) {
        for item in assignments {
            self.make_room(item.encoded_len()).set.push(item);
        }
    }

    /// Tells the agent to forget an attempt.
    pub(super) fn forget(&mut self, attempt: AttemptHandle) {
        self.make_room(0).forget.push(attempt.0);
    }

    /// Adds volumes that the node must retain.
    pub(super) fn retain_volumes(&mut self, volumes: Vec<String>) {
        for volume in volumes {
            self.make_room(volume.len()).volumes.push(volume);
        }
    }

    /// Returns the message to which an item of this size is to be added.
    fn make_room(&mut self, bytes: usize) -> &mut agent::DesiredState {
        let bytes = bytes + ITEM_OVERHEAD;
        if self.bytes > 0 && self.bytes + bytes > MESSAGE_BYTES {
            let full = std::mem::replace(&mut self.last, self.empty.clone());
            self.done.push(agent::DesiredState { more: true, ..full });
            self.bytes = 0;
        }
        self.bytes += bytes;
        &mut self.last
    }

    pub(super) fn is_empty(&self) -> bool {
        self.done.is_empty() && self.last.set.is_empty() && self.last.forget.is_empty()
    }

    pub(super) fn finish(mut self) -> Vec<agent::DesiredState> {
        self.done.push(self.last);
        self.done
    }
}

/// Returns the current assignment for an attempt, or `None` if the attempt has finished.
pub(super) fn assignment_for(state: &State, handle: AttemptHandle) -> Option<agent::Assignment> {
    let attempt = state.tables().attempts().get(handle)?;
    if let AttemptState::Ended { .. } = attempt.state {
        return None;
    }
    // Placement has only checked that the values exist and fit, and not whether they can be escaped.
    let resolved = assignment::resolve(state, handle, berth_calendar::format_date).unwrap_or_else(|cause| {
        tracing::info!(attempt.id = handle.0, %cause, "cannot build the assignment; failing the attempt");
        assignment::failure(state, handle, &cause)
    });
    Some(convert::assignment::to_proto(&resolved, level_for(state, attempt)))
}

/// Marks the attempts in a report that have failed because [`assignment_for`] cannot build their launch spec, so that
/// they are not retried.
pub(super) fn blame_values(state: &State, report: &mut NodeReport) {
    if state.tables().header.feature_level == level::BASE {
        return;
    }

    for AttemptReport { attempt, update, .. } in &mut report.reports {
        if let AttemptUpdate::Ended {
            reason: EndReason::StartFailed(_), started: None, failure_source, ..
        } = update
            && state
                .tables()
                .attempts()
                .get(*attempt)
                .is_some_and(|record| record.is_live() && record.node == report.node)
            && assignment::resolve(state, *attempt, berth_calendar::format_date).is_err()
        {
            *failure_source = FailureSource::Values;
        }
    }
}

/// Returns the feature level at which to encode an attempt's launch. Fields unknown to the agent are omitted unless
/// the task needs them, which can happen if the agent was downgraded after placement. The agent then rejects
/// the assignment and reports why.
pub(crate) fn level_for(state: &State, attempt: &Attempt) -> u32 {
    let cluster = state.tables().header.feature_level;
    let agent = state.node(attempt.node).facts.level();
    if agent >= cluster {
        return cluster;
    }

    // An agent that ignored the references of a run would leave their values unmasked.
    let step = state.step(state.task(attempt.task).step);
    if state.has_secret_references(state.run(step.run)) {
        return cluster;
    }
    level::required_for(state.task_spec(step)).map_or(agent, |needed| needed.max(agent))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_assignment(attempt: u64, bytes: usize) -> agent::Assignment {
        agent::Assignment { attempt, name: "x".repeat(bytes), ..agent::Assignment::default() }
    }

    #[test]
    fn splits_by_size_without_dropping_assignments() {
        let mut parts =
            DesiredStateBuilder::new(agent::DesiredState { full: true, ..agent::DesiredState::default() });
        parts.extend((0..200).map(|attempt| test_assignment(attempt, 84 << 10)));
        let parts = parts.finish();
        assert!(parts.iter().all(|part| part.full && part.encoded_len() < (1 << 20) + (1 << 10)));
        let more: Vec<bool> = parts.iter().map(|part| part.more).collect();
        let last = more.len() - 1;
        assert!(more[..last].iter().all(|more| *more) && !more[last], "{more:?}");
        let attempts = parts.iter().flat_map(|part| part.set.iter().map(|item| item.attempt));
        assert!(attempts.eq(0..200));
    }

    #[test]
    fn oversized_assignment_gets_its_own_message() {
        let mut parts = DesiredStateBuilder::new(agent::DesiredState::default());
        parts.extend([test_assignment(1, 10), test_assignment(2, 2 << 20), test_assignment(3, 10)]);
        assert_eq!(parts.finish().iter().map(|part| part.set.len()).collect::<Vec<_>>(), [1, 1, 1]);
    }

    #[test]
    fn volumes_and_forgotten_attempts_are_split_too() {
        let mut parts = DesiredStateBuilder::new(agent::DesiredState::default());
        parts.retain_volumes(vec!["v".repeat(140); 20_000]);
        (0..200_000).for_each(|attempt| parts.forget(AttemptHandle(u64::MAX - attempt)));
        let parts = parts.finish();
        assert!(parts.iter().all(|part| part.encoded_len() <= MESSAGE_BYTES));
        assert_eq!(parts.iter().map(|part| part.volumes.len() + part.forget.len()).sum::<usize>(), 220_000);
    }

    #[test]
    fn delta_without_assignments_is_one_message() {
        let mut parts = DesiredStateBuilder::new(agent::DesiredState::default());
        assert!(parts.is_empty());
        parts.forget(AttemptHandle(7));
        assert!(!parts.is_empty());
        assert_eq!(parts.finish().len(), 1);
    }
}
