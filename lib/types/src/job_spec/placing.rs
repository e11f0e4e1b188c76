//! How the tasks of an array are placed in relation to each other.

use std::collections::BTreeMap;

use super::constraint::{CONSTRAINT_BYTES_MAX, Constraint, Test};
use crate::encoding::canonical::canonical;
use crate::time::Millis;

/// The most tasks of a gang. One entry of the log places them all.
pub const GANG_MAX: u32 = 1_000;
/// How long a gang waits if its spec does not say.
pub const GANG_TIMEOUT: Millis = Millis::from_secs(3600);
/// The most values of an attribute that have a share.
pub const SHARES_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Placing {
    /// Set if all tasks that wait are placed at once. They fail if they find no room within this time.
    pub gang: Option<Millis>,
    pub spread: Option<Spread>,
}

canonical!(Placing { 1: gang, 2: spread });

/// Divides the running tasks among the values of an attribute, as far as there is room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spread {
    /// The name of the attribute, as in constraints.
    pub over: String,
    /// The share of each value, at least 1. Empty if all values have the same.
    pub shares: BTreeMap<String, u32>,
}

canonical!(Spread { 1: over, 2: shares });

impl Spread {
    /// Reads the name of an attribute. `None` if the text is something else.
    pub fn attribute(text: &str) -> Option<String> {
        let read = Constraint::parse(text).ok()?;
        (read.test == Test::Present && text.len() <= CONSTRAINT_BYTES_MAX).then_some(read.attribute)
    }
}
