//! The ids of runs. Each follows from what the run is for, so the same wish never gives two runs.

use berth_types::id::{JobHandle, RunId};
use berth_types::model::RunCause;
use berth_types::time::Timestamp;

use crate::State;

/// Derives the id of a run from its tenant, its job, and the request's key or the nominal instant.
pub(super) fn run_id(state: &State, job: JobHandle, cause: RunCause, nominal: Timestamp) -> RunId {
    let record = state.job(job);
    let mut hash = blake3::Hasher::new();
    for text in [&state.tenant(record.tenant).name, &record.name] {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text.as_bytes());
    }
    match cause {
        // Only the key identifies a manual run, so a request that is repeated later names the same run.
        RunCause::Manual(key) => hash.update(b"manual").update(&key.0.to_le_bytes()),
        RunCause::Schedule { .. } => hash.update(b"schedule").update(&nominal.0.to_le_bytes()),
        // The job may have the name of one that was deleted.
        RunCause::After => {
            hash.update(b"after").update(&job.0.to_le_bytes()).update(&nominal.0.to_le_bytes())
        }
        RunCause::Inputs { at } | RunCause::Repair { at, .. } | RunCause::Arrivals { at } => {
            hash.update(b"data").update(&at.0.to_le_bytes())
        }
        RunCause::Backfill { id } => {
            hash.update(b"backfill").update(&id.to_le_bytes()).update(&nominal.0.to_le_bytes())
        }
    };
    let digest: [u8; 16] = hash.finalize().as_bytes()[..16].try_into().expect("16 of 32 bytes");
    RunId(u128::from_le_bytes(digest))
}
