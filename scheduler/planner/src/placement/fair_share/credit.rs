//! Credit: how far a tenant has fallen behind its siblings in a pool, which makes weights hold over time.
//!
//! This is the lag of fair queueing (Stoica et al., "A Proportional Share Resource Allocation Algorithm for Real-Time,
//! Time-Shared Systems", RTSS 1996). The *level* is the share per weight that the waiting siblings have together. One
//! that has less gains credit, and one that has more runs into debt. For example, if two equal tenants wait and one of
//! them has the whole pool, the level is a half, and each hour moves half a pool-hour of credit to the other.
//!
//! Each preemption pass sets the rates, which then apply until the next. Credit is not replicated (`docs/design/placement.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::Party;
use berth_types::id::{NodeHandle, StepHandle, TenantHandle};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::{Score, WHOLE, borrowed_share, competitors, weight_of};
use crate::placement::backfill::held_by_services;
use crate::placement::cluster_model::demand::Group;
use crate::placement::cluster_model::pools::{PoolId, PoolKey};
use crate::placement::cluster_model::{ClusterModel, PendingStep, has_room};

/// Having had a share for this long counts as much as having it now.
const HORIZON: Millis = Millis::from_secs(6 * 3600);
const HALF_LIFE: Millis = Millis::from_secs(24 * 3600);
/// Halving rounds to multiples of the whole pool for a minute, so that old debts end.
const ROUNDING: i128 = WHOLE as i128 * 60_000;

/// The credit of the parties that wait or are in debt.
#[derive(Debug, Default, Clone)]
pub(in crate::placement) struct Credits {
    pools: BTreeMap<Arc<PoolKey>, BTreeMap<Party, Account>>,
    /// The time at which the accounts had their amounts.
    updated: Timestamp,
}

#[derive(Debug, Default, Clone, Copy)]
struct Account {
    /// A score multiplied by milliseconds. It is negative for a debt.
    amount: i128,
    /// The change of `amount` in each millisecond.
    rate: Score,
    /// The largest weight among the party and its waiting siblings, or zero if it is not waiting.
    heaviest: u64,
}

/// What a party's past adds to its position in a pool.
#[derive(Default, Clone, Copy)]
pub(super) struct Standing {
    /// The amount by which its score is lowered.
    pub(super) credit: Score,
    /// See [`Account::heaviest`].
    pub(super) heaviest: u64,
}

/// The capacity that a reservation holds idle in one pool.
pub(in crate::placement) struct Idle {
    pub(in crate::placement) pool: PoolId,
    pub(in crate::placement) tenant: TenantHandle,
    pub(in crate::placement) amounts: Resources,
}

impl Credits {
    pub(super) fn standing(&self, pool: &PoolKey, party: Party, now: Timestamp) -> Standing {
        let Some(account) = self.pools.get(pool).and_then(|accounts| accounts.get(&party)) else {
            return Standing::default();
        };

        let credit = self.amount_at(account, now) / i128::from(HORIZON.0);
        Standing { credit: Score::try_from(credit).unwrap_or(0), heaviest: account.heaviest }
    }

    /// Returns the credits at `now`, from when nobody waits.
    pub(in crate::placement) fn paused(&self, now: Timestamp) -> Credits {
        self.carried_over(BTreeMap::new(), now)
    }

    /// Returns the credits at `now`, with the rates that follow from what runs and waits in the model.
    pub(in crate::placement) fn updated(
        &self,
        model: &mut ClusterModel<'_>,
        idle: &[Idle],
        now: Timestamp,
    ) -> Credits {
        let mut held: BTreeMap<(PoolId, Party), Resources> = BTreeMap::new();
        for Idle { pool, tenant, amounts } in idle {
            for party in model.quotas.parties(*tenant) {
                held.entry((*pool, party)).or_default().add(amounts);
            }
        }

        let waiting = waiting_parties(model);
        let rates = waiting.iter().map(|(pool, parties)| {
            (Arc::clone(&model.hosts.pools().all()[*pool].key), rates(model, *pool, parties, &held))
        });
        self.carried_over(rates.collect(), now)
    }

    /// Carries the amounts over into new accounts. Only a party that waits keeps a positive one.
    fn carried_over(
        &self,
        mut pools: BTreeMap<Arc<PoolKey>, BTreeMap<Party, Account>>,
        now: Timestamp,
    ) -> Credits {
        for (pool, accounts) in &self.pools {
            let new = pools.entry(Arc::clone(pool)).or_default();
            for (party, account) in accounts {
                let amount = self.amount_at(account, now);
                if amount < 0 || new.get(party).is_some_and(|account| account.heaviest > 0) {
                    new.entry(*party).or_default().amount = amount;
                }
            }
        }

        pools.retain(|_, accounts| !accounts.is_empty());
        Credits { pools, updated: now }
    }

    /// All amounts are halved at the same moments, so that their ratios stay exact.
    fn amount_at(&self, account: &Account, now: Timestamp) -> i128 {
        let amount = account.amount + i128::from(account.rate) * i128::from(now.since(self.updated).0);
        match (now.0 / HALF_LIFE.0).saturating_sub(self.updated.0 / HALF_LIFE.0) {
            0 => amount,
            halvings => (amount >> halvings.min(127)) / ROUNDING * ROUNDING,
        }
    }
}

/// Returns the parties that wait for each pool's capacity. Work that waits for a semaphore or that no node will ever have room
/// for does not count. Work that waits for a limit counts only among those that share the limit.
fn waiting_parties(model: &mut ClusterModel<'_>) -> BTreeMap<PoolId, BTreeSet<Party>> {
    let mut waiting: BTreeMap<PoolId, BTreeSet<Party>> = BTreeMap::new();
    let services = held_by_services(model.state);
    for (&tenant, queue) in model.demand.queues() {
        let parties = competitors(&model.quotas, tenant);
        for (group, steps) in &queue.groups {
            let Some((_, step)) = steps.iter().find(|(_, step)| !model.is_exhausted(*step)) else { continue };
            if !model.permits.allows(group) || !fits_beside(model, *step, group, &services) {
                continue;
            }

            let limited = model.limit_owner(group).map(Party::Tree);
            let below_limit = parties.iter().copied().take_while(|party| Some(*party) != limited);
            let pools = model.pools_for(*step, group);
            for pool in &pools {
                waiting.entry(*pool).or_default().extend(below_limit.clone());
            }

            // The tenant's other groups can add nothing to this.
            if limited.is_none() && pools.len() == model.hosts.pools().all().len() {
                break;
            }
        }
    }
    waiting
}

/// Returns false if services hold the capacity that a step would need. `services` has their requests on each node.
fn fits_beside(
    model: &mut ClusterModel<'_>,
    step: StepHandle,
    group: &Group,
    services: &BTreeMap<NodeHandle, Resources>,
) -> bool {
    if services.is_empty() {
        return true;
    }

    let nodes = model.eligible(&PendingStep::new(model.state, step, group));
    has_room(group, &nodes, |node| {
        let mut capacity = model.hosts.node(node).capacity.clone();
        capacity.saturating_sub(services.get(&model.hosts.handle(node)).unwrap_or(&Resources::NONE));
        capacity
    })
}

/// The sums over the siblings that wait for a pool.
#[derive(Default)]
struct Siblings {
    shares: i128,
    weights: i128,
    heaviest: u64,
}

/// Returns the accounts of a pool with their rates. What a party's reservations have `held` idle counts as used.
fn rates(
    model: &ClusterModel<'_>,
    pool: PoolId,
    waiting: &BTreeSet<Party>,
    held: &BTreeMap<(PoolId, Party), Resources>,
) -> BTreeMap<Party, Account> {
    let none = Resources::NONE;
    let share = |party| {
        let idle = held.get(&(pool, party)).unwrap_or(&none);
        borrowed_share(model, pool, party, idle, weight_of(model.state, party))
    };
    let parent = |party| match party {
        Party::Own(tenant) => Some(tenant),
        Party::Tree(tenant) => model.quotas.account(tenant).parent,
    };

    let mut by_parent: BTreeMap<Option<TenantHandle>, Siblings> = BTreeMap::new();
    for &party in waiting {
        let weight = weight_of(model.state, party);
        let siblings = by_parent.entry(parent(party)).or_default();
        siblings.shares += i128::from(share(party)) * i128::from(weight);
        siblings.weights += i128::from(weight);
        siblings.heaviest = siblings.heaviest.max(weight);
    }

    let mut accounts = BTreeMap::new();
    for party in waiting.iter().copied().chain(model.parties_in(pool)) {
        let Some(siblings) = by_parent.get(&parent(party)) else { continue };
        let level = Score::try_from(siblings.shares / siblings.weights.max(1)).unwrap_or(Score::MAX);
        let rate = level - share(party);

        // A party that does not wait gains nothing. It pays nonetheless, or one that submits its tasks one at a time
        // would never run into debt.
        if waiting.contains(&party) {
            accounts.insert(party, Account { amount: 0, rate, heaviest: siblings.heaviest });
        } else if rate < 0 {
            accounts.insert(party, Account { amount: 0, rate, heaviest: 0 });
        }
    }
    accounts
}
