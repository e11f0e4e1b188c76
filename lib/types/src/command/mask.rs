//! Partial updates, with the semantics of AIP-134's `update_mask`.
//!
//! The state machine merges an update into the current value. A command thus depends only on its request, so
//! concurrent updates compose, and a retry has the same fingerprint.

use std::collections::{BTreeMap, BTreeSet};

use crate::encoding::canonical::canonical;

const EVERYTHING: &str = "*";

/// The fields that an update changes. An empty mask changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpdateMask {
    /// Field names as in the API, such as `scaling.min`; map keys, such as `limit.cpu`; or `*`.
    pub paths: BTreeSet<String>,
}

canonical!(UpdateMask { 1: paths });

impl UpdateMask {
    /// Returns the mask that replaces the whole object.
    pub fn all() -> UpdateMask {
        UpdateMask::of(&[EVERYTHING])
    }

    pub fn of(paths: &[&str]) -> UpdateMask {
        UpdateMask { paths: paths.iter().copied().map(str::to_owned).collect() }
    }

    pub fn is_all(&self) -> bool {
        self.paths.contains(EVERYTHING)
    }

    /// Returns whether the mask has `*`, this field, or a message that contains it.
    pub fn covers(&self, path: &str) -> bool {
        let mut parents = path.match_indices('.').map(|(end, _)| &path[..end]);
        self.is_all() || self.paths.contains(path) || parents.any(|parent| self.paths.contains(parent))
    }

    /// Iterates over the paths below `parent`, without that prefix.
    pub fn below<'a>(&'a self, parent: &'a str) -> impl Iterator<Item = &'a str> {
        self.paths.iter().filter_map(move |path| path.strip_prefix(parent)?.strip_prefix('.'))
    }

    /// Copies a field if the mask covers it.
    pub fn copy<T: Clone>(&self, path: &str, from: &T, to: &mut T) {
        if self.covers(path) {
            to.clone_from(from);
        }
    }

    /// Copies a whole map if the mask covers it, and otherwise the keys that the mask names. A named key that `from`
    /// lacks is removed.
    pub fn copy_map<V: Clone>(&self, path: &str, from: &BTreeMap<String, V>, to: &mut BTreeMap<String, V>) {
        self.copy(path, from, to);

        for key in self.below(path) {
            match from.get(key) {
                Some(value) => to.insert(key.to_owned(), value.clone()),
                None => to.remove(key),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_covers_itself_and_its_fields() {
        let mask = UpdateMask::of(&["scaling", "limit.cpu", "max"]);
        for path in ["scaling", "scaling.min"] {
            assert!(mask.covers(path), "{path}");
        }
        for path in ["limit", "max_running", "weight"] {
            assert!(!mask.covers(path), "{path}");
            assert!(UpdateMask::all().covers(path), "{path}");
        }
    }

    #[test]
    fn a_map_changes_by_key_or_as_a_whole() {
        let map = |entries: &[(&str, u32)]| -> BTreeMap<String, u32> {
            entries.iter().map(|&(key, value)| (key.to_owned(), value)).collect()
        };
        let updated = |path: &str| {
            let mut current = map(&[("a", 1), ("a.b", 1)]);
            UpdateMask::of(&[path]).copy_map("map", &map(&[("a", 2), ("c", 2)]), &mut current);
            current
        };

        assert_eq!(updated("map.a"), map(&[("a", 2), ("a.b", 1)]));
        assert_eq!(updated("map.a.b"), map(&[("a", 1)]));
        assert_eq!(updated("map"), map(&[("a", 2), ("c", 2)]));
        assert_eq!(updated("maps.a"), map(&[("a", 1), ("a.b", 1)]));
    }
}
