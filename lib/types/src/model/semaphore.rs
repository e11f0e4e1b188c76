//! Semaphore records.

use crate::encoding::canonical::canonical;

/// A tenant's counting semaphore. Its holders are derived from the live attempts and the runs in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Semaphore {
    /// The number of permits that can be held at the same time. Zero blocks all new holders.
    pub permits: u32,
    pub description: String,
}

canonical!(Semaphore { 1: permits, 2: description });
