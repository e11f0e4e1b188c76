//! Feature levels for rolling upgrades. A release that adds a command or field supports one more level than
//! its predecessor. The log never contains anything above the cluster's level, so releases can run side by
//! side until an operator raises it (`docs/guides/upgrade.md`).

use crate::encoding::stored::{self, Stored};

/// The base feature level. It applies to fields and variants without `since`, and to members and agents that
/// report no level.
pub const BASE: u32 = 1;

/// The highest feature level that this release supports. Its rules may change until a build that supports it is
/// recorded in `tests/releases`. Those of lower levels never change.
pub const MAX_SUPPORTED: u32 = 2;

/// The node attribute that holds the agent's highest supported level.
pub const ATTRIBUTE: &str = "berth.level";

/// The node attribute that holds the agent's version.
pub const VERSION_ATTRIBUTE: &str = "berth.version";

/// Returns the level required to decode `value`, or `None` if every release can decode it.
pub fn required_for(value: &impl Stored) -> Option<u32> {
    Some(stored::level_of(value)).filter(|level| *level > BASE)
}
