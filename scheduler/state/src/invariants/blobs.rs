//! Invariants for the reference counts of blobs.

use std::collections::BTreeMap;

use berth_types::model::BlobHolder;

use super::{Check, ensure};
use crate::State;

pub(super) fn users_match_references(state: &State) -> Check {
    let tables = &state.tables;
    let held = tables.blob_holds.iter().map(|((_, key), ())| *key);
    let listed = tables
        .manifests
        .iter()
        .flat_map(|(&(tenant, _), files)| files.iter().map(move |file| (tenant, *file)));
    let mut references = BTreeMap::new();
    held.chain(listed).for_each(|key| *references.entry(key).or_insert(0u64) += 1);
    let used = tables.blobs.iter().filter(|(_, record)| record.users > 0 && record.committed);
    let users: BTreeMap<_, _> = used.map(|(key, record)| (*key, record.users)).collect();
    ensure("a blob is committed and counts its references", users == references, || {
        format!("{users:?} {references:?}")
    })
}

pub(super) fn holders_exist(state: &State) -> Check {
    let tables = &state.tables;
    for ((holder, _), ()) in tables.blob_holds.iter() {
        let exists = match *holder {
            BlobHolder::Spec(spec) => tables.specs.get(spec).is_some(),
            BlobHolder::Version { job, version } => tables.job_versions.get(&(job, version)).is_some(),
            BlobHolder::Run(run) => tables.runs.get(run).is_some(),
        };
        ensure("the holder of a blob exists", exists, || format!("{holder:?}"))?;
    }
    Ok(())
}
