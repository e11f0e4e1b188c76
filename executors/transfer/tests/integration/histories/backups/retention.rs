//! The model of retention: which generations must exist, and which must be gone.

use std::collections::BTreeSet;

use super::source::{Selection, Tree};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Intact,
    Damaged,
    /// It has expired, or the history has removed its manifest.
    Gone,
}

pub(super) struct Generation {
    pub(super) name: String,
    pub(super) day: Option<usize>,
    pub(super) selection: Selection,
    /// What the source held of that selection.
    pub(super) files: Tree,
    pub(super) state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It must stay, because it is among the newest intact generations.
    Recent,
    /// It must stay, because it is the last intact generation of one of the newest days that have any.
    LastOfDay,
    /// It must stay, because every later backup has left out some of its files.
    LastOfSelection,
    /// It must stay until the user removes it.
    Damaged,
    /// It may stay, because the selection has changed recently.
    Optional,
    /// A backup that nothing disturbs deletes it.
    Expired,
}

/// Decides on a generation that exists. `later` has all that were ever written after it. The policy keeps `retain`
/// generations, and `daily` days.
pub(super) fn judge(generation: &Generation, later: &[Generation], retain: usize, daily: usize) -> Verdict {
    if generation.state == State::Damaged {
        return Verdict::Damaged;
    }

    let intact = || later.iter().filter(|other| other.state == State::Intact);
    if intact().count() < retain {
        return Verdict::Recent;
    }
    let intact_days: BTreeSet<_> = intact().map(|other| other.day).collect();
    if !intact_days.contains(&generation.day) && intact_days.len() < daily {
        return Verdict::LastOfDay;
    }

    let days: BTreeSet<_> =
        later.iter().map(|other| other.day).filter(|day| *day != generation.day).collect();
    let is_within = |periods: usize| later.len() < periods * retain || days.len() < periods * daily;
    let is_narrower =
        |other: &Generation| generation.files.keys().any(|path| !other.selection.contains(path));
    if is_within(2) && later.iter().all(is_narrower) {
        return Verdict::LastOfSelection;
    }

    // Backups that overlap, or whose manifests were removed, may not have counted toward the further period.
    let has_changed = later.iter().any(|other| other.selection != generation.selection);
    if has_changed && is_within(4) { Verdict::Optional } else { Verdict::Expired }
}
