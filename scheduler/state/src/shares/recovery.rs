//! Accounts for what each node reports after a restore: recovered attempts and unknown volumes.
//!
//! Like a tenant, a node may hold as much as remains free.

use std::sync::Arc;

use berth_types::command::RecoveredAttempt;
use berth_types::command::reply::Rejection;
use berth_types::id::{AttemptHandle, NodeHandle};
use imbl::OrdMap;

use super::memory::unknown_volumes_memory;
use super::{Memory, NODE_CAPACITY_MIN};
use crate::{State, Tables};

/// The size of a record in the `latest_recovered` table, in bytes.
const KEY_BYTES: u64 = 64;

/// Sizes in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RecoveryTally {
    total: u64,
    nodes: OrdMap<NodeHandle, u64>,
}

impl RecoveryTally {
    pub(super) fn of(tables: &Tables) -> RecoveryTally {
        let mut tally = RecoveryTally::default();
        for (_, (node, recovered)) in tables.recovered.iter() {
            tally.add(*node, recovered.memory());
        }
        for (node, dirs) in tables.unknown_volumes.iter() {
            tally.add(*node, unknown_volumes_memory(dirs));
        }
        tally
    }

    fn add(&mut self, node: NodeHandle, bytes: u64) {
        if bytes > 0 {
            self.total += bytes;
            *self.nodes.entry(node).or_default() += bytes;
        }
    }

    fn sub(&mut self, node: NodeHandle, bytes: u64) {
        self.total = self.total.saturating_sub(bytes);
        let left = self.nodes.remove(&node).unwrap_or(0).saturating_sub(bytes);
        if left > 0 {
            self.nodes.insert(node, left);
        }
    }
}

impl State {
    /// Checks that a node has not used up its share. It can exceed the share by one log entry.
    pub(crate) fn check_room_for_recovery(&self, node: NodeHandle) -> Result<(), Rejection> {
        let tally = &self.index.ledger.recovery;
        let used = tally.total + KEY_BYTES * self.tables.latest_recovered.len() as u64;
        let limit = self.state_memory().max(NODE_CAPACITY_MIN).saturating_sub(used);
        if tally.nodes.get(&node).copied().unwrap_or(0) < limit {
            return Ok(());
        }
        Err(Rejection::Full { what: "bytes that a node reports after a restore".into(), limit })
    }

    pub(crate) fn insert_recovered(&mut self, node: NodeHandle, recovered: Arc<RecoveredAttempt>) {
        let attempt = recovered.attempt;
        self.remove_recovered(attempt);
        self.index.ledger.recovery.add(node, recovered.memory());
        self.tables.recovered.insert(attempt, (node, recovered));
    }

    pub(crate) fn remove_recovered(
        &mut self,
        attempt: AttemptHandle,
    ) -> Option<(NodeHandle, Arc<RecoveredAttempt>)> {
        let (node, recovered) = self.tables.recovered.remove(&attempt)?;
        self.index.ledger.recovery.sub(node, recovered.memory());
        Some((node, recovered))
    }

    /// Adds to a node's unknown volumes. This takes time in proportion to all of them.
    pub(crate) fn add_unknown_volumes(&mut self, node: NodeHandle, mut dirs: Vec<String>) {
        dirs.extend(self.take_unknown_volumes(node));
        dirs.sort_unstable();
        dirs.dedup();
        if !dirs.is_empty() {
            self.index.ledger.recovery.add(node, unknown_volumes_memory(&dirs));
            self.tables.unknown_volumes.insert(node, Arc::new(dirs));
        }
    }

    pub(crate) fn take_unknown_volumes(&mut self, node: NodeHandle) -> Vec<String> {
        let dirs = self.tables.unknown_volumes.remove(&node).unwrap_or_default();
        self.index.ledger.recovery.sub(node, unknown_volumes_memory(&dirs));
        Arc::unwrap_or_clone(dirs)
    }
}
