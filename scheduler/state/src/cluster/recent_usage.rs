//! Each tenant's exponentially decaying usage, with which weights hold over time (`docs/adr/0171`).

use berth_types::id::ResourceHandle;
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::tables;
use crate::State;
use crate::store::Party;

const HALF_LIFE: Millis = Millis::from_secs(6 * 3600);
/// Recent usage that accrues at a steady rate peaks at that rate times this period.
pub const RECENT_USAGE_PERIOD: Millis = Millis(2 * HALF_LIFE.0);

impl State {
    /// Returns a party's recent usage of each resource, in resource-milliseconds.
    pub fn recent_usage(&self, party: Party) -> impl Iterator<Item = (ResourceHandle, u128)> {
        let (Party::Tree(tenant) | Party::Own(tenant)) = party;
        self.tables.recent_usage().get(&tenant).into_iter().flat_map(move |usage| {
            let amounts = match party {
                Party::Tree(_) => &usage.tree,
                Party::Own(_) => &usage.own,
            };
            amounts.iter().map(|(resource, amount)| (*resource, decay(*amount, usage.updated, self.time())))
        })
    }
}

pub(crate) fn add_recent_usage(state: &mut State, party: Party, used: &Resources, duration: Millis) {
    let (Party::Tree(tenant) | Party::Own(tenant)) = party;
    let now = state.time();
    let mut usage = tables::recent_usage::remove(state, &tenant).unwrap_or_default();

    for amounts in [&mut usage.own, &mut usage.tree] {
        amounts.retain(|_, amount| {
            *amount = decay(*amount, usage.updated, now);
            *amount > 0
        });
    }
    usage.updated = now;

    // The earlier part of a long attempt would have decayed by now.
    let duration_ms = u128::from(duration.0.min(RECENT_USAGE_PERIOD.0));
    let amounts = match party {
        Party::Tree(_) => &mut usage.tree,
        Party::Own(_) => &mut usage.own,
    };
    for (resource, amount) in used.iter() {
        let sum = amounts.entry(resource).or_default();
        *sum = sum.saturating_add(u128::from(amount) * duration_ms);
    }
    tables::recent_usage::insert(state, tenant, usage);
}

/// Halves an amount at each multiple of the half-life. All tenants decay at the same moments, so their ratios are exact.
fn decay(amount: u128, from: Timestamp, until: Timestamp) -> u128 {
    let halvings = (until.0 / HALF_LIFE.0).saturating_sub(from.0 / HALF_LIFE.0);
    amount >> halvings.min(127)
}
