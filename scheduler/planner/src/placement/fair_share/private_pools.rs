//! Keeps the usage of a pool that only some rivals may use from counting against them elsewhere (`docs/adr/0171`).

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
/// Recent usage is not recorded by pool, so a member may exceed the mean by one part in this many for its tasks elsewhere.
const TOLERANCE_PARTS: u128 = 10;

/// Nodes that the same branches wait for.
#[derive(Clone)]
pub(super) struct Pool {
    pub(super) nodes: NodeSet,
    /// Those branches, in ascending order.
    pub(super) members: Vec<usize>,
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
            let matched = used_by(branch.party).iter().filter_map(|(resource, amount)| {
                let part = u128::from(amount).saturating_mul(least).checked_div(share)?;
                Some((resource, u64::try_from(part).ok()?))
            });
            branch.private.add(&matched.collect());
            branch.exceeds_fair_share &= Share::new(branch.recent_us, branch.weight) > tolerated;
        }
    }
}

/// Converts a dominant share, whose numerator has at most 64 bits.
fn fixed_point(share: Share) -> u128 {
    (share.numerator << u64::BITS).checked_div(share.denominator).unwrap_or(0)
}

/// Divides the nodes into groups that belong to the same sets, and returns up to [`POOLS_MAX`] of them.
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

/// Returns whether a binding or constraint keeps a waiting tenant off a node. Size alone makes no private pool.
fn bars_someone(state: &State, node: &Node) -> bool {
    state.waiting_tenants(TenantHandle(0)).any(|tenant| {
        let mut classes = state.contending_steps(tenant).map(|step| state.class(state.step_class(step)));
        !state.may_run_on(tenant, node) || classes.any(|class| class.unmet_by(node).is_some())
    })
}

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
