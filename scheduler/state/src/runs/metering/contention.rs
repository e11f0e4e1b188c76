//! Charges tenants for the capacity that they have kept from other tenants (`docs/adr/0171`).
//!
//! Fair sharing by current usage alone ignores tenants' weights when only a few tasks fit, so placement also
//! considers "recent usage", a decaying sum of resource-time. Capacity that nobody else wanted is free. A
//! tenant is charged only if there is a rival: another tenant with a queued task that could have used the
//! capacity. That applies to attempts, when they end, and to reservations, which hold capacity idle for a
//! pending task.
//!
//! Tenants form a tree, and a `Party` is either a tenant's own jobs or its whole subtree. Suppose that A and
//! B are children of P. If A keeps B waiting, A is charged but P's subtree is not, because the capacity would
//! have stayed within it. If A keeps a tenant outside P waiting, P's subtree is charged too.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use berth_types::encoding::hash;
use berth_types::id::{NodeHandle, TenantHandle};
use berth_types::model::{Attempt, Node, RequestClass, Reservation, ReservationKind, Step};
use berth_types::resources::Resources;
use berth_types::time::Millis;

use crate::store::Party;
use crate::{State, cluster};

/// The number of waiting tenants that are examined for one charge.
const RIVALS_EXAMINED: usize = 16;
/// The bytes of constraint values that are compared for one charge. Further constraints are assumed to be met.
const CONSTRAINT_BYTES_EXAMINED: usize = 8 << 10;
/// Looking up an attribute costs about as much as comparing this many bytes.
const LOOKUP_BYTES: usize = 16;
/// A reservation is free of charge while it holds at most one part in this many of each resource idle.
const IDLE_PARTS: u64 = 4;
/// A leader proposes a command at least this often, so a longer pause is an outage, in which nothing could be placed.
const IDLE_CHARGE_MAX: Millis = Millis::from_secs(3600);

/// Adds an attempt that ends now to its tenant's recent usage, if another tenant is waiting that could use its node.
pub(in crate::runs) fn count_contended_usage(state: &mut State, attempt: &Attempt, tenant: TenantHandle) {
    let node = state.node(attempt.node);
    let parties =
        parties_to_charge(state, tenant, node, |step| state.request_of(step).fits_into(&node.capacity));

    let duration = state.time().since(attempt.placed);
    for party in parties {
        let used = state.class(attempt.class).resources.clone();
        cluster::add_recent_usage(state, party, &used, duration);
    }
}

/// Charges for the capacity that large reservations have held idle, if another tenant is waiting that would fit into it.
pub(super) fn count_idle_reservations(state: &mut State, duration: Millis) {
    for (party, idle) in idle_charges(state).into_values().flatten() {
        cluster::add_recent_usage(state, party, &idle, duration.min(IDLE_CHARGE_MAX));
    }
}

/// Returns the charges for one reservation of each tenant, because only one at a time withholds capacity.
fn idle_charges(state: &State) -> BTreeMap<TenantHandle, Vec<(Party, Resources)>> {
    let mut charges = BTreeMap::new();
    let has_rivals = state.waiting_tenants(TenantHandle(0)).nth(1).is_some();
    if !has_rivals {
        return charges;
    }

    let capacity = LazyCell::new(|| state.capacity());
    let is_large = |amounts: &Resources| {
        amounts.iter().any(|(resource, amount)| amount > Resources::get(&capacity, resource) / IDLE_PARTS)
    };

    for (step, reservation) in state.reservations() {
        let step = state.step(step);
        let tenant = state.tenant_of_step(step);
        let request = state.request_of(step);
        if reservation.kind != ReservationKind::Waits
            || charges.contains_key(&tenant)
            || !is_large(&request.times(state.placed_together(step)))
        {
            continue;
        }

        let idle = IdleCapacity::of(state, reservation, request);
        if !is_large(&idle.reserved) {
            continue;
        }

        // To bound the work, look for rivals on only one of the nodes. A hash of the time picks it, so the
        // choice varies between charges but is the same on every server.
        let sample = hash::checksum(&state.time().0).below(idle.nodes.len() as u64);
        let (node, free) = &idle.nodes[usize::try_from(sample).expect("the remainder is less than a length")];
        let parties = parties_to_charge(state, tenant, state.node(*node), |rival| {
            let request = state.request_of(rival);
            request.fits_into(free) && request.times(state.placed_together(rival)).fits_into(&idle.free)
        });
        if !parties.is_empty() {
            charges.insert(tenant, parties.into_iter().map(|party| (party, idle.reserved.clone())).collect());
        }
    }
    charges
}

/// The unused capacity of a reservation's nodes.
#[derive(Default)]
struct IdleCapacity {
    /// The nodes that have some of a requested resource left, each with what is free there.
    nodes: Vec<(NodeHandle, Resources)>,
    /// What is free on those nodes together.
    free: Resources,
    /// The part of `free` that the reservation requests.
    reserved: Resources,
}

impl IdleCapacity {
    fn of(state: &State, reservation: &Reservation, request: &Resources) -> IdleCapacity {
        let mut idle = IdleCapacity::default();
        // A reservation lists a node once for each task that it would place there.
        for tasks in reservation.nodes.chunk_by(NodeHandle::eq) {
            let Some(node) = state.tables.nodes().get(tasks[0]) else { continue };
            let mut free = node.capacity.clone();
            free.saturating_sub(state.index.used_on(tasks[0]));

            let needed = request.times(u32::try_from(tasks.len()).unwrap_or(u32::MAX));
            let reserved: Resources =
                needed.iter().map(|(resource, amount)| (resource, amount.min(free.get(resource)))).collect();
            if reserved.is_empty() {
                continue;
            }

            idle.reserved.add(&reserved);
            idle.free.add(&free);
            idle.nodes.push((tasks[0], free));
        }
        idle
    }
}

/// Returns the parties of `tenant` that keep a rival from a node. A subtree is charged only for a rival outside it.
fn parties_to_charge(
    state: &State,
    tenant: TenantHandle,
    node: &Node,
    fits: impl Fn(&Step) -> bool,
) -> Vec<Party> {
    let mut bytes_left = CONSTRAINT_BYTES_EXAMINED;
    let mut last_examined = None;
    let mut is_eligible = false;
    let mut could_run = |step: &Step| {
        // Consecutive queued steps usually have the same placement requirements (class). Reuse the last
        // answer, so that they do not use up `bytes_left`.
        let class = state.step_class(step);
        if last_examined != Some(class) {
            last_examined = Some(class);
            is_eligible = may_meet(state.class(class), node, &mut bytes_left);
        }
        is_eligible && fits(step)
    };

    let quotas = &state.index.quotas;
    let mut parties: Vec<Party> = Vec::new();

    // Examine a bounded number of rivals, starting after this tenant and wrapping around. The rival that is
    // most distant in the tree decides, because its list of parties includes those of all nearer ones.
    let later = state.waiting_tenants(TenantHandle(tenant.0 + 1));
    let earlier = state.waiting_tenants(TenantHandle(0)).take_while(|rival| *rival < tenant);
    for rival in later.chain(earlier).take(RIVALS_EXAMINED) {
        let charges_more = quotas.side(tenant, rival).count() > parties.len();
        if charges_more && state.may_run_on(rival, node) && state.contending_steps(rival).any(&mut could_run)
        {
            parties = quotas.side(tenant, rival).collect();
        }

        // Once the whole tree is charged, no other rival can add to that.
        if parties.last() == Some(&Party::Tree(quotas.top(tenant))) {
            break;
        }
    }
    parties
}

/// Returns false if a node violates one of a class's constraints. Once `bytes_left` is used up, the remaining
/// constraints are assumed to be met.
fn may_meet(class: &RequestClass, node: &Node, bytes_left: &mut usize) -> bool {
    for constraint in &class.constraints {
        if *bytes_left == 0 {
            break;
        }

        let bytes: usize = constraint.values.iter().map(|value| value.len().max(1)).sum();
        *bytes_left = bytes_left.saturating_sub(LOOKUP_BYTES + bytes);
        if !constraint.matches(&node.name, &node.facts.attributes) {
            return false;
        }
    }
    true
}
