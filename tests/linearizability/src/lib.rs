//! Checks that the history of one lock is linearizable. The simulation and the cluster tests record such histories.
//!
//! The search is just-in-time linearization (Lowe, "Testing for linearizability", 2017): it follows the calls and
//! returns in time order, and keeps every configuration that explains them so far. The model shares no code with Berth.
//!
//! A history is linearizable if each operation can be given one instant between its call and its return, such
//! that a single lock would produce the recorded results. For example, if an acquisition lasts from time 1 to
//! 4, a read from 2 to 5 may find the lock free, but a read from 5 to 6 may not.

use std::collections::{BTreeMap, BTreeSet};

/// An action that took effect at some time from `called` to `returned`, on a clock that all clients share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    pub called: u64,
    pub returned: u64,
    pub action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Locks the key and stores `value`.
    Acquire {
        session: u64,
        value: u64,
        outcome: Outcome,
    },
    /// Unlocks the key and stores `value`.
    Release {
        session: u64,
        value: u64,
        outcome: Outcome,
    },
    Read(Key),
    Renew {
        session: u64,
        is_valid: bool,
    },
    /// Ends a session and releases its lock. It is called when the session may first end, because it is destroyed, its
    /// lifetime expires or its process exits. It returns when the session is known to have ended.
    End {
        session: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Applied,
    Refused,
    InvalidSession,
    /// The write may take effect at any later time. To keep the search small, its client must give up the session.
    Unknown,
}

/// The lock's key. The default stands for one that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Key {
    pub holder: Option<u64>,
    pub value: u64,
    pub acquisitions: u64,
}

/// A state of the model, and the operations in progress that it includes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Configuration {
    key: Key,
    /// The sessions that have ended.
    ended: BTreeSet<u64>,
    /// The indexes of the operations that have taken effect but not yet returned.
    linearized: BTreeSet<usize>,
}

impl Configuration {
    /// Applies an action. Returns false if the model's result differs from the recorded one.
    fn step(&mut self, action: Action) -> bool {
        match action {
            Action::Acquire { session, value, outcome } => {
                [self.acquire(session, value), Outcome::Unknown].contains(&outcome)
            }
            Action::Release { session, value, outcome } => {
                [self.release(session, value), Outcome::Unknown].contains(&outcome)
            }
            Action::Read(key) => key == self.key,
            Action::Renew { session, is_valid } => is_valid != self.ended.contains(&session),
            Action::End { session } => {
                self.release(session, self.key.value);
                self.ended.insert(session)
            }
        }
    }

    fn acquire(&mut self, session: u64, value: u64) -> Outcome {
        if self.ended.contains(&session) {
            return Outcome::InvalidSession;
        }
        if self.key.holder.is_some_and(|holder| holder != session) {
            return Outcome::Refused;
        }
        let acquisitions = self.key.acquisitions + u64::from(self.key.holder.is_none());
        self.key = Key { holder: Some(session), value, acquisitions };
        Outcome::Applied
    }

    fn release(&mut self, session: u64, value: u64) -> Outcome {
        if self.key.holder != Some(session) {
            return Outcome::Refused;
        }
        self.key = Key { holder: None, value, ..self.key };
        Outcome::Applied
    }
}

/// At equal times, calls come first, so that the operations count as concurrent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Call(usize),
    Return(usize),
}

/// Checks a history, whose operations may be in any order.
///
/// # Errors
/// Describes the first operation that no order of the others explains.
pub fn check(history: &[Operation]) -> Result<(), String> {
    let mut open = BTreeSet::new();
    let mut configurations = BTreeSet::from([Configuration::default()]);
    for event in events(history) {
        match event {
            Event::Call(number) => {
                open.insert(number);
            }
            Event::Return(number) => {
                let next = linearize(history, &open, number, &configurations);
                open.remove(&number);
                if next.is_empty() {
                    let keys: BTreeSet<Key> = configurations.iter().map(|before| before.key).collect();
                    let others: Vec<Operation> = open.iter().map(|other| history[*other]).collect();
                    return Err(format!(
                        "the history is not linearizable at {:?}; possible states: {keys:?}; in progress: {others:?}",
                        history[number]
                    ));
                }
                configurations = next;
            }
        }
    }
    Ok(())
}

/// Returns the calls and returns in time order.
fn events(history: &[Operation]) -> Vec<Event> {
    let mut ends = BTreeMap::new();
    for operation in history {
        if let Action::End { session } = operation.action {
            ends.insert(session, operation.returned);
        }
    }
    let mut events = BTreeSet::new();
    for (number, operation) in history.iter().enumerate() {
        let returned = match operation.action {
            // After the end of its session, a write has no effect, like one that was lost.
            Action::Acquire { session, outcome: Outcome::Unknown, .. }
            | Action::Release { session, outcome: Outcome::Unknown, .. } => {
                ends.get(&session).map_or(u64::MAX, |end| operation.called.max(*end))
            }
            _ => operation.returned,
        };
        events.extend([(operation.called, Event::Call(number)), (returned, Event::Return(number))]);
    }
    events.into_iter().map(|(_, event)| event).collect()
}

/// Returns the configurations that result from applying some of the `open` operations, with `returning` as the last.
fn linearize(
    history: &[Operation],
    open: &BTreeSet<usize>,
    returning: usize,
    from: &BTreeSet<Configuration>,
) -> BTreeSet<Configuration> {
    let mut seen = from.clone();
    let mut results = BTreeSet::new();
    let mut stack: Vec<Configuration> = from.iter().cloned().collect();
    while let Some(mut configuration) = stack.pop() {
        // Stop once the returning operation has taken effect. The other open ones can still do so later.
        if configuration.linearized.remove(&returning) {
            results.insert(configuration);
            continue;
        }
        for &number in open.difference(&configuration.linearized) {
            let mut next = configuration.clone();
            next.linearized.insert(number);
            if next.step(history[number].action) && seen.insert(next.clone()) {
                stack.push(next);
            }
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Applied, InvalidSession, Refused, Unknown};
    use super::*;

    /// Checks a history of `(called, returned, action)`.
    fn is_linearizable(history: &[(u64, u64, Action)]) -> bool {
        let operations =
            history.iter().map(|&(called, returned, action)| Operation { called, returned, action });
        check(&operations.collect::<Vec<_>>()).is_ok()
    }

    fn acquire(session: u64, outcome: Outcome) -> Action {
        Action::Acquire { session, value: session, outcome }
    }

    const FREE: Action = Action::Read(Key { holder: None, value: 0, acquisitions: 0 });
    const HELD: Action = Action::Read(Key { holder: Some(1), value: 1, acquisitions: 1 });
    const END: Action = Action::End { session: 1 };

    #[test]
    fn only_concurrent_operations_can_be_reordered() {
        assert!(is_linearizable(&[(0, 3, acquire(2, Refused)), (1, 4, acquire(1, Applied)), (2, 5, FREE)]));
        assert!(!is_linearizable(&[(0, 3, acquire(2, Applied)), (1, 4, acquire(1, Applied))]));
        assert!(!is_linearizable(&[(0, 1, acquire(1, Applied)), (2, 3, FREE)]));
    }

    #[test]
    fn unknown_write_takes_effect_at_most_once_during_its_session() {
        let unknown = (0, 1, acquire(1, Unknown));
        assert!(is_linearizable(&[unknown, (2, 3, FREE), (4, 5, HELD)]));
        assert!(is_linearizable(&[unknown, (2, 3, END), (4, 5, FREE)]));
        assert!(!is_linearizable(&[unknown, (2, 3, HELD), (4, 5, FREE)]));
        assert!(!is_linearizable(&[unknown, (2, 3, END), (4, 5, HELD)]));
    }

    #[test]
    fn session_must_not_end_early() {
        // Each action implies that session 1 has ended, which is possible only from time 4 on.
        let held = (0, 1, acquire(1, Applied));
        for action in
            [acquire(2, Applied), acquire(1, InvalidSession), Action::Renew { session: 1, is_valid: false }]
        {
            assert!(is_linearizable(&[held, (2, 5, action), (4, 9, END)]));
            assert!(!is_linearizable(&[held, (2, 3, action), (4, 9, END)]));
        }

        // The session was known to have ended at 3, before it was allowed to.
        assert!(!is_linearizable(&[(4, 3, END)]));
    }
}
