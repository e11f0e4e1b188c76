//! The values that references have lately resolved to. A task can print a file that holds a value from before a rotation.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::time::{Duration, Instant};

use berth_types::assignment::TenantKey;
use berth_types::model::PREVIOUS_VALUES_MAX;

/// The total size of all values, which tenants share. Beyond its share, a tenant loses those it used longest ago.
const BYTES_MAX: u64 = 16 << 20;
/// What an entry counts for besides its text.
const ENTRY_BYTES: usize = 128;
/// How long a value is kept after a store has last returned it.
const KEPT_FOR: Duration = Duration::from_hours(7 * 24);

struct Entry {
    name: String,
    value: String,
    used: Instant,
}

impl Entry {
    fn bytes(&self) -> u64 {
        (ENTRY_BYTES + self.name.len() + self.value.len()) as u64
    }
}

/// The entries of each tenant that has run a task, the most recently used first. They are only in the agent's memory.
#[derive(Default)]
pub(super) struct RecentValues(HashMap<String, VecDeque<Entry>>);

impl fmt::Debug for RecentValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl RecentValues {
    /// Keeps at least this value until the next call.
    pub(super) fn add(&mut self, tenant: &TenantKey, name: &str, value: String, now: Instant) {
        let key = tenant.to_string();
        let mut entries = self.0.remove(&key).unwrap_or_default();
        let is_recent = |entry: &Entry| now.saturating_duration_since(entry.used) < KEPT_FOR;
        self.0.retain(|_, entries| {
            entries.retain(is_recent);
            !entries.is_empty()
        });

        let held = self
            .0
            .iter()
            .map(|(key, entries)| (berth_shares::name_in(key), entries.iter().map(Entry::bytes).sum()));
        let held: Vec<(&str, u64)> = held.collect();
        let free = BYTES_MAX.saturating_sub(held.iter().map(|(_, bytes)| bytes).sum());
        let room = berth_shares::room(&tenant.name, held.iter().copied(), |own| free.saturating_sub(own) / 2);

        entries.retain(|entry| entry.name != name || entry.value != value);
        let added = Entry { name: name.to_owned(), value, used: now };
        let (mut versions, mut bytes) = (0, added.bytes());
        entries.retain(|entry| {
            versions += usize::from(entry.name == name);
            bytes += entry.bytes();
            is_recent(entry) && bytes <= room && (entry.name != name || versions <= PREVIOUS_VALUES_MAX)
        });
        entries.push_front(added);
        self.0.insert(key, entries);
    }

    pub(super) fn of(&self, tenant: &TenantKey, name: &str) -> impl Iterator<Item = &str> {
        let entries = self.0.get(&tenant.to_string()).into_iter().flatten();
        entries.filter(move |entry| entry.name == name).map(|entry| entry.value.as_str())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use berth_types::id::TenantId;

    use super::*;

    pub(in crate::exec::references) fn tenant(name: &str, id: u64) -> TenantKey {
        TenantKey { name: name.to_owned(), id: TenantId(id) }
    }

    #[test]
    fn keeps_the_last_distinct_values_of_each_tenants_secret_for_a_week() {
        let (mut recent, acme, now) = (RecentValues::default(), &tenant("acme", 1), Instant::now());
        recent.add(acme, "key", "kept".to_owned(), now);
        for value in ["1", "2", "3", "4", "5", "6", "6", "6"] {
            recent.add(acme, "pw", value.to_owned(), now);
        }

        assert_eq!(Vec::from_iter(recent.of(acme, "pw")), ["6", "5", "4", "3", "2"]);
        assert_eq!(Vec::from_iter(recent.of(acme, "key")), ["kept"]);
        assert_eq!(recent.of(&tenant("acme", 2), "pw").count(), 0, "a later tenant of that name");

        recent.add(&tenant("other", 3), "pw", "new".to_owned(), now + KEPT_FOR);
        assert_eq!(recent.of(acme, "pw").count(), 0);
    }

    #[test]
    fn a_group_of_tenants_leaves_room_for_others() {
        let (mut recent, now) = (RecentValues::default(), Instant::now());
        for at in 0..2000 {
            let child = tenant(&format!("big--{}", at % 20), at % 20);
            recent.add(&child, &at.to_string(), "x".repeat(32 << 10), now);
        }
        assert!(recent.0.values().flatten().map(Entry::bytes).sum::<u64>() < BYTES_MAX);

        let acme = &tenant("acme", 99);
        recent.add(acme, "pw", "old".to_owned(), now);
        recent.add(acme, "pw", "new".to_owned(), now);
        assert_eq!(Vec::from_iter(recent.of(acme, "pw")), ["new", "old"]);
    }
}
