//! Interning: equal names, request classes and specs are stored once and shared.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{ClassHandle, ResourceHandle, SpecHandle};
use berth_types::job_spec::{JobSpec, TaskSpec};
use berth_types::model::{RequestClass, SpecRecord};
use berth_types::resources::{NamedResources, Resources};

use crate::State;

impl State {
    /// Returns the handle of a resource name. A new name gets a new handle.
    pub(crate) fn intern_resource(&mut self, name: &str) -> ResourceHandle {
        if let Some(handle) = self.index.resources.get(name) {
            return *handle;
        }
        let handle = ResourceHandle(self.tables.header.next.resource);
        self.tables.header.next.resource += 1;
        self.tables.resources.insert(handle, name.to_owned());
        self.index.resources.insert(name.to_owned(), handle);
        handle
    }

    /// Replaces the names of resources by their handles.
    pub(crate) fn intern_resources(&mut self, named: &NamedResources) -> Resources {
        named.iter().map(|(name, amount)| (self.intern_resource(name), *amount)).collect()
    }

    /// Returns the handle of a task's request class. A new class gets a new handle.
    pub(crate) fn intern_class(&mut self, task: &TaskSpec) -> ClassHandle {
        let class = RequestClass {
            resources: self.intern_resources(&task.resources),
            executor: task.executor(),
            uses_run_dir: task.uses_run_dir(),
            constraints: task.demands(),
        };
        if let Some(handle) = self.index.classes.get(&class) {
            return *handle;
        }
        let handle = ClassHandle(self.tables.header.next.class);
        self.tables.header.next.class += 1;
        self.tables.classes.insert(handle, class.clone());
        self.index.classes.insert(class, handle);
        handle
    }

    /// Adds a user to a spec. A new spec is stored.
    pub(crate) fn use_spec(&mut self, spec: &Arc<JobSpec>) -> SpecHandle {
        if let Some(handle) = self.known_spec(hash::of(&**spec), spec) {
            self.retain_spec(handle);
            return handle;
        }
        let classes = spec.tasks.iter().map(|task| self.intern_class(task)).collect();
        let handle = SpecHandle(self.tables.header.next.spec);
        self.tables.header.next.spec += 1;
        let record = SpecRecord::new(Arc::clone(spec), 1, classes);
        self.index.specs.insert((record.key, handle));
        self.tables.specs.insert(handle, record);
        handle
    }

    /// Returns the stored spec with this content. The hash only narrows the search, because the author of two
    /// specs can give them the same hash.
    fn known_spec(&self, key: u128, spec: &Arc<JobSpec>) -> Option<SpecHandle> {
        let with_key = self.index.specs.range((key, SpecHandle(0))..=(key, SpecHandle(u64::MAX)));
        with_key.map(|(_, handle)| *handle).find(|handle| self.spec(*handle) == spec)
    }

    /// Adds a user to a stored spec.
    pub(crate) fn retain_spec(&mut self, handle: SpecHandle) {
        self.tables.specs.update(handle, |record| record.users += 1);
    }

    /// Removes a user from a spec. The spec is removed with its last user.
    pub(crate) fn release_spec(&mut self, handle: SpecHandle) {
        let users = self.tables.specs.update(handle, |record| {
            record.users -= 1;
            record.users
        });
        if users == 0 {
            let record = self.tables.specs.remove(handle).expect("it was there a moment ago");
            self.index.specs.remove(&(record.key, handle));
        }
    }

    /// Counts the names that have no handle yet.
    pub(crate) fn new_resources<'a>(&self, names: impl Iterator<Item = &'a String>) -> usize {
        names.filter(|name| !self.index.resources.contains_key(*name)).collect::<BTreeSet<_>>().len()
    }

    /// Counts the request classes that a spec would add.
    pub(crate) fn new_classes<'a>(&self, spec: &'a JobSpec) -> usize {
        let known = |task: &&'a TaskSpec| {
            let named = task.resources.iter();
            let amounts: Option<Resources> =
                named.map(|(name, amount)| Some((*self.index.resources.get(name)?, *amount))).collect();
            amounts.is_some_and(|resources| {
                let class = RequestClass {
                    resources,
                    executor: task.executor(),
                    uses_run_dir: task.uses_run_dir(),
                    constraints: task.demands(),
                };
                self.index.classes.contains_key(&class)
            })
        };
        let new = spec.tasks.iter().filter(|task| !known(task));
        let asks =
            |task: &'a TaskSpec| (&task.resources, task.executor(), task.uses_run_dir(), task.demands());
        new.map(asks).collect::<BTreeSet<_>>().len()
    }
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::{a_job, a_task};

    use super::*;

    #[test]
    fn specs_with_the_same_hash_are_told_apart_by_their_content() {
        let mut state = State::new();
        let one = Arc::new(a_job("one", vec![a_task("a", &[])]));
        let other = Arc::new(a_job("other", vec![a_task("a", &[])]));
        let stored = state.use_spec(&one);
        // As if both specs had the same hash.
        let key = hash::of(&*one);
        assert_eq!(state.known_spec(key, &one), Some(stored));
        assert_eq!(state.known_spec(key, &other), None);
    }
}
