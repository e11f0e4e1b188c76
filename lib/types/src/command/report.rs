//! What a node says about its attempts: reports as they happen, and traces after a restore.

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, JournalId, NodeEpoch, NodeHandle};
use crate::model::{Labels, Progress, Published, RunOrigin, Usage};
use crate::reason::{EndReason, Fault};
use crate::time::Timestamp;

/// Reports of one node about its attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    pub node: NodeHandle,
    pub epoch: NodeEpoch,
    /// The journal in which the reports are numbered.
    pub journal: JournalId,
    /// The reports in the order of their numbers. Those that were applied before are skipped.
    pub reports: Vec<AttemptReport>,
}

canonical!(NodeReport { 1: node, 2: epoch, 3: journal, 4: reports });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptReport {
    /// The report's number in the journal, counted from 1.
    pub sequence: u64,
    pub attempt: AttemptHandle,
    pub update: AttemptUpdate,
}

canonical!(AttemptReport { 1: sequence, 2: attempt, 3: update });

/// What happened to an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptUpdate {
    /// The attempt's program runs.
    Started { at: Timestamp, ports: Vec<Published> },
    /// The attempt is over.
    Ended {
        reason: EndReason,
        /// When the program began to run; `None` if it never did.
        started: Option<Timestamp>,
        at: Timestamp,
        /// The contents of the attempt's output file: lines of `key=value`.
        output: Vec<u8>,
        usage: Usage,
        /// Whose fault the end is. It has no meaning after a success.
        fault: Fault,
        /// True if the attempt ended after the signal to stop was sent.
        stopped: bool,
        /// How far it said that it was.
        progress: Option<Progress>,
    },
}

canonical!(enum AttemptUpdate {
    1: Started { 1: at, 2: ports },
    2: Ended { 1: reason, 2: started, 3: at, 4: output, 5: usage, 6: fault, 7: stopped, 8: progress },
});

/// A part of what a node has done since the backup from which the cluster was restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traces {
    pub node: NodeHandle,
    pub epoch: NodeEpoch,
    pub traces: Vec<Trace>,
    /// Only in the last part: the directories of all volumes of the node.
    pub volumes: Option<Vec<String>>,
}

canonical!(Traces { 1: node, 2: epoch, 3: traces, 4: volumes });

/// What the journal of a node has of one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    pub attempt: AttemptHandle,
    pub labels: Labels,
    pub origin: Option<RunOrigin>,
    /// The user id of the run.
    pub user: Option<u32>,
    /// The last thing that happened. `None` if the program has not begun yet.
    pub update: Option<AttemptUpdate>,
    /// True if the former servers have heard of the end.
    pub acknowledged: bool,
}

canonical!(Trace { 1: attempt, 2: labels, 3: origin, 4: user, 5: update, 6: acknowledged });

impl Trace {
    /// Shown as the one who cancelled a run. The node does not know the name.
    pub const CANCELLED_BY: &str = "somebody before the restore";

    /// How often its run had begun again.
    pub fn retries(&self) -> u32 {
        self.origin.as_ref().map_or(0, |origin| origin.retries)
    }

    pub fn is_cancelled(&self) -> bool {
        matches!(self.update, Some(AttemptUpdate::Ended { reason: EndReason::Cancelled(_), .. }))
    }

    pub fn is_live(&self) -> bool {
        !matches!(self.update, Some(AttemptUpdate::Ended { .. }))
    }

    /// The earliest instant that is known of the attempt.
    pub fn began(&self) -> Option<Timestamp> {
        match self.update.as_ref()? {
            AttemptUpdate::Started { at, .. } => Some(*at),
            AttemptUpdate::Ended { started, at, .. } => Some(started.unwrap_or(*at)),
        }
    }
}
