//! Changes to a copy of the state, with which a dry run predicts what the real commands would do.

use berth_types::command::reply::Applied;
use berth_types::command::{Command, Envelope, Origin};
use berth_types::id::{EntryId, NodeHandle};
use berth_types::model::{Packing, RecoveryState};
use berth_types::time::Timestamp;

use crate::hooks::apply;
use crate::{State, cluster};

/// Applies a command to a copy of the state.
pub fn simulate(state: &mut State, command: Command, time: Timestamp) -> Applied {
    let header = state.tables.header;
    let entry = EntryId::default();
    let envelope = Envelope {
        feature_level: header.feature_level,
        cluster_epoch: header.cluster_epoch,
        term: entry.term,
        time,
        request: None,
        actor: String::new(),
        origin: Origin::Leader,
        command,
        from: String::new(),
        audit_event: None,
    };
    apply(state, entry, envelope)
}

/// Sets a pool's packing strategy in a copy of the state, bypassing validation.
pub fn assume_packing(state: &mut State, pool: &str, packing: Packing) {
    cluster::set_packing(state, pool, packing);
}

/// Marks a node as fully recovered after a restore, meaning that the cluster has adopted all of its attempts.
/// Only for use on a copy of the state.
pub fn assume_recovered(state: &mut State, node: NodeHandle) {
    cluster::set_recovery_state(state, node, RecoveryState::Adopted);
}
