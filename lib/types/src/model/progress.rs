//! How far a task says that it is.

use crate::encoding::canonical::canonical;

/// What an attempt said last of its progress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    pub done: u64,
    /// `None` if nobody knows how much there is.
    pub total: Option<u64>,
    /// What is counted, such as `rows`.
    pub unit: String,
    /// In words.
    pub note: String,
}

canonical!(Progress { 1: done, 2: total, 3: unit, 4: note });

impl Progress {
    /// The longest unit, in bytes.
    pub const UNIT_MAX: usize = 24;
    /// The longest note, in bytes.
    pub const NOTE_MAX: usize = 300;
}
