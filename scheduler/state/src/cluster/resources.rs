//! Resource names, which are stored once and deleted with their last user.

use berth_types::id::ResourceHandle;
use berth_types::resources::{NamedResources, Resources};

use super::tables;
use crate::store::{next_free, table};
use crate::{Index, State, Tables};

/// Returns the handle of a resource name, allocating one if the name is new.
fn resource_handle(state: &mut State, name: &str) -> ResourceHandle {
    if let Some(handle) = state.index.resources().get(name) {
        return *handle;
    }

    let is_free = |number: u32| state.tables.resources().get(&ResourceHandle(number)).is_none();
    let handle = ResourceHandle(next_free(state.tables.header.next.resource, is_free));
    state.tables.header.next.resource = handle.0.wrapping_add(1);
    tables::resources::insert(state, handle, name.to_owned());
    handle
}

/// Converts resource names to handles, and increments their reference counts. Zero amounts are omitted.
pub(crate) fn intern_resources(state: &mut State, named: &NamedResources) -> Resources {
    let named = named.iter().filter(|(_, amount)| **amount > 0);
    let resources: Resources = named.map(|(name, amount)| (resource_handle(state, name), *amount)).collect();
    for (resource, _) in resources.iter() {
        retain_resource(state, resource);
    }
    resources
}

/// Reverses `intern_resources`.
pub(crate) fn release_resources(state: &mut State, resources: &Resources) {
    for (resource, _) in resources.iter() {
        release_resource(state, resource);
    }
}

pub(crate) fn retain_resource(state: &mut State, handle: ResourceHandle) {
    table::retain(&mut state.index.cluster.resource_users, handle);
}

/// Decrements a resource name's reference count, and deletes the name at zero.
pub(crate) fn release_resource(state: &mut State, handle: ResourceHandle) {
    if table::release(&mut state.index.cluster.resource_users, handle) {
        tables::resources::remove(state, &handle);
    }
}

impl Index {
    /// Converts resource names to handles. Returns `None` if a name with a non-zero amount is not interned.
    pub(crate) fn find_resources(&self, named: &NamedResources) -> Option<Resources> {
        let named = named.iter().filter(|(_, amount)| **amount > 0);
        named.map(|(name, amount)| Some((*self.resources().get(name)?, *amount))).collect()
    }

    /// Derives the reference counts of resource names from the tables.
    pub(crate) fn count_resource_users(&mut self, tables: &Tables) {
        let guarantees =
            tables.tenants().iter().filter_map(|(_, tenant)| self.find_resources(&tenant.policy.guarantee));
        let guarantees: Vec<Resources> = guarantees.collect();
        let requests = tables.classes().iter().map(|(_, class)| &class.resources);
        let capacities = tables.nodes().iter().map(|(_, node)| &node.capacity);
        let amounts = requests.chain(capacities).chain(&guarantees);

        let metered = tables.usage_weeks().iter().map(|(&(_, (_, resource)), _)| resource);
        for resource in amounts.flat_map(Resources::iter).map(|(resource, _)| resource).chain(metered) {
            table::retain(&mut self.cluster.resource_users, resource);
        }
    }
}
