//! Orphans: attempts that an executor finds and the journal lacks, for example after the data directory was wiped.
//! An orphan is killed only after a delay, because its record may still arrive.

use std::collections::BTreeMap;

use berth_types::job_spec::ExecutorKind;
use berth_types::time::Millis;

use crate::clock::Boot;

/// How long a rogue may live.
pub const KILL_AFTER: Millis = Millis(60_000);

/// The rogues of the last check, and since when each has been seen.
#[derive(Debug, Default)]
pub struct Orphans {
    since: BTreeMap<(ExecutorKind, String), Boot>,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Look {
    /// Rogues that are seen for the first time.
    pub new: Vec<String>,
    /// Rogues that have been there for too long.
    pub overdue: Vec<String>,
}

impl Orphans {
    /// Takes all rogues that the executor of this kind sees now.
    pub fn look(&mut self, kind: ExecutorKind, names: Vec<String>, now: Boot) -> Look {
        let mut look = Look::default();
        let before = std::mem::take(&mut self.since);
        let (of_kind, others): (BTreeMap<_, _>, _) = before.into_iter().partition(|((of, _), _)| *of == kind);
        self.since = others;
        for name in names {
            let key = (kind, name.clone());
            let since = of_kind.get(&key).copied();
            self.since.insert(key, since.unwrap_or(now));
            match since {
                None => look.new.push(name),
                Some(since) if now.since(since) >= KILL_AFTER => look.overdue.push(name),
                Some(_) => {}
            }
        }
        look
    }

    pub fn len(&self) -> usize {
        self.since.len()
    }

    pub fn is_empty(&self) -> bool {
        self.since.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXEC: ExecutorKind = ExecutorKind::Exec;

    #[test]
    fn a_rogue_is_told_once_and_killed_when_it_was_there_for_a_minute() {
        let mut rogues = Orphans::default();
        let mut look = |at: u64| rogues.look(EXEC, vec!["a".into()], Boot(at));
        assert_eq!(look(1_000).new, ["a"]);
        assert_eq!(look(60_999), Look::default());
        assert_eq!(look(61_000).overdue, ["a"]);
        assert_eq!(look(71_000).overdue, ["a"], "again, as long as it is there");
    }

    #[test]
    fn one_that_is_gone_in_between_begins_anew() {
        let mut rogues = Orphans::default();
        rogues.look(EXEC, vec!["a".into()], Boot(0));
        rogues.look(EXEC, Vec::new(), Boot(30_000));
        assert!(rogues.is_empty());
        assert_eq!(rogues.look(EXEC, vec!["a".into()], Boot(70_000)).new, ["a"]);
    }

    #[test]
    fn each_executor_speaks_for_its_own_kind() {
        let mut rogues = Orphans::default();
        rogues.look(EXEC, vec!["a".into()], Boot(0));
        assert_eq!(rogues.look(ExecutorKind::Docker, vec!["a".into()], Boot(70_000)).new, ["a"]);
        assert_eq!(rogues.look(EXEC, vec!["a".into()], Boot(70_000)).overdue, ["a"]);
        assert_eq!(rogues.len(), 2);
    }
}
