//! Interning: equal request classes and specs are stored once, and are deleted with their last user.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{ClassHandle, SpecHandle, TenantHandle};
use berth_types::job_spec::{ExecutorKind, JobSpec, TaskSpec};
use berth_types::model::{BlobHolder, RequestClass, SpecRecord};
use berth_types::resources::Resources;

use super::tables;
use crate::store::{next_free, table};
use crate::{State, cluster};

/// Returns the handle of a task's request class (its placement requirements), and increments its reference
/// count.
fn intern_class(state: &mut State, tenant: &str, task: &TaskSpec) -> ClassHandle {
    let handle = find_class(state, tenant, task).unwrap_or_else(|| insert_class(state, tenant, task));
    table::retain(&mut state.index.runs.class_users, handle);
    handle
}

fn insert_class(state: &mut State, tenant: &str, task: &TaskSpec) -> ClassHandle {
    let resources = cluster::intern_resources(state, &task.resources);
    let class = class_of(tenant, task, resources);

    // The numbers wrap around, so the next one may still be in use.
    let is_free = |number| state.tables.classes().get(&ClassHandle(number)).is_none();
    let handle = ClassHandle(next_free(state.tables.header.next.class, is_free));
    state.tables.header.next.class = handle.0.wrapping_add(1);

    tables::classes::insert(state, handle, class);
    handle
}

fn find_class(state: &State, tenant: &str, task: &TaskSpec) -> Option<ClassHandle> {
    let resources = state.index.find_resources(&task.resources)?;
    state.index.classes().get(&class_of(tenant, task, resources)).copied()
}

fn release_class(state: &mut State, handle: ClassHandle) {
    if table::release(&mut state.index.runs.class_users, handle)
        && let Some(class) = tables::classes::remove(state, &handle)
    {
        cluster::release_resources(state, &class.resources);
    }
}

/// Interns a spec and increments its reference count.
pub(crate) fn intern_spec(state: &mut State, spec: &Arc<JobSpec>) -> SpecHandle {
    if let Some(handle) = find_spec(state, hash::fingerprint(&**spec), spec) {
        retain_spec(state, handle);
        // A new tenant with the name of a deleted one has its own copy of the upload.
        cluster::hold_upload(state, BlobHolder::Spec(handle), spec);
        return handle;
    }

    let classes = spec.tasks.iter().map(|task| intern_class(state, &spec.tenant, task)).collect();
    let handle = SpecHandle(state.tables.header.next.spec);
    state.tables.header.next.spec += 1;

    let record = SpecRecord::new(Arc::clone(spec), 1, classes);
    tables::specs::insert(state, handle, record);
    cluster::hold_upload(state, BlobHolder::Spec(handle), spec);
    handle
}

/// Returns the stored spec with this content. `key` is its fingerprint.
fn find_spec(state: &State, key: u128, spec: &Arc<JobSpec>) -> Option<SpecHandle> {
    let with_key = state.index.specs().range((key, SpecHandle(0))..=(key, SpecHandle(u64::MAX)));
    with_key.map(|(_, handle)| *handle).find(|handle| state.spec(*handle) == spec)
}

/// Increments a spec's reference count.
pub(crate) fn retain_spec(state: &mut State, handle: SpecHandle) {
    tables::specs::update(state, handle, |record| record.users += 1);
}

/// Decrements a spec's reference count, and deletes the spec at zero.
pub(crate) fn release_spec(state: &mut State, handle: SpecHandle) {
    let users = tables::specs::update(state, handle, |record| {
        record.users -= 1;
        record.users
    });

    if users == 0 {
        let record = tables::specs::remove(state, handle).expect("the spec was just updated");
        cluster::release_blobs(state, BlobHolder::Spec(handle));
        record.classes.iter().for_each(|class| release_class(state, *class));
    }
}

/// Counts the request classes of a spec that none of the tenant's jobs and unfinished runs has yet.
pub(super) fn new_classes<'a>(state: &State, tenant: TenantHandle, spec: &'a JobSpec) -> u64 {
    let is_held = |task| {
        find_class(state, &spec.tenant, task).is_some_and(|class| state.index.has_class(tenant, class))
    };
    let key = |task: &'a TaskSpec| (&task.resources, class_of(&spec.tenant, task, Resources::NONE));

    let distinct: BTreeSet<_> = spec.tasks.iter().filter(|task| !is_held(task)).map(key).collect();
    distinct.len() as u64
}

fn class_of(tenant: &str, task: &TaskSpec, resources: Resources) -> RequestClass {
    RequestClass {
        resources,
        // Control tasks are never queued for placement, so nothing reads the executor of their class.
        executor: task.executor().unwrap_or(ExecutorKind::Fake),
        uses_run_dir: task.uses_run_dir(),
        constraints: task.effective_constraints(tenant),
        burst: task.memory_burst(),
    }
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::{test_job, test_task};

    use super::*;

    #[test]
    fn distinguishes_specs_with_colliding_hashes() {
        let mut state = State::new();
        let one = Arc::new(test_job("one", vec![test_task("a", &[])]));
        let other = Arc::new(test_job("other", vec![test_task("a", &[])]));
        let stored = intern_spec(&mut state, &one);
        // Simulate a hash collision.
        let key = hash::fingerprint(&*one);
        assert_eq!(find_spec(&state, key, &one), Some(stored));
        assert_eq!(find_spec(&state, key, &other), None);
    }
}
