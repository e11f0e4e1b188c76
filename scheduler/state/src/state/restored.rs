//! Makes the first state of a restored cluster from the state of a backup.

use std::sync::Arc;

use berth_types::id::{AttemptHandle, NodeHandle};
use berth_types::model::{Node, NodeState, NodeTraces, Restore, RestorePhase};

use super::{State, Tables};

/// Each epoch has its own handles of attempts. An epoch is a second, so this is a million attempts a second.
const ATTEMPTS_OF_EPOCH: u64 = 1 << 20;
/// The former servers have made fewer tenants and backfills than this since the backup.
const FEW: u32 = 10_000;
/// They have made fewer jobs than this.
const MANY: u64 = 1 << 32;
/// They have used less than one of so many parts of the range of user ids.
const USER_PARTS: u32 = 16;

impl State {
    /// The state with which a cluster begins `epoch`. It waits for an operator. All numbers that reach nodes, in names of
    /// files or as their owners, go on far above those that the former servers have given out.
    #[must_use]
    pub fn restored(self, epoch: u64) -> State {
        let (users, unfinished) = (self.user_ids().count, self.restore().filter(Restore::stands_still));
        let Tables { traces, latest_traces, .. } = Tables::new();
        let mut tables = Tables { traces, latest_traces, ..self.tables };
        let header = &mut tables.header;
        let next = &mut header.next;
        let (as_of, lost_from) = match unfinished {
            Some(earlier) => (earlier.as_of, earlier.lost_from),
            None => (header.time, AttemptHandle(next.attempt)),
        };
        next.attempt = (next.attempt + ATTEMPTS_OF_EPOCH).max(epoch * ATTEMPTS_OF_EPOCH);
        next.tenant += FEW;
        next.backfill += u64::from(FEW);
        next.job += MANY;
        next.user = next.user.wrapping_add(users / USER_PARTS) % users;
        let lost_until = AttemptHandle(next.attempt);
        header.restore =
            Some(Restore { as_of, lost_from, lost_until, stage: RestorePhase::Waiting, resumed: None });
        header.cluster_epoch = epoch;
        let nodes: Vec<NodeHandle> = tables.nodes.iter().map(|(handle, _)| handle).collect();
        for handle in nodes {
            tables.nodes.update(handle, |node| {
                let node = Arc::make_mut(node);
                // The agent numbers its reports anew.
                (node.reported, node.traces) = (0, NodeTraces::Missing);
            });
        }
        State { tables, ..self }
    }

    /// The last restore; `None` if there never was one.
    pub fn restore(&self) -> Option<Restore> {
        self.tables.header.restore
    }

    /// True from a restore until the cluster has resumed.
    pub fn stands_still(&self) -> bool {
        self.restore().is_some_and(|restore| restore.stands_still())
    }

    /// The nodes that have not sent their traces since the restore. One that was lost may have returned after the backup.
    pub fn nodes_without_traces(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.tables.nodes.iter().map(|(_, node)| &**node);
        nodes.filter(|node| node.traces == NodeTraces::Missing && node.state != NodeState::Dead)
    }
}
