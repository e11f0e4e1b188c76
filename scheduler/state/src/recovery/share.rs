//! Accounts for what each node reports after a restore: recovered attempts and unknown volumes.
//!
//! Like a tenant, a node may hold as much as remains free.

use std::sync::Arc;

use berth_types::command::RecoveredAttempt;
use berth_types::command::reply::Rejection;
use berth_types::id::{NodeHandle, TenantHandle};
use berth_types::model::Volume;

use super::tables;
use crate::State;
use crate::store::{Change, NODE_CAPACITY_MIN};

/// The size of a record in the `latest_recovered` table, in bytes.
const KEY_BYTES: u64 = 64;

/// Checks that a node has not used up its share. It can exceed the share by one log entry.
pub(super) fn check_room_for_recovery(state: &State, node: NodeHandle) -> Result<(), Rejection> {
    let tally = state.index.recovered_bytes();
    let used = tally.total() + KEY_BYTES * state.tables.latest_recovered().len() as u64;
    let limit = state.state_memory().max(NODE_CAPACITY_MIN).saturating_sub(used);
    if tally.get(node) < limit {
        return Ok(());
    }
    Err(Rejection::Full { what: "bytes that a node reports after a restore".into(), limit })
}

pub(super) fn insert_recovered(state: &mut State, node: NodeHandle, recovered: Arc<RecoveredAttempt>) {
    tables::recovered::insert(state, recovered.attempt, (node, recovered));
}

/// Adds to a node's unknown volumes, and drops those of deleted tenants. This takes time in proportion to all of them.
pub(super) fn add_unknown_volumes(state: &mut State, node: NodeHandle, mut dirs: Vec<String>) {
    dirs.extend(take_unknown_volumes(state, node));
    dirs.retain(|dir| Volume::parse_dir_name(dir).is_none_or(|dir| !state.is_deleted(dir.tenant_id)));
    dirs.sort_unstable();
    dirs.dedup();
    if !dirs.is_empty() {
        tables::unknown_volumes::insert(state, node, Arc::new(dirs));
    }
}

pub(crate) fn take_unknown_volumes(state: &mut State, node: NodeHandle) -> Vec<String> {
    let dirs = tables::unknown_volumes::remove(state, &node).unwrap_or_default();
    Arc::unwrap_or_clone(dirs)
}

/// Removes a deleted tenant's directories from the unknown volumes of all nodes. Returns false if it has none.
pub(crate) fn erase_unknown_volumes(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let id = cx.state.tenant(tenant).id;
    let mut is_found = false;
    for (&node, dirs) in cx.state.tables.unknown_volumes().clone().iter() {
        cx.spend_on_reads(dirs.len());
        if dirs.iter().filter_map(|dir| Volume::parse_dir_name(dir)).any(|dir| dir.tenant_id == id) {
            add_unknown_volumes(cx.state, node, Vec::new());
            is_found = true;
        }
    }
    is_found
}
