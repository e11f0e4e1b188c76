//! Interning: equal names, request classes and specs are stored once, and are deleted with their last user.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{ClassHandle, ResourceHandle, SpecHandle, TenantHandle};
use berth_types::job_spec::{ExecutorKind, JobSpec, TaskSpec};
use berth_types::model::{BlobHolder, RequestClass, SpecRecord};
use berth_types::resources::{NamedResources, Resources};

use crate::{Index, State, Tables, table};

impl State {
    /// Returns the handle of a resource name, allocating one if the name is new.
    fn resource_handle(&mut self, name: &str) -> ResourceHandle {
        if let Some(handle) = self.index.resources.get(name) {
            return *handle;
        }
        let (next, resources) = (&mut self.tables.header.next.resource, &self.tables.resources);
        let handle =
            ResourceHandle(allocate(next, |number| resources.get(&ResourceHandle(number)).is_none()));
        self.tables.resources.insert(handle, name.to_owned());
        self.index.resources.insert(name.to_owned(), handle);
        handle
    }

    /// Converts resource names to handles, and increments their reference counts. Zero amounts are omitted.
    pub(crate) fn intern_resources(&mut self, named: &NamedResources) -> Resources {
        let named = named.iter().filter(|(_, amount)| **amount > 0);
        let resources: Resources =
            named.map(|(name, amount)| (self.resource_handle(name), *amount)).collect();
        resources.iter().for_each(|(resource, _)| self.retain_resource(resource));
        resources
    }

    /// Reverses [`State::intern_resources`].
    pub(crate) fn release_resources(&mut self, resources: &Resources) {
        resources.iter().for_each(|(resource, _)| self.release_resource(resource));
    }

    pub(crate) fn retain_resource(&mut self, handle: ResourceHandle) {
        table::retain(&mut self.index.resource_users, handle);
    }

    /// Decrements a resource name's reference count, and deletes the name at zero.
    pub(crate) fn release_resource(&mut self, handle: ResourceHandle) {
        if table::release(&mut self.index.resource_users, handle)
            && let Some(name) = self.tables.resources.remove(&handle)
        {
            self.index.resources.remove(&name);
        }
    }

    /// Returns the handle of a task's request class (its placement requirements), and increments its reference
    /// count.
    fn intern_class(&mut self, tenant: &str, task: &TaskSpec) -> ClassHandle {
        let handle = self.find_class(tenant, task).unwrap_or_else(|| {
            let class = class_of(tenant, task, self.intern_resources(&task.resources));
            let (next, classes) = (&mut self.tables.header.next.class, &self.tables.classes);
            let handle = ClassHandle(allocate(next, |number| classes.get(&ClassHandle(number)).is_none()));
            self.tables.classes.insert(handle, class.clone());
            self.index.classes.insert(class, handle);
            handle
        });
        table::retain(&mut self.index.class_users, handle);
        handle
    }

    fn find_class(&self, tenant: &str, task: &TaskSpec) -> Option<ClassHandle> {
        self.index.classes.get(&class_of(tenant, task, self.index.find_resources(&task.resources)?)).copied()
    }

    fn release_class(&mut self, handle: ClassHandle) {
        if table::release(&mut self.index.class_users, handle)
            && let Some(class) = self.tables.classes.remove(&handle)
        {
            self.index.classes.remove(&class);
            self.release_resources(&class.resources);
        }
    }

    /// Interns a spec and increments its reference count.
    pub(crate) fn intern_spec(&mut self, spec: &Arc<JobSpec>) -> SpecHandle {
        if let Some(handle) = self.find_spec(hash::fingerprint(&**spec), spec) {
            self.retain_spec(handle);
            // A new tenant with the name of a deleted one has its own copy of the upload.
            self.hold_upload(BlobHolder::Spec(handle), spec);
            return handle;
        }
        let classes = spec.tasks.iter().map(|task| self.intern_class(&spec.tenant, task)).collect();
        let handle = SpecHandle(self.tables.header.next.spec);
        self.tables.header.next.spec += 1;
        let record = SpecRecord::new(Arc::clone(spec), 1, classes);
        self.index.specs.insert((record.key, handle));
        self.tables.specs.insert(handle, record);
        self.hold_upload(BlobHolder::Spec(handle), spec);
        handle
    }

    /// Returns the stored spec with this content. `key` is its fingerprint.
    fn find_spec(&self, key: u128, spec: &Arc<JobSpec>) -> Option<SpecHandle> {
        let with_key = self.index.specs.range((key, SpecHandle(0))..=(key, SpecHandle(u64::MAX)));
        with_key.map(|(_, handle)| *handle).find(|handle| self.spec(*handle) == spec)
    }

    /// Increments a spec's reference count.
    pub(crate) fn retain_spec(&mut self, handle: SpecHandle) {
        self.tables.specs.update(handle, |record| record.users += 1);
    }

    /// Decrements a spec's reference count, and deletes the spec at zero.
    pub(crate) fn release_spec(&mut self, handle: SpecHandle) {
        let users = self.tables.specs.update(handle, |record| {
            record.users -= 1;
            record.users
        });
        if users == 0 {
            let record = self.tables.specs.remove(handle).expect("the spec was just updated");
            self.index.specs.remove(&(record.key, handle));
            self.release_blobs(BlobHolder::Spec(handle));
            record.classes.iter().for_each(|class| self.release_class(*class));
        }
    }

    /// Counts the request classes of a spec that none of the tenant's jobs and unfinished runs has yet.
    pub(crate) fn new_classes<'a>(&self, tenant: TenantHandle, spec: &'a JobSpec) -> u64 {
        let is_held = |task| {
            self.find_class(&spec.tenant, task)
                .is_some_and(|class| self.index.ledger.has_class(tenant, class))
        };
        let key = |task: &'a TaskSpec| (&task.resources, class_of(&spec.tenant, task, Resources::NONE));
        spec.tasks.iter().filter(|task| !is_held(task)).map(key).collect::<BTreeSet<_>>().len() as u64
    }
}

impl Index {
    /// Converts resource names to handles. Returns `None` if a name with a non-zero amount is not interned.
    pub(crate) fn find_resources(&self, named: &NamedResources) -> Option<Resources> {
        let named = named.iter().filter(|(_, amount)| **amount > 0);
        named.map(|(name, amount)| Some((*self.resources.get(name)?, *amount))).collect()
    }

    /// Derives the reference counts of classes and resource names from the tables.
    pub(super) fn count_interned_users(&mut self, tables: &Tables) {
        for class in tables.specs.iter().flat_map(|(_, spec)| spec.classes.iter()) {
            table::retain(&mut self.class_users, *class);
        }
        let guarantees =
            tables.tenants.iter().filter_map(|(_, tenant)| self.find_resources(&tenant.policy.guarantee));
        let guarantees: Vec<Resources> = guarantees.collect();
        let amounts = (tables.classes.iter().map(|(_, class)| &class.resources))
            .chain(tables.nodes.iter().map(|(_, node)| &node.capacity))
            .chain(&guarantees);
        let metered = tables.tenant_days.iter().flat_map(|(_, day)| day.used.keys().copied());
        for resource in amounts.flat_map(Resources::iter).map(|(resource, _)| resource).chain(metered) {
            table::retain(&mut self.resource_users, resource);
        }
    }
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

/// Returns the next free number of a counter. The counter wraps around, because a tenant that keeps replacing its
/// jobs can use up 32 bits.
fn allocate(next: &mut u32, is_free: impl Fn(u32) -> bool) -> u32 {
    loop {
        let number = std::mem::replace(next, next.wrapping_add(1));
        if is_free(number) {
            return number;
        }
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
        let stored = state.intern_spec(&one);
        // Simulate a hash collision.
        let key = hash::fingerprint(&*one);
        assert_eq!(state.find_spec(key, &one), Some(stored));
        assert_eq!(state.find_spec(key, &other), None);
    }

    #[test]
    fn counter_wraps_around_and_skips_numbers_in_use() {
        let mut next = u32::MAX;
        assert_eq!([(); 2].map(|()| allocate(&mut next, |number| number > 1)), [u32::MAX, 2]);
    }
}
