//! The order of one tenant's pending steps: by priority, and then by age.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound::{Excluded, Unbounded};

use crate::placement::cluster_model::ClusterModel;
use crate::placement::cluster_model::demand::{Group, Position, Queue};

/// The first steps of some groups, in queue order.
pub(super) type Heads<'a> = Box<dyn Iterator<Item = (Position, &'a Group)> + 'a>;

/// A cursor over one tenant's queue that skips blocked groups. Steps that are never reached cost nothing.
///
/// A group is a set of steps with the same placement requirements. The cursor merges the groups in queue
/// order. A group's next step enters the merge only through `skip_step`, so `skip_group` leaves out the rest of it.
pub(super) struct QueueCursor<'a> {
    pub(super) queue: &'a Queue,
    heads: Peekable<Heads<'a>>,
    /// The next step of each group whose first step has already been served.
    successors: BTreeMap<Position, &'a Group>,
    /// The step at the cursor, or `None` at the end of the queue.
    first: Option<(Position, &'a Group)>,
    /// Whether some nodes could run that step, once that is known.
    has_nodes: Option<bool>,
}

impl<'a> QueueCursor<'a> {
    pub(super) fn new(queue: &'a Queue, heads: Heads<'a>) -> QueueCursor<'a> {
        let mut cursor = QueueCursor {
            queue,
            heads: heads.peekable(),
            successors: BTreeMap::new(),
            first: None,
            has_nodes: None,
        };
        cursor.skip_group();
        cursor
    }

    /// Returns the first step that has something left to place.
    pub(super) fn first(&mut self, model: &ClusterModel<'_>) -> Option<(Position, &'a Group)> {
        while self.first.is_some_and(|((_, step), _)| model.is_exhausted(step)) {
            self.skip_step();
        }
        self.first
    }

    /// Returns whether the step at the cursor could start if all nodes were empty.
    pub(super) fn has_nodes(&mut self, model: &mut ClusterModel<'_>) -> bool {
        let Some(((_, step), group)) = self.first else { return false };
        *self.has_nodes.get_or_insert_with(|| model.has_nodes_for(step, group))
    }

    /// Advances to the next step.
    pub(super) fn skip_step(&mut self) {
        if let Some((position, group)) = self.first
            && let Some(next) = self.queue.groups[group].range((Excluded(position), Unbounded)).next()
        {
            self.successors.insert(*next, group);
        }
        self.skip_group();
    }

    /// Advances to the next step of a different group.
    pub(super) fn skip_group(&mut self) {
        let successor = self.successors.first_key_value().map(|(position, _)| *position);
        let head = self.heads.next_if(|(head, _)| successor.is_none_or(|successor| *head < successor));
        self.first = head.or_else(|| self.successors.pop_first());
        self.has_nodes = None;
    }
}
