//! Tracks orphans: attempts that an executor finds but the journal does not contain, for example after the
//! data directory was wiped. An orphan is killed only after a delay, because its record may still arrive.

use std::collections::BTreeMap;

use berth_types::job_spec::ExecutorKind;
use berth_types::time::Millis;

use crate::clock::BootTime;

/// Delay before an orphan is killed.
pub const KILL_AFTER: Millis = Millis(60_000);

/// The orphans found by the last scan, and when each was first seen.
#[derive(Debug, Default)]
pub struct Orphans {
    since: BTreeMap<(ExecutorKind, String), BootTime>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanResult {
    /// Orphans seen for the first time.
    pub new: Vec<String>,
    /// Orphans that are due to be killed.
    pub overdue: Vec<String>,
}

impl Orphans {
    /// Records the complete list of orphans that one executor currently sees.
    pub fn scan(&mut self, kind: ExecutorKind, names: Vec<String>, now: BootTime) -> ScanResult {
        // Take out this executor's orphans, so that only those that it still sees are put back.
        let before = std::mem::take(&mut self.since);
        let (of_kind, others): (BTreeMap<_, _>, _) =
            before.into_iter().partition(|((executor, _), _)| *executor == kind);
        self.since = others;

        let mut scan = ScanResult::default();
        for name in names {
            let key = (kind, name.clone());
            let since = of_kind.get(&key).copied();
            self.since.insert(key, since.unwrap_or(now));

            match since {
                None => scan.new.push(name),
                Some(since) if now.since(since) >= KILL_AFTER => scan.overdue.push(name),
                Some(_) => {}
            }
        }
        scan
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
    fn orphan_is_reported_once_and_overdue_after_a_minute() {
        let mut orphans = Orphans::default();
        let mut scan = |at: u64| orphans.scan(EXEC, vec!["a".into()], BootTime(at));
        assert_eq!(scan(1_000).new, ["a"]);
        assert_eq!(scan(60_999), ScanResult::default());
        assert_eq!(scan(61_000).overdue, ["a"]);
        assert_eq!(scan(71_000).overdue, ["a"], "overdue for as long as it exists");
    }

    #[test]
    fn timer_resets_when_orphan_disappears() {
        let mut orphans = Orphans::default();
        orphans.scan(EXEC, vec!["a".into()], BootTime(0));
        orphans.scan(EXEC, Vec::new(), BootTime(30_000));
        assert!(orphans.is_empty());
        assert_eq!(orphans.scan(EXEC, vec!["a".into()], BootTime(70_000)).new, ["a"]);
    }

    #[test]
    fn executors_are_tracked_separately() {
        let mut orphans = Orphans::default();
        orphans.scan(EXEC, vec!["a".into()], BootTime(0));
        assert_eq!(orphans.scan(ExecutorKind::Container, vec!["a".into()], BootTime(70_000)).new, ["a"]);
        assert_eq!(orphans.scan(EXEC, vec!["a".into()], BootTime(70_000)).overdue, ["a"]);
        assert_eq!(orphans.len(), 2);
    }
}
