use crate::encoding::canonical::canonical;
use crate::id::JobHandle;
use crate::reason::SkipReason;
use crate::time::Timestamp;

/// The leader's decisions about the due instants of one schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fire {
    pub job: JobHandle,
    /// The generation of the schedule on which the leader decided.
    pub generation: u64,
    /// The cursor on which the leader decided. If the cursor has moved since, the command does nothing.
    pub expected: Timestamp,
    /// The decisions, oldest first. All their instants are after `expected`.
    pub decisions: Vec<FireDecision>,
    /// The next instant after the last decision; `None` if there is none.
    pub next: Option<Timestamp>,
}

canonical!(Fire { 1: job, 2: generation, 3: expected, 4: decisions, 5: next });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FireDecision {
    /// The instant at which the schedule is due.
    pub nominal: Timestamp,
    /// `None` starts a run if the overlap policy allows it. Otherwise the reason to skip the instant.
    pub skip: Option<SkipReason>,
    /// How many instants up to `nominal` the decision is about. It is more than 1 only if they are skipped
    /// together.
    pub count: u32,
}

canonical!(FireDecision { 1: nominal, 2: skip, 3: count });
