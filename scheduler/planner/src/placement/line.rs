use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::board::{Ask, Board};
use super::demand::{Group, Position, Queue};

/// Goes through the queue of one tenant, and leaves out the groups that have found no room. Steps that are never
/// reached cost nothing.
pub(super) struct Line<'a> {
    queue: &'a Queue,
    heads: Peekable<btree_map::Iter<'a, Position, Arc<Group>>>,
    /// The next step of each group whose head was served.
    followers: BTreeMap<Position, &'a Group>,
    /// `None` at the end of the queue.
    pub(super) first: Option<(Position, Ask<'a>)>,
}

impl<'a> Line<'a> {
    pub(super) fn new(board: &mut Board<'a>, queue: &'a Queue) -> Line<'a> {
        let mut line =
            Line { queue, heads: queue.heads.iter().peekable(), followers: BTreeMap::new(), first: None };
        line.skip_group(board);
        line
    }

    /// Goes on to the next step.
    pub(super) fn skip_step(&mut self, board: &mut Board<'a>) {
        if let Some((position, ask)) = &self.first {
            self.follow(*position, ask.group);
        }
        self.skip_group(board);
    }

    /// Goes on to the next step of another group.
    pub(super) fn skip_group(&mut self, board: &mut Board<'a>) {
        loop {
            let follower = self.followers.first_key_value().map(|(position, _)| *position);
            let head = self.heads.next_if(|(head, _)| follower.is_none_or(|follower| **head < follower));
            let next =
                head.map(|(position, group)| (*position, &**group)).or_else(|| self.followers.pop_first());
            self.first = next.map(|(position, group)| (position, board.ask(position.1, group)));
            match &self.first {
                Some((position, ask)) if ask.left < ask.group.together => self.follow(*position, ask.group),
                _ => return,
            }
        }
    }

    fn follow(&mut self, position: Position, group: &'a Group) {
        let next = self.queue.groups[group].range((Excluded(position), Unbounded)).next();
        self.followers.extend(next.map(|next| (*next, group)));
    }
}
