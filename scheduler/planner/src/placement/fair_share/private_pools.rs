//! Corrects fair shares for nodes that only some of the competing tenants may use (`docs/adr/0171`).
//!
//! The fair queue serves the tenant with the smallest share of the cluster first. Suppose that A, B and C
//! have equal weights and compete for shared nodes, and that A and B also use 40 and 60 CPUs on nodes from
//! which C is barred. C would win the shared nodes because of capacity that it could never have had. Both A
//! and B are therefore exempted from 40 CPUs, the smaller amount. That leaves 0 and 20, so A stays ahead of
//! B.
//!
//! A *branch* is a tenant's entry in the queue, identified by its index. *Rivals* are sibling branches that
//! wait for overlapping nodes. A *pool* here is not a configured one, but any set of nodes that exactly the
//! same rivals, its *members*, wait for. The correction is computed when a pass builds its queue.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::{Party, State};
use berth_types::id::TenantHandle;
use berth_types::model::Node;
use berth_types::resources::Resources;

use super::{FairQueue, Share};
use crate::placement::cluster_model::hosts::Hosts;
use crate::placement::cluster_model::node_set::NodeSet;

/// The number of pools that a pass tells apart among one group of rivals.
const POOLS_MAX: usize = 16;
/// A member's recent usage may exceed the mean of the pool's members by a tenth before it is penalized.
/// Recent usage is not recorded by pool, so this leaves room for the member's tasks on other nodes.
const TOLERANCE_PARTS: u128 = 10;

/// Nodes that the same branches wait for.
#[derive(Clone)]
pub(super) struct Pool {
    pub(super) nodes: NodeSet,
    /// Those branches, in ascending order.
    pub(super) members: Vec<usize>,
    /// Whether at least two rivals, but not all, wait for the nodes, and some waiting tenant is barred from
    /// them.
    pub(super) is_private: bool,
}

impl Pool {
    pub(super) fn has_member(&self, branch: usize) -> bool {
        self.members.binary_search(&branch).is_ok()
    }
}

impl FairQueue<'_> {
    /// Finds the private pools among the branches in `rivals`. `wanted` holds the nodes that each branch waits for.
    pub(super) fn discount_private_pools(&mut self, hosts: &mut Hosts, rivals: &[usize], wanted: &[NodeSet]) {
        let mut pools = Vec::new();
        for nodes in partition(rivals.iter().map(|at| &wanted[*at]).collect()) {
            let Some(first) = nodes.iter().next() else { continue };
            let mut members: Vec<_> =
                rivals.iter().copied().filter(|at| wanted[*at].contains(first)).collect();
            members.sort_unstable();

            let is_for_some_rivals = (2..rivals.len()).contains(&members.len());
            let is_private =
                is_for_some_rivals && bars_someone(self.state, self.state.node(hosts.handle(first)));
            if is_private {
                self.discount(&members, &usage_on(self.state, hosts, &nodes));
            }
            pools.push(Pool { nodes, members, is_private });
        }

        // Ties are broken by recent usage, which includes private pools, so their members would lose every
        // tie on shared nodes. A draw by weight gives them a chance to go first.
        if self.lottery_winner.is_none() && pools.iter().any(|pool| pool.is_private) {
            self.lottery_winner = pools.iter().find_map(|shared| self.hold_lottery(hosts, shared, &pools));
        }
    }

    /// Lowers the members' shares by the smallest that one of them has in the pool, which keeps their order.
    fn discount(&mut self, members: &[usize], usage: &BTreeMap<Party, Resources>) {
        let none = Resources::NONE;
        let used_by = |party| usage.get(&party).unwrap_or(&none);
        let branches = members.iter().map(|at| &self.branches[*at]);
        let shares: Vec<_> = branches
            .map(|branch| {
                fixed_point(Share::dominant(used_by(branch.party).iter(), &self.total, branch.weight))
            })
            .collect();
        let least = shares.iter().copied().min().unwrap_or(0);

        let mut tolerated = self.mean_recent_usage(members);
        tolerated.numerator += tolerated.numerator / TOLERANCE_PARTS;

        for (at, share) in members.iter().zip(shares) {
            let branch = &mut self.branches[*at];

            // Exempt the fraction `least / share` of the member's usage in the pool.
            let matched = used_by(branch.party).iter().filter_map(|(resource, amount)| {
                let part = u128::from(amount).saturating_mul(least).checked_div(share)?;
                Some((resource, u64::try_from(part).ok()?))
            });
            branch.private.add(&matched.collect());
            branch.exceeds_fair_share &= Share::new(branch.recent_us, branch.weight) > tolerated;
        }
    }
}

/// Converts a share to a fixed-point number with 64 fractional bits. Its numerator must fit in 64 bits.
fn fixed_point(share: Share) -> u128 {
    (share.numerator << u64::BITS).checked_div(share.denominator).unwrap_or(0)
}

/// Divides the nodes into groups that belong to the same sets, and returns up to [`POOLS_MAX`] of them.
///
/// For example, the sets `{1, 2, 3}` and `{3, 4}` give the groups `{1, 2}`, `{3}` and `{4}`.
fn partition(sets: BTreeSet<&NodeSet>) -> Vec<NodeSet> {
    let mut all = NodeSet::default();
    sets.iter().for_each(|set| all.add(set));

    let mut pools = vec![all];
    for set in sets {
        let halves = pools.into_iter().flat_map(|mut inside| {
            let mut outside = inside.clone();
            outside.remove(set);
            inside.intersect(set);
            [outside, inside]
        });
        pools = halves.filter(|pool| !pool.is_empty()).take(POOLS_MAX).collect();
    }
    pools
}

/// Returns whether a waiting tenant is kept off a node because the node is bound to other tenants or fails a
/// task's constraint. A node that is merely too small for a task bars nobody.
fn bars_someone(state: &State, node: &Node) -> bool {
    state.waiting_tenants(TenantHandle(0)).any(|tenant| {
        let mut classes = state.contending_steps(tenant).map(|step| state.class(state.step_class(step)));
        !state.may_run_on(tenant, node) || classes.any(|class| class.unmet_by(node).is_some())
    })
}

/// Sums what each tenant uses on these nodes, both by itself and together with its descendants.
fn usage_on(state: &State, hosts: &mut Hosts, nodes: &NodeSet) -> BTreeMap<Party, Resources> {
    let mut usage: BTreeMap<Party, Resources> = BTreeMap::new();
    for node in nodes.iter() {
        for (&tenant, used) in hosts.usage_by_tenant(state, node) {
            let path = state.index().quotas.path(tenant).map(|(ancestor, _)| Party::Tree(ancestor));
            for party in path.chain([Party::Own(tenant)]) {
                usage.entry(party).or_default().add(used);
            }
        }
    }
    usage
}
