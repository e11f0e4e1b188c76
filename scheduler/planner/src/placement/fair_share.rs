//! Weighted fair sharing: the order in which each pool serves tenants and their pending tasks (`docs/design/placement.md#order`).
//!
//! The placement and preemption passes both call `serve_all`. It repeatedly offers one task of a pool's first tenant,
//! and then sorts that tenant back into the queue. Tenants form a tree, and only siblings are compared. Work within a
//! guarantee goes first, and otherwise the lowest score:
//!
//! ```text
//!   score = share / weight - credit - aging
//! ```
//!
//! The *share* is that of Dominant Resource Fairness (Ghodsi et al., NSDI 2011): the largest fraction that the tenant
//! borrows of any resource of the pool. A tenant with weight 2 that uses 30% of the CPUs and 10% of the memory has 0.15,
//! and goes before one with weight 1 that uses 20% of the memory. `credit.rs` accounts for the past, and *aging* moves
//! a large task forward as it waits.
//!
//! A step that is eligible in several pools is in the queue of each. Its tasks go to the best node anywhere, but only
//! at its turn in that node's pool.

mod credit;
mod cursor;
mod queue;

use berth_state::{Party, QuotaTree, State};
use berth_types::id::{ResourceHandle, StepHandle, TenantHandle};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use super::cluster_model::demand::Demand;
use super::cluster_model::hosts::Hosts;
use super::cluster_model::pools::PoolId;
use super::cluster_model::{ClusterModel, PendingStep};
pub(super) use credit::{Credits, Idle};
use queue::FairQueue;

/// A fraction of a pool for each unit of weight, in fixed point.
type Score = i64;

/// The score of a tenant with weight 1 that has a whole pool.
const WHOLE: u64 = 1 << 36;
/// Weights are given in thousandths.
const UNIT_WEIGHT: u64 = 1000;
/// The number of each other tenant's steps that an explanation considers.
const STEPS_EXPLAINED: usize = 16;

/// What the order depends on, apart from the cluster model.
#[derive(Clone, Copy)]
pub(super) struct Order<'a> {
    pub(super) credits: &'a Credits,
    pub(super) now: Timestamp,
}

/// A step's turn in a pool.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    pub(super) pool: PoolId,
    /// Whether a task may go to another pool, because nobody is left to serve there.
    pub(super) may_leave: bool,
}

/// The result of trying to place a tenant's first pending step.
pub(super) enum ServeResult {
    /// One task or a whole gang was assigned.
    Assigned,
    /// The step does not fit.
    Blocked,
    /// The step does not fit, and uses its turn for a reservation.
    Reserves,
    /// Nothing was assigned, because the best node is in this other pool.
    Elsewhere(PoolId),
    /// The pass should stop.
    Stop,
}

/// A step that is first in one pool, and waits for its turn in another.
struct Detour {
    step: StepHandle,
    from: PoolId,
    to: PoolId,
}

/// Serves the tenants selected by `include` in each pool's order, until all their tasks are assigned or blocked.
pub(super) fn serve_all<'a>(
    model: &mut ClusterModel<'a>,
    order: Order<'a>,
    include: impl Fn(TenantHandle) -> bool,
    mut serve: impl FnMut(&mut ClusterModel<'a>, Turn, &mut PendingStep<'a>) -> ServeResult,
) {
    let mut queue = FairQueue::new(model, order, include);
    let mut detours: Vec<Detour> = Vec::new();

    while let Some(pool) = detours.last().map(|detour| detour.to).or_else(|| queue.next_pool(model)) {
        let Some((step, group)) = queue.first(model, pool) else {
            detours.pop();
            continue;
        };

        // A task that waits for semaphore permits could not start even on a free node, so it must not reserve
        // or preempt anything.
        let mut pending = model.pending(step, group);
        let mut result = if pending.remaining < group.gang_size {
            ServeResult::Assigned
        } else if model.permits.allows(group) {
            serve(model, Turn { pool, may_leave: false }, &mut pending)
        } else {
            model.permits.keep_for(group);
            ServeResult::Blocked
        };
        if let ServeResult::Elsewhere(other) = result
            && !queue.has_steps(other)
        {
            result = serve(model, Turn { pool, may_leave: true }, &mut pending);
        }

        let is_narrowed = model.is_narrowed(&pending);
        if !pending.assigned.is_empty() || pending.remaining < group.gang_size {
            model.served.insert(step, pending);
        }

        if let ServeResult::Reserves = result {
            queue.count_reservation(pool, group);
        }

        // The steps of a group have the same requirements, so if one does not fit, skip them all. The
        // exception is a step that is restricted to fewer nodes than the rest of its group.
        match result {
            ServeResult::Stop => return,
            ServeResult::Assigned => queue.update(model, pool, |_| {}),
            ServeResult::Elsewhere(to) if detours.iter().all(|detour| detour.from != to) => {
                detours.push(Detour { step, from: pool, to });
                continue;
            }
            // If the other pool is waiting for this one, the step gives way here, and has its turn there.
            ServeResult::Blocked | ServeResult::Reserves | ServeResult::Elsewhere(_) => queue.update(
                model,
                pool,
                |cursor| {
                    if is_narrowed { cursor.skip_step() } else { cursor.skip_group() }
                },
            ),
        }
        detours.pop_if(|detour| detour.step == step);
    }
}

/// Returns the tenants that go before a pending step in a pool that could run it. Only the leader knows their credit,
/// so that is left out.
pub fn tenants_ahead(state: &State, step: StepHandle) -> Vec<TenantHandle> {
    let Some(key) = state.queue_key(step) else { return Vec::new() };
    let others = state.waiting_tenants(TenantHandle(0)).filter(|tenant| *tenant != key.tenant);
    let keys = others.flat_map(|tenant| state.queue_of(tenant).take(STEPS_EXPLAINED).copied());

    let demand = Demand::of_steps(state, keys.chain([key]));
    let mut hosts = Hosts::of(state);
    let credits = Credits::default();
    let mut model = ClusterModel::new(state, &demand, &mut hosts);
    let mut pools = demand.group_of(step).map(|group| model.pools_for(step, group)).unwrap_or_default();

    let mut ahead = Vec::new();
    serve_all(
        &mut model,
        Order { credits: &credits, now: state.time() },
        |_| true,
        |model, turn, pending| {
            let group = pending.group;
            if pending.handle == step {
                pools.retain(|pool| *pool != turn.pool);
            } else if pools.contains(&turn.pool)
                && !ahead.contains(&group.tenant)
                && model.limit_owner(group) != Some(group.tenant)
                && model.has_nodes_for(pending.handle, group)
            {
                ahead.push(group.tenant);
            }
            if pools.is_empty() { ServeResult::Stop } else { ServeResult::Blocked }
        },
    );
    ahead
}

/// Returns the parties as which a tenant competes with siblings, from its leaf up to its top-level tenant.
fn competitors(quotas: &QuotaTree, tenant: TenantHandle) -> Vec<Party> {
    // Only a parent's own jobs need a leaf of their own, to compete with its children.
    let is_leaf = quotas.children(tenant).next().is_none();
    quotas.parties(tenant).skip(usize::from(is_leaf)).collect()
}

/// A parent tenant's own jobs have weight 1 when they compete with its child tenants.
fn weight_of(state: &State, party: Party) -> u64 {
    match party {
        Party::Tree(tenant) => state.tenant(tenant).weight_milli(),
        Party::Own(_) => UNIT_WEIGHT,
    }
}

/// Returns the share per weight of what a party would borrow in a pool if it used `more` there. Its guarantee is
/// divided among the pools in proportion to its usage.
fn borrowed_share(
    model: &ClusterModel<'_>,
    pool: PoolId,
    party: Party,
    more: &Resources,
    weight: u64,
) -> Score {
    let balance = model.quotas.balance(party);
    let used = model.used_in(pool, party);

    dominant_share(&model.hosts.pools().all()[pool].capacity, weight, |resource| {
        let [here, everywhere] =
            [used, &balance.used].map(|used| used.get(resource).saturating_add(more.get(resource)));
        let guarantee = balance.guarantee.get(resource);
        if guarantee == 0 || here >= everywhere {
            return here.saturating_sub(guarantee);
        }

        let borrowed =
            u128::from(everywhere.saturating_sub(guarantee)) * u128::from(here) / u128::from(everywhere);
        u64::try_from(borrowed).unwrap_or(here)
    })
}

/// Returns the largest fraction of any resource's capacity, divided by the weight. Equal fractions give equal results.
fn dominant_share(capacity: &Resources, weight: u64, amount: impl Fn(ResourceHandle) -> u64) -> Score {
    let (mut part, mut whole) = (0, 1);
    for (resource, total) in capacity.iter() {
        let (amount, total) = (u128::from(amount(resource).min(total)), u128::from(total));
        if amount * whole > part * total {
            (part, whole) = (amount, total);
        }
    }

    let share = (part * u128::from(WHOLE * UNIT_WEIGHT)).checked_div(whole * u128::from(weight));
    share.and_then(|share| Score::try_from(share).ok()).unwrap_or(0)
}
