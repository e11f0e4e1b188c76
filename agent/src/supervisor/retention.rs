//! Retention of the directories of attempts that the servers no longer track.

use std::collections::BTreeMap;

use berth_shares::Usage;
use berth_types::id::AttemptHandle;
use berth_types::time::{Millis, Timestamp};

use crate::supervisor::attempts::Attempts;

/// Maximum number of attempt directories removed per batch.
const BATCH_SIZE: usize = 32;

/// Retention limits for the directories and logs of attempts that the servers no longer track. Whichever
/// limit is reached first applies. The tenant that has the most loses attempts first, so that it cannot evict
/// the logs of others. Its successful attempts go before its failed ones, oldest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Maximum time to keep a successful attempt's directory after the servers stop tracking the attempt.
    pub max_age: Millis,
    /// Maximum time to keep a failed attempt's directory after the servers stop tracking the attempt.
    pub max_age_failed: Millis,
    /// Maximum total size of all directories.
    pub bytes: u64,
    /// Maximum number of directories. The agent reads all of them at startup.
    pub attempts: usize,
}

impl Default for Retention {
    fn default() -> Self {
        Retention {
            max_age: Millis::from_secs(7 * 24 * 3600),
            max_age_failed: Millis::from_secs(30 * 24 * 3600),
            bytes: 10 << 30,
            attempts: 50_000,
        }
    }
}

/// Returns the next batch of attempts that exceed the age or count limit.
pub fn expired(attempts: &Attempts, now: Timestamp, retention: Retention) -> Vec<AttemptHandle> {
    let surplus = attempts.forgotten_in_order().len().saturating_sub(retention.attempts);
    if surplus > 0 {
        let tenants = attempts.forgotten_by_tenant().into_iter();
        let usage = tenants.map(|(tenant, own)| (tenant, own.len() as u64)).collect();
        // For this limit, each attempt has the size 1.
        return evict_from_largest(attempts, usage, surplus.min(BATCH_SIZE) as u64, |_| 1);
    }

    let old = |failed: bool, max_age: Millis| {
        attempts.by_age(failed).take_while(move |(at, _)| *at + max_age <= now).map(|(_, attempt)| attempt)
    };
    let succeeded = old(false, retention.max_age);
    let failed = old(true, retention.max_age_failed);
    succeeded.chain(failed).take(BATCH_SIZE).collect()
}

/// Returns the attempts to evict to bring the total size within the limit.
pub fn over_size_limit(
    attempts: &Attempts,
    sizes: &BTreeMap<AttemptHandle, u64>,
    retention: Retention,
) -> Vec<AttemptHandle> {
    let size = |attempt| sizes.get(&attempt).copied().unwrap_or(0);
    let tenants = attempts.forgotten_by_tenant().into_iter();
    let usage = tenants.map(|(tenant, own)| (tenant, own.map(size).sum::<u64>())).collect();

    let surplus = sizes.values().sum::<u64>().saturating_sub(retention.bytes);
    evict_from_largest(attempts, usage, surplus, size)
}

/// Takes attempts from the largest member of the largest group of tenants, until their sizes add up to `surplus`.
fn evict_from_largest<'a>(
    attempts: &'a Attempts,
    mut usage: Usage<'a>,
    mut surplus: u64,
    size: impl Fn(AttemptHandle) -> u64,
) -> Vec<AttemptHandle> {
    let mut queues = attempts.forgotten_by_tenant();
    let mut evicted = Vec::new();
    while surplus > 0
        && let Some((_, tenant)) = usage.largest()
        && let Some(attempt) = queues.get_mut(tenant).and_then(Iterator::next)
    {
        usage.subtract(tenant, size(attempt));
        surplus = surplus.saturating_sub(size(attempt));
        evicted.push(attempt);
    }
    evicted
}

#[cfg(test)]
mod tests {
    use berth_types::id::TenantId;
    use berth_types::job_spec::ExecutorKind;

    use super::*;
    use crate::effect::Forgotten;

    /// Returns four attempts, the oldest of which failed.
    fn four() -> Attempts {
        let mut attempts = Attempts::default();
        for n in 1..=4 {
            let forgotten = Forgotten {
                name: format!("a{n}"),
                tenant: "evil".into(),
                tenant_id: TenantId(1),
                kind: ExecutorKind::Exec,
                at: Timestamp(n * 1000),
                failed: n == 1,
            };
            attempts.insert_forgotten(AttemptHandle(n), forgotten);
        }
        attempts
    }

    fn retention() -> Retention {
        Retention { max_age: Millis(10_000), max_age_failed: Millis(20_000), bytes: 100, attempts: 10 }
    }

    #[test]
    fn evicts_old_and_surplus_attempts_and_keeps_failures_longer() {
        let attempts = four();
        assert_eq!(expired(&attempts, Timestamp(5_000), retention()), []);

        let old = [AttemptHandle(2), AttemptHandle(3)];
        assert_eq!(expired(&attempts, Timestamp(13_000), retention()), old);

        let few = Retention { attempts: 2, ..retention() };
        assert_eq!(expired(&attempts, Timestamp(5_000), few), old);
        assert_eq!(expired(&attempts, Timestamp(21_000), retention()).last(), Some(&AttemptHandle(1)));
    }

    #[test]
    fn evicts_successful_attempts_first() {
        let attempts = four();
        let sizes = [(1, 50), (2, 10), (3, 60), (4, 80)].map(|(n, bytes)| (AttemptHandle(n), bytes)).into();
        let all_that_succeeded = [2, 3, 4].map(AttemptHandle);
        assert_eq!(over_size_limit(&attempts, &sizes, retention()), all_that_succeeded);
    }

    #[test]
    fn tenant_with_the_most_cannot_evict_older_logs_of_another() {
        let mut attempts = four();
        let name = "old".into();
        let tenant = "good".into();
        let old = Forgotten {
            name,
            tenant,
            tenant_id: TenantId(2),
            kind: ExecutorKind::Exec,
            at: Timestamp(1),
            failed: false,
        };
        attempts.insert_forgotten(AttemptHandle(0), old);

        let sizes = (0..=4).map(|n| (AttemptHandle(n), 30)).collect();
        assert_eq!(over_size_limit(&attempts, &sizes, retention()), [2, 3].map(AttemptHandle));

        let few = Retention { attempts: 4, ..retention() };
        assert_eq!(expired(&attempts, Timestamp(5_000), few), [AttemptHandle(2)]);
    }
}
