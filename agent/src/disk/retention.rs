//! Retention of the directories of attempts that the servers no longer track.

use std::collections::BTreeMap;

use berth_types::id::AttemptHandle;
use berth_types::time::{Millis, Timestamp};

use crate::supervisor::attempts::Attempts;

/// The most attempts whose directories are removed in one step.
const STEP: usize = 32;

/// How long the directories of forgotten attempts, with their logs, stay. The first limit that is reached
/// counts. Attempts that succeeded make room before those that failed, and the oldest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// The longest time after the attempt was forgotten.
    pub keep: Millis,
    /// The same for attempts that failed.
    pub keep_failed: Millis,
    /// The most bytes of all directories together.
    pub bytes: u64,
    /// The largest number of directories. The agent reads all of them when it starts.
    pub attempts: usize,
}

impl Default for Retention {
    fn default() -> Self {
        Retention {
            keep: Millis::from_secs(7 * 24 * 3600),
            keep_failed: Millis::from_secs(30 * 24 * 3600),
            bytes: 10 << 30,
            attempts: 50_000,
        }
    }
}

/// Returns attempts that are too old or too many, only a few at a time.
pub fn over_age(attempts: &Attempts, now: Timestamp, retention: Retention) -> Vec<AttemptHandle> {
    let in_order = attempts.forgotten_in_order();
    let surplus = in_order.len().saturating_sub(retention.attempts);
    if surplus > 0 {
        return in_order.take(surplus.min(STEP)).collect();
    }
    let old = |failed: bool, keep: Millis| {
        attempts.by_age(failed).take_while(move |(at, _)| *at + keep <= now).map(|(_, attempt)| attempt)
    };
    old(false, retention.keep).chain(old(true, retention.keep_failed)).take(STEP).collect()
}

/// Returns as many attempts as must go to bring the total size down to the limit.
pub fn over_bytes(
    attempts: &Attempts,
    sizes: &BTreeMap<AttemptHandle, u64>,
    retention: Retention,
) -> Vec<AttemptHandle> {
    let total: u64 = sizes.values().sum();
    let mut surplus = total.saturating_sub(retention.bytes);
    let mut over = Vec::new();
    for attempt in attempts.forgotten_in_order() {
        if surplus == 0 {
            break;
        }
        surplus = surplus.saturating_sub(sizes.get(&attempt).copied().unwrap_or(0));
        over.push(attempt);
    }
    over
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::ExecutorKind;

    use super::*;
    use crate::supervisor::attempts::Forgotten;

    /// Four attempts, of which the oldest has failed.
    fn four() -> Attempts {
        let mut attempts = Attempts::default();
        for n in 1..=4 {
            let forgotten = Forgotten {
                name: format!("a{n}"),
                kind: ExecutorKind::Exec,
                at: Timestamp(n * 1000),
                failed: n == 1,
            };
            attempts.insert_forgotten(AttemptHandle(n), forgotten);
        }
        attempts
    }

    fn retention() -> Retention {
        Retention { keep: Millis(10_000), keep_failed: Millis(20_000), bytes: 100, attempts: 10 }
    }

    #[test]
    fn the_old_and_the_surplus_go_and_what_failed_stays_longer() {
        let attempts = four();
        assert_eq!(over_age(&attempts, Timestamp(5_000), retention()), []);
        let old = [AttemptHandle(2), AttemptHandle(3)];
        assert_eq!(over_age(&attempts, Timestamp(13_000), retention()), old);
        let few = Retention { attempts: 2, ..retention() };
        assert_eq!(over_age(&attempts, Timestamp(5_000), few), old);
        assert_eq!(over_age(&attempts, Timestamp(21_000), retention()).last(), Some(&AttemptHandle(1)));
    }

    #[test]
    fn what_succeeded_makes_room_first() {
        let attempts = four();
        let sizes = [(1, 50), (2, 10), (3, 60), (4, 80)].map(|(n, bytes)| (AttemptHandle(n), bytes)).into();
        let all_that_succeeded = [2, 3, 4].map(AttemptHandle);
        assert_eq!(over_bytes(&attempts, &sizes, retention()), all_that_succeeded);
    }
}
