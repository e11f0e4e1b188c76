//! The values that references have lately resolved to. A task can print a file that holds a value from before a rotation.

use std::collections::{HashMap, VecDeque};
use std::fmt;

use berth_types::model::PREVIOUS_VALUES_MAX;

/// The total size of a tenant's values. Beyond it, the one that was used longest ago is forgotten.
const TENANT_BYTES_MAX: usize = 4 << 20;

/// Each tenant's `(name, value)` pairs, the most recently used first. They are only in the agent's memory.
#[derive(Default)]
pub(super) struct RecentValues(HashMap<String, VecDeque<(String, String)>>);

impl fmt::Debug for RecentValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl RecentValues {
    pub(super) fn add(&mut self, tenant: &str, name: &str, value: String) {
        let pairs = self.0.entry(tenant.to_owned()).or_default();
        let added = (name.to_owned(), value);
        pairs.retain(|pair| *pair != added);
        pairs.push_front(added);

        let mut versions = 0;
        let mut bytes = 0;
        pairs.retain(|(known, value)| {
            versions += usize::from(known == name);
            bytes += known.len() + value.len();
            bytes <= TENANT_BYTES_MAX && (known != name || versions <= 1 + PREVIOUS_VALUES_MAX)
        });
    }

    pub(super) fn of(&self, tenant: &str, name: &str) -> impl Iterator<Item = &str> {
        let pairs = self.0.get(tenant).into_iter().flatten();
        pairs.filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_last_distinct_values_of_each_tenants_secret() {
        let mut recent = RecentValues::default();
        recent.add("acme", "key", "kept".to_owned());
        for value in ["1", "2", "3", "4", "5", "6", "6", "6"] {
            recent.add("acme", "pw", value.to_owned());
        }

        assert_eq!(Vec::from_iter(recent.of("acme", "pw")), ["6", "5", "4", "3", "2"]);
        assert_eq!(Vec::from_iter(recent.of("acme", "key")), ["kept"]);
        assert_eq!(recent.of("other", "pw").count(), 0);
    }
}
