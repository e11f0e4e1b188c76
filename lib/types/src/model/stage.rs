//! The records of jobs that declare data, and of the links between them.

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, StageHandle, TenantHandle};
use crate::time::window::Size;
use crate::time::{Millis, Timestamp};

/// All windows of a job. It outlives the job. A job of the same name with the same windows continues it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub tenant: TenantHandle,
    pub name: String,
    pub size: Size,
    pub timezone: String,
    /// `None` if the job was deleted, or has other windows now.
    pub job: Option<JobHandle>,
    /// The number of the recipe that new runs get.
    pub recipe: u16,
    /// How many pages of windows it has.
    pub pages: u32,
    /// A mean over its runs, in which the newest count most.
    pub cost: Cost,
    /// When its people were last told about stale windows.
    pub told: Timestamp,
    /// When its job came. What was made before starts no runs of it.
    pub since: Timestamp,
    /// How many of its windows are deferred.
    pub deferred: u32,
}

canonical!(Stage {
    1: tenant,
    2: name,
    3: size,
    4: timezone,
    5: job,
    6: recipe,
    7: pages,
    8: cost,
    9: told,
    10: since,
    11: deferred
});

/// What one run costs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cost {
    pub takes: Millis,
    /// The cores that its tasks ask for, times their milliseconds.
    pub core_ms: u64,
}

canonical!(Cost { 1: takes, 2: core_ms });

/// The declared data of a job, with the links that it had at some time. It never changes. The edges of a window
/// follow from its recipe, so they are not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipe {
    /// In the order of the inputs of the spec.
    pub reads: Vec<Read>,
    pub writes: Vec<Write>,
}

canonical!(Recipe { 1: reads, 2: writes });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// The URI in the words of the tenant, as a text of [`crate::time::window::format`].
    pub uri: String,
    /// The same in words that mean the same for every job.
    pub address: String,
    /// An external input has none.
    pub producers: Vec<StageHandle>,
    pub back: u32,
    pub optional: bool,
}

canonical!(Read { 1: uri, 2: address, 3: producers, 4: back, 5: optional });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub uri: String,
    pub address: String,
    pub readers: Vec<String>,
    pub shared: bool,
}

canonical!(Write { 1: uri, 2: address, 3: readers, 4: shared });

impl Recipe {
    pub fn producers(&self) -> impl Iterator<Item = StageHandle> {
        self.reads.iter().flat_map(|read| &read.producers).copied()
    }
}
