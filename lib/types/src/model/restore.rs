//! What a cluster keeps in mind after it was restored from a backup, or recovered from one server.

use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::id::AttemptHandle;
use crate::time::Timestamp;

/// The last restore of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    /// The time of the last command in the backup.
    pub as_of: Timestamp,
    /// The first attempt that the backup does not have.
    pub lost_from: AttemptHandle,
    /// The first attempt of the restored cluster.
    pub lost_until: AttemptHandle,
    pub stage: RestorePhase,
    pub resumed: Option<Timestamp>,
}

canonical!(Restore { 1: as_of, 2: lost_from, 3: lost_until, 4: stage, 5: resumed });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePhase {
    /// Nodes send their traces, and the cluster waits for an operator.
    Waiting,
    /// An operator has resumed the cluster. It adopts all traces before it does anything else.
    Adopting,
    Resumed,
    /// The cluster works, and adopts the traces of a node that came late.
    AdoptingLate,
}

canonical!(enum RestorePhase { 1: Waiting, 2: Adopting, 3: Resumed, 4: AdoptingLate });

/// How far a node is with its traces. It gets no orders before they are adopted, so it starts and stops nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeTraces {
    /// This is also the state of all nodes of a cluster that was never restored.
    Adopted,
    Missing,
    Received,
}

canonical!(enum NodeTraces { 0: Adopted, 1: Missing, 2: Received });

impl Restore {
    /// The handles that the former servers may have given out after the backup.
    pub fn lost(&self) -> Range<AttemptHandle> {
        self.lost_from..self.lost_until
    }

    /// True while no schedule fires, no task is placed, no timer ends and no node is given up.
    pub fn stands_still(&self) -> bool {
        matches!(self.stage, RestorePhase::Waiting | RestorePhase::Adopting)
    }

    /// True if [`crate::command::Command::Adopt`] has work to do.
    pub fn adopts(&self) -> bool {
        matches!(self.stage, RestorePhase::Adopting | RestorePhase::AdoptingLate)
    }
}
