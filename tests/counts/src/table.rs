//! The committed counts, and their comparison with measured ones.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

/// Counts by name, each per unit of work.
pub(crate) type Counts = BTreeMap<String, f64>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Table {
    /// The compiler and the architecture for which the instruction counts hold.
    pub(crate) instructions_toolchain: String,
    pub(crate) allocations: Counts,
    pub(crate) instructions: Counts,
    pub(crate) system_calls: Counts,
}

impl Table {
    pub(crate) fn committed() -> Result<Table> {
        toml::from_str(include_str!("../counts.toml")).context("cannot parse tests/counts/counts.toml")
    }
}

/// How far a count may be from the recorded one. The larger of the two limits applies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tolerance {
    pub(crate) percent: f64,
    pub(crate) absolute: f64,
}

/// Prints the measured counts in the table's syntax, and fails if any differs from the recorded one by more than `tolerance`.
///
/// An improvement fails too. Otherwise it would leave room for a later regression to pass unnoticed.
pub(crate) fn compare(recorded: &Counts, measured: &Counts, tolerance: Tolerance) -> Result<()> {
    let mut changed = Vec::new();
    for name in recorded.keys().chain(measured.keys()).collect::<BTreeSet<_>>() {
        let line =
            measured.get(name).map_or_else(|| format!("# {name}"), |count| format!("{name:?} = {count:.1}"));
        let (comment, is_changed) = match (recorded.get(name), measured.get(name)) {
            (Some(old), Some(new)) => {
                let limit = (old * tolerance.percent / 100.0).max(tolerance.absolute);
                (format!("was {old:.1}"), (new - old).abs() > limit)
            }
            (None, _) => ("not in the table".to_owned(), true),
            (_, None) => ("no longer measured".to_owned(), true),
        };
        println!("{line:<64} # {comment}{}", if is_changed { ", CHANGED" } else { "" });
        changed.extend(is_changed.then_some(name.as_str()));
    }
    ensure!(
        changed.is_empty(),
        "these counts differ from the table by more than {}%: {}\n\
         Record an improvement in tests/counts/counts.toml. Fix a regression, or record it and give the reason in the commit message.",
        tolerance.percent,
        changed.join("; ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(recorded: &[(&str, f64)], measured: &[(&str, f64)]) -> bool {
        let counts =
            |pairs: &[(&str, f64)]| pairs.iter().map(|&(name, count)| (name.to_owned(), count)).collect();
        compare(&counts(recorded), &counts(measured), Tolerance { percent: 2.0, absolute: 0.1 }).is_ok()
    }

    #[test]
    fn counts_must_match_in_both_directions() {
        // The tolerance is 2 for a count of 100, and the absolute 0.1 for a count of 0.
        assert!(matches(&[("a", 100.0), ("b", 0.0)], &[("a", 101.9), ("b", 0.05)]));
        assert!(!matches(&[("a", 100.0)], &[("a", 102.1)]));
        assert!(!matches(&[("a", 100.0)], &[("a", 97.9)]));
        assert!(!matches(&[("a", 0.0)], &[("a", 1.0)]));
        assert!(!matches(&[("a", 100.0)], &[]));
        assert!(!matches(&[], &[("a", 100.0)]));
    }
}
