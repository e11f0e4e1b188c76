//! Builds the initial state of a restored cluster from a backup.

use berth_types::id::AttemptHandle;
use berth_types::model::{Node, NodeState, Promotion, RecoveryState, ReplayedRun, Restore, RestorePhase};
use berth_types::time::Millis;

use super::tables;
use crate::{State, cluster, services};

/// Number of attempt handles reserved for each cluster epoch. Epochs are timestamps in seconds, so this
/// allows about a million attempts per second.
const ATTEMPTS_PER_EPOCH: u64 = 1 << 20;
/// Number of tenant and batch IDs to skip after a restore, so that IDs allocated after the backup was
/// taken are not reused.
const SMALL_ID_GAP: u32 = 10_000;
/// Number of job IDs to skip after a restore, so that IDs allocated after the backup was taken are not
/// reused.
const JOB_ID_GAP: u64 = 1 << 32;
/// A restore skips 1/16 of the UID range, assuming that no more than that was allocated after the backup.
const UID_GAP_DIVISOR: u32 = 16;

impl State {
    /// Converts a backup's state into the initial state of cluster epoch `epoch`. The cluster stays frozen
    /// until an operator resumes it.
    ///
    /// IDs that nodes use in file names or as file owners skip far ahead, so that they cannot collide with
    /// IDs allocated after the backup.
    #[must_use]
    pub fn restored(mut self, epoch: u64) -> State {
        let users = self.user_ids().count;
        let unfinished = self.restore().filter(Restore::is_frozen);
        tables::recovered::clear(&mut self);
        tables::latest_recovered::clear(&mut self);

        let header = &mut self.tables.header;
        let next = &mut header.next;
        // If the backup is of a cluster that was itself still frozen, the gap begins where that restore's did.
        let (as_of, lost_from) = match unfinished {
            Some(earlier) => (earlier.as_of, earlier.lost_from),
            None => (header.time, AttemptHandle(next.attempt)),
        };

        next.attempt = (next.attempt + ATTEMPTS_PER_EPOCH).max(epoch * ATTEMPTS_PER_EPOCH);
        // Applications use revisions as fencing tokens.
        next.revision = (next.revision + ATTEMPTS_PER_EPOCH).max(epoch * ATTEMPTS_PER_EPOCH);
        next.tenant += SMALL_ID_GAP;
        next.batch += u64::from(SMALL_ID_GAP);
        next.job += JOB_ID_GAP;
        next.user = next.user.wrapping_add(users / UID_GAP_DIVISOR) % users;

        let lost_until = AttemptHandle(next.attempt);
        header.restore = Some(Restore {
            as_of,
            lost_from,
            lost_until,
            phase: RestorePhase::Waiting,
            resumed: None,
            replayed: None,
            promotion: unfinished.and_then(|earlier| earlier.promotion),
        });
        header.cluster_epoch = epoch;

        services::end_restored_sessions(&mut self);
        let nodes: Vec<_> = self.tables.nodes().iter().map(|(handle, _)| handle).collect();
        for node in nodes {
            // The agent numbers its reports from the beginning again after a restore.
            cluster::record_reports(&mut self, node, 0);
            cluster::set_recovery_state(&mut self, node, RecoveryState::Missing);
        }
        self
    }

    /// Like [`State::restored`], for the state of a standby.
    #[must_use]
    pub fn promoted(self, epoch: u64, fence_after: Option<Millis>) -> State {
        let mut state = self.restored(epoch);
        let promotion = Some(Promotion { fence_after, catch_up: false });
        state.tables.header.restore = state.restore().map(|restore| Restore { promotion, ..restore });
        state
    }

    /// Returns the most recent restore, if any.
    pub fn restore(&self) -> Option<Restore> {
        self.tables.header.restore
    }

    /// Returns true if the cluster was restored from a backup and an operator has not resumed it yet.
    pub fn is_frozen(&self) -> bool {
        self.restore().is_some_and(|restore| restore.is_frozen())
    }

    /// Returns the nodes that have not reported their attempts since the restore. This includes lost nodes,
    /// which may have reconnected after the backup.
    pub fn unreported_nodes(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.tables.nodes().iter().map(|(_, node)| &**node);
        nodes.filter(|node| node.recovery == RecoveryState::Missing && node.state != NodeState::Dead)
    }
}

pub(crate) fn replayed_run(state: &State) -> Option<ReplayedRun> {
    state.restore()?.replayed
}
