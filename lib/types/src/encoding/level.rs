//! Feature levels. A release that adds a command or a field knows one level more than the release before.
//! A cluster has a level too, and its log holds nothing above it. So releases run side by side until an operator
//! raises the level (`docs/upgrades.md`).

use crate::encoding::stored::{self, Stored};

/// The level of everything that has no `since` in its list of fields, and of a member or agent that reports none.
pub const BASE: u32 = 1;

/// The highest level that this release knows. Until the first release, a format change does not raise it.
pub const KNOWN: u32 = 1;

/// The attribute of a node in which its agent reports the highest level that it knows.
pub const ATTRIBUTE: &str = "berth.level";

/// The attribute of a node in which its agent reports its release.
pub const VERSION_ATTRIBUTE: &str = "berth.version";

/// Returns the level that a reader of the value must know. `None` if every release can read it.
pub fn needed_for(value: &impl Stored) -> Option<u32> {
    Some(stored::level_of(value)).filter(|level| *level > BASE)
}
