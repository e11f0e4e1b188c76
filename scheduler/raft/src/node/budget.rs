//! The budget for proposals without an answer. A proposal takes its share before it is queued.

use std::sync::Arc;

use crate::config::Settings;
use crate::transport::backlog::Backlog;

/// The priority of a proposal when too many are in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// New work. It may use three quarters of the budget.
    Submission,
    /// All other requests of clients, such as a cancel. They may use seven eighths of the budget.
    Control,
    /// Reports of agents, and what the leader proposes by itself. These end work, so they may use the whole
    /// budget.
    Urgent,
    /// Like `Urgent`, and the next one follows from the answer to this one. On a busy leader other proposals wait for it.
    Opener,
}

/// Counts proposals from before they are queued until they are answered.
#[derive(Debug)]
pub(super) struct Budget {
    count: Backlog,
    bytes: Backlog,
    count_max: usize,
    bytes_max: usize,
}

/// The share of one proposal. Dropping the value gives the share back.
#[derive(Debug)]
pub(super) struct Taken {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    pub(super) fn new(settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            count: Backlog::default(),
            bytes: Backlog::default(),
            count_max: settings.unanswered_max,
            bytes_max: settings.unanswered_bytes_max,
        })
    }

    /// Takes the share of a proposal with this many bytes; `None` if the budget is used up.
    pub(super) fn take(self: &Arc<Self>, class: Class, bytes: usize) -> Option<Taken> {
        let share = |all: usize| match class {
            Class::Submission => all - all / 4,
            Class::Control => all - all / 8,
            Class::Urgent | Class::Opener => all,
        };
        if !self.count.add(1, share(self.count_max)) {
            return None;
        }
        if !self.bytes.add(bytes, share(self.bytes_max)) {
            self.count.remove(1);
            return None;
        }
        Some(Taken { budget: Arc::clone(self), bytes })
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.budget.count.remove(1);
        self.budget.bytes.remove(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(unanswered_max: usize, unanswered_bytes_max: usize) -> Arc<Budget> {
        Budget::new(&Settings { unanswered_max, unanswered_bytes_max, ..Settings::default() })
    }

    #[test]
    fn new_work_leaves_room_to_other_requests_and_those_to_agents_and_the_leader() {
        let budget = budget(8, 1_000);
        let taken: Vec<_> = (0..6).map(|_| budget.take(Class::Submission, 1).unwrap()).collect();
        assert!(budget.take(Class::Submission, 1).is_none());
        let control = budget.take(Class::Control, 1).unwrap();
        assert!(budget.take(Class::Control, 1).is_none());
        let urgent = budget.take(Class::Urgent, 1).unwrap();
        assert!(budget.take(Class::Urgent, 1).is_none());
        drop((taken, control, urgent));
        assert!(budget.take(Class::Submission, 1).is_some());
    }

    #[test]
    fn bytes_count_as_well_and_a_refusal_takes_nothing() {
        let budget = budget(8, 1_000);
        let taken = budget.take(Class::Submission, 750).unwrap();
        for _ in 0..100 {
            assert!(budget.take(Class::Submission, 1).is_none());
        }
        assert!(budget.take(Class::Urgent, 251).is_none());
        let urgent = budget.take(Class::Urgent, 250).unwrap();
        drop(taken);
        drop(urgent);
        assert!(budget.take(Class::Submission, 750).is_some());
    }
}
