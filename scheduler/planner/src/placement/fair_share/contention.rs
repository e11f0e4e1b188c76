//! Finds out which tenants compete, and the usage that no waiting tenant could have had, such as that of a dedicated node.

use std::collections::BTreeMap;

use berth_state::{Party, State};
use berth_types::id::TenantHandle;
use berth_types::resources::Resources;

use crate::placement::cluster_model::hosts::Hosts;
use crate::placement::cluster_model::node_set::{NodeSet, Slot};

/// The nodes for which the waiting tasks of some competitors are eligible.
#[derive(Default)]
struct Contention {
    by_competitor: BTreeMap<TenantHandle, NodeSet>,
    by_any: NodeSet,
    by_several: NodeSet,
}

impl Contention {
    fn add(&mut self, competitor: TenantHandle, mut nodes: NodeSet) {
        let own = self.by_competitor.entry(competitor).or_default();
        nodes.remove(own);
        own.add(&nodes);

        let mut shared = nodes.clone();
        shared.intersect(&self.by_any);
        self.by_several.add(&shared);
        self.by_any.add(&nodes);
    }

    fn has_rival(&self, competitor: TenantHandle, node: Slot) -> bool {
        let is_own = self.by_competitor.get(&competitor).is_some_and(|own| own.contains(node));
        if is_own { self.by_several.contains(node) } else { self.by_any.contains(node) }
    }
}

/// Returns the nodes that a tenant is waiting for.
pub(super) fn wanted_nodes(state: &State, hosts: &mut Hosts, tenant: TenantHandle) -> NodeSet {
    let mut nodes = NodeSet::default();
    for step in state.contending_steps(tenant) {
        nodes.add(&hosts.for_class(state, state.step_class(step)));
    }
    hosts.retain_admitting(&mut nodes, state, tenant);
    nodes
}

/// Siblings that wait for the same nodes, directly or through each other.
pub(super) struct Rivals {
    nodes: NodeSet,
    pub(super) members: Vec<usize>,
}

impl Rivals {
    /// Adds a sibling that waits for `nodes`, and merges the groups that it connects.
    pub(super) fn join(groups: &mut Vec<Rivals>, member: usize, nodes: &NodeSet) {
        let mut joined = Rivals { nodes: nodes.clone(), members: vec![member] };
        for mut group in groups.extract_if(.., |group| group.nodes.intersects(nodes)) {
            group.nodes.add(&joined.nodes);
            group.members.append(&mut joined.members);
            joined = group;
        }
        groups.push(joined);
    }
}

/// Returns each party's usage on the nodes that none of its rivals is waiting for. The rivals of a top-level tenant are
/// the tenants outside its subtree, and those of any other party are all other tenants.
pub(super) fn uncontended_usage(state: &State, hosts: &mut Hosts) -> BTreeMap<Party, Resources> {
    let mut usage: BTreeMap<Party, Resources> = BTreeMap::new();
    let several_wait = state.waiting_tenants(TenantHandle(0)).nth(1).is_some();
    if !several_wait {
        return usage;
    }

    let quotas = &state.index().quotas;
    let mut tenants = Contention::default();
    let mut subtrees = Contention::default();
    for tenant in state.waiting_tenants(TenantHandle(0)) {
        let nodes = wanted_nodes(state, hosts, tenant);
        tenants.add(tenant, nodes.clone());
        subtrees.add(quotas.top(tenant), nodes);

        // Once every node is contended, the remaining tenants cannot change the result.
        if hosts.schedulable().is_subset(&subtrees.by_several) {
            return usage;
        }
    }

    let contended = if subtrees.by_competitor.len() > 1 { &subtrees.by_several } else { &tenants.by_several };
    for node in hosts.schedulable().clone().difference(contended) {
        for (&tenant, used) in hosts.usage_by_tenant(state, node) {
            let top = quotas.top(tenant);
            if !tenants.has_rival(tenant, node) {
                let path = quotas.path(tenant).map(|(ancestor, _)| Party::Tree(ancestor));
                for party in path.chain([Party::Own(tenant)]) {
                    usage.entry(party).or_default().add(used);
                }
            } else if !subtrees.has_rival(top, node) {
                usage.entry(Party::Tree(top)).or_default().add(used);
            }
        }
    }
    usage
}
