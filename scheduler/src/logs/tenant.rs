//! Maps between the tenants of the cluster state and their keys in the log store (`docs/design/placement.md#tenant-identity`).

use berth_logstore::segment::{RetentionGroup, tenant_key};
use berth_state::State;
use berth_types::id::JobHandle;

/// Returns the key under which the logs of a job are stored.
pub(crate) fn key_of_job(state: &State, job: JobHandle) -> String {
    let tenant = state.tenant(state.job(job).tenant);
    tenant_key(&tenant.name, tenant.id)
}

/// Returns true if the state records the deletion of a group's tenant. An unknown tenant does not count, because the
/// state may lag or come from an older backup.
pub(super) fn is_deleted(state: &State, group: &RetentionGroup) -> bool {
    let Ok(id) = group.tenant_id().parse() else { return false };
    let Some(handle) = state.tenant_with_id(id) else { return false };

    // Segments imported from another cluster may use the same ID for a different tenant.
    let tenant = state.tenant(handle);
    tenant.is_deleted() && tenant.name == group.tenant()
}
