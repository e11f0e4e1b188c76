//! Gives the members of a private pool their turns in a shared pool, where their recent usage would make them lose every
//! tie (`docs/adr/0171`). Turns are drawn by weight, after Waldspurger and Weihl, "Lottery Scheduling" (OSDI 1994).

use std::cmp::Reverse;

use berth_state::{Party, State};
use berth_types::encoding::hash;
use berth_types::id::TenantHandle;
use berth_types::model::Step;

use super::private_pools::Pool;
use super::{FairQueue, Share, SortKey};
use crate::placement::cluster_model::hosts::Hosts;
use crate::placement::cluster_model::node_set::{NodeSet, Slot};

/// The number of a subtree's steps among which to look for one that can start.
const STEPS_EXAMINED: usize = 32;

impl FairQueue<'_> {
    /// Draws one of the branches that wait for `shared`. Returns its private pool, if it needs and can use a turn.
    pub(super) fn hold_lottery(&self, hosts: &mut Hosts, shared: &Pool, pools: &[Pool]) -> Option<Pool> {
        let winner = self.draw(shared)?;

        // The usage of a pool that offers its members less than the shared one is too small to starve them.
        let offered = self.capacity_per_weight(hosts, shared);
        let private = pools.iter().find(|pool| {
            pool.is_private
                && pool.has_member(winner)
                && shared.members.iter().any(|rival| !pool.has_member(*rival))
                && self.capacity_per_weight(hosts, pool) >= offered
        })?;

        let state = self.state;
        let party = self.branches[winner].party;
        let belongs = |tenant: &TenantHandle| match party {
            Party::Own(owner) => *tenant == owner,
            Party::Tree(top) => state.index().quotas.is_within(*tenant, Some(top)),
        };
        let tenants = state.waiting_tenants(TenantHandle(0)).filter(belongs);
        let mut steps = tenants.flat_map(|tenant| state.contending_steps(tenant)).take(STEPS_EXAMINED);
        if !steps.any(|step| fits_now(state, hosts, step, &shared.nodes)) {
            return None;
        }

        // A winner that already runs something in the shared pool needs no extra turn.
        let is_served =
            shared.nodes.iter().any(|node| hosts.usage_by_tenant(state, node).keys().any(belongs));
        (!is_served).then(|| private.clone())
    }

    /// Restores the usual order once a task has been assigned outside the pool that won.
    pub(super) fn note_assignment(&mut self, node: Slot) {
        let Some(pool) = self.lottery_winner.take_if(|pool| !pool.nodes.contains(node)) else { return };
        let siblings = self.siblings(pool.members[0]);
        let keys = std::mem::take(siblings).into_iter();
        siblings.extend(keys.map(|Reverse(key)| Reverse(SortKey { lost_lottery: true, ..key })));
    }

    /// Draws a member by weight. The result depends only on the state, and changes with each placement.
    fn draw(&self, pool: &Pool) -> Option<usize> {
        let ticket = hash::checksum(&self.state.tables().header.next.attempt).below(self.total_weight(pool));
        let mut tickets = 0;
        pool.members.iter().copied().find(|at| {
            tickets += self.branches[*at].weight;
            ticket < tickets
        })
    }

    fn total_weight(&self, pool: &Pool) -> u64 {
        pool.members.iter().map(|at| self.branches[*at].weight).sum()
    }

    fn capacity_per_weight(&self, hosts: &mut Hosts, pool: &Pool) -> Share {
        let capacity = hosts.capacity_of(&pool.nodes);
        Share::dominant(capacity.iter(), &self.total, self.total_weight(pool))
    }
}

/// Returns whether a step's next task or gang fits into the free capacity of a pool.
fn fits_now(state: &State, hosts: &mut Hosts, step: &Step, pool: &NodeSet) -> bool {
    let request = state.request_of(step);
    let mut nodes = hosts.for_class(state, state.step_class(step));
    nodes.intersect(pool);
    hosts.retain_fitting(&mut nodes, request);

    let mut missing = state.placed_together(step);
    for node in nodes.iter() {
        let fitting = (1..=missing).take_while(|tasks| hosts.fits(node, &request.times(*tasks)));
        missing -= fitting.last().unwrap_or(0);
        if missing == 0 {
            return true;
        }
    }
    false
}
