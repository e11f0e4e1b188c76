//! Invariants of nodes, blobs and the audit log.
//!
//! The property tests and the simulation run these checks.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::model::{BlobHolder, Timer};

use crate::State;
use crate::store::{Check, Memory, ensure};

/// Recounts the references to each blob, from holders and from manifests, and compares them with the stored
/// reference counts. A referenced blob that is missing or not committed also makes the two maps differ.
fn users_match_references(state: &State) -> Check {
    let tables = &state.tables;
    let held = tables.blob_holds().iter().map(|((_, key), ())| *key);
    let listed = tables
        .manifests()
        .iter()
        .flat_map(|(&(tenant, _), files)| files.iter().map(move |file| (tenant, *file)));
    let mut references = BTreeMap::new();
    for key in held.chain(listed) {
        *references.entry(key).or_insert(0u64) += 1;
    }

    let used = tables.blobs().iter().filter(|(_, record)| record.users > 0 && record.committed);
    let users: BTreeMap<_, _> = used.map(|(key, record)| (*key, record.users)).collect();
    ensure("a blob is committed and counts its references", users == references, || {
        format!("{users:?} {references:?}")
    })
}

fn holders_exist(state: &State) -> Check {
    let tables = &state.tables;
    for ((holder, _), ()) in tables.blob_holds().iter() {
        let exists = match *holder {
            BlobHolder::Spec(spec) => tables.specs().get(spec).is_some(),
            BlobHolder::Version { job, version } => tables.job_versions().get(&(job, version)).is_some(),
            BlobHolder::Run(run) => tables.runs().get(run).is_some(),
        };
        ensure("the holder of a blob exists", exists, || format!("{holder:?}"))?;
    }
    Ok(())
}

/// Checks that no two nodes own the same name. A replaced or dead node may stay in the state only while it
/// may still have running attempts, or until a timer finishes its cleanup.
fn node_names_are_unique(state: &State) -> Check {
    let mut names = BTreeSet::new();
    for (handle, node) in state.tables.nodes().iter() {
        if node.owns_name() {
            let fresh = names.insert(&node.name);
            ensure("node names are unique", fresh, || format!("{handle:?} {}", node.name))?;
            continue;
        }

        let has_attempts = state.index.attempts_on(handle).next().is_some();
        let has_timer =
            || state.tables.timers().iter().any(|((_, timer), ())| *timer == Timer::Evacuate(handle));
        ensure("a replaced node is removed with its last attempt", has_attempts || has_timer(), || {
            format!("{node:?}")
        })?;
    }
    Ok(())
}

fn audit_log_is_bounded(state: &State) -> Check {
    let tables = &state.tables;
    let limit = state.limits.audit_bytes;
    let logs = [
        tables.admin_audit_log(),
        tables.job_audit_log(),
        tables.run_audit_log(),
        tables.rejection_audit_log(),
    ];

    let sizes = logs.map(|log| log.iter().map(|(_, record)| record.memory()).sum::<u64>());
    let fits = sizes.iter().all(|size| *size <= limit);
    ensure("the audit log is bounded", fits, || format!("{sizes:?}, limit {limit}"))
}

/// Checks that a node's epoch and its last acknowledged report number (per journal) never decrease, so that
/// an acknowledgment is never revoked.
pub(crate) fn epochs_and_reports_are_monotonic(before: &State, after: &State) -> Check {
    for (handle, was) in before.tables.nodes().unshared(after.tables.nodes()) {
        let Some(is) = after.tables.nodes().get(handle) else { continue };

        // Each registration of an agent gives the node a higher epoch. Reports are numbered within the
        // agent's journal (its on-disk record of attempts), so their numbers start over with a new journal.
        let same_registration = was.epoch == is.epoch;
        let forward = if was.journal == is.journal {
            was.epoch <= is.epoch && was.reported <= is.reported
        } else {
            was.epoch < is.epoch
        };

        // Only a new registration may change the journal or the facts.
        let is_consistent = !same_registration || (was.journal, &was.facts) == (is.journal, &is.facts);
        ensure("node epochs and report numbers are monotonic", forward && is_consistent, || {
            format!("{was:?} {is:?}")
        })?;
    }
    Ok(())
}

/// Checks the invariants of this subsystem in a single state.
pub(crate) fn check_cluster(state: &State) -> Check {
    node_names_are_unique(state)?;
    users_match_references(state)?;
    holders_exist(state)?;
    audit_log_is_bounded(state)
}
