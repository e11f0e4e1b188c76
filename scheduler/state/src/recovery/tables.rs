//! The tables that only `recovery` writes, with the indexes and charges that follow from their records.

use std::sync::Arc;

use berth_types::command::RecoveredAttempt;
use berth_types::id::{AttemptHandle, NodeHandle};
use berth_types::model::SkippedEntry;

use crate::store::{ColdTable, Counter, Memory, tables, unknown_volumes_memory};

tables! {
    owner: recovery;

    /// Attempts that nodes reported after a restore and that the cluster has not adopted yet, each with its
    /// node. For each task, only the latest attempt in each retry of the run is stored.
    40: recovered: ColdTable<AttemptHandle, (NodeHandle, Arc<RecoveredAttempt>)> {
        /// The size of what each node has reported, in bytes.
        index pub(crate) recovered_bytes: Counter<NodeHandle> =
            |_, (node, attempt)| Some((*node, attempt.memory()));
    },
    /// The latest attempt reported after a restore for each task, step and run. The key is a hash of the
    /// names that identify the task, step or run.
    41: latest_recovered: ColdTable<u128, AttemptHandle>,
    /// Volume directories that exist on a node but not in the backup. The node leaves them in place.
    42: unknown_volumes: ColdTable<NodeHandle, Arc<Vec<String>>> {
        extend recovered_bytes = |&node, dirs| Some((node, unknown_volumes_memory(dirs)));
    },
    /// Log entries that an operator had the members skip, by index.
    44: skipped_entries: ColdTable<u64, SkippedEntry>,
}
