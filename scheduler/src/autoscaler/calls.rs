//! Tracks provider calls in flight, and when each one may be retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use berth_planner::scaling;
use berth_state::State;
use berth_types::command::ProviderCall;
use berth_types::resources::NamedResources;

/// The most calls of one kind that one provider gets at a time. So slow starts do not delay the news of a dead machine.
pub(super) const AT_ONCE: usize = 8;
/// The pause before a call is repeated doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// All that a provider is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) provider: String,
    pub(super) kind: ProviderCall,
    pub(super) machine: String,
    pub(super) pool: String,
    pub(super) shape: NamedResources,
}

impl Call {
    pub(super) fn all_due(state: &State) -> Vec<Call> {
        let due = state.tables().machines.iter().filter_map(|(name, machine)| {
            let kind = scaling::call_for(state, name, machine)?;
            let shape = state.pool(&machine.pool)?.promised().unwrap_or_default().capacity;
            Some(Call {
                provider: machine.provider.clone(),
                kind,
                machine: name.clone(),
                pool: machine.pool.clone(),
                shape,
            })
        });
        due.collect()
    }
}

/// Both maps are by machine. A machine has one call at a time, so its `remove` never overtakes its `add`.
#[derive(Debug, Default)]
pub(super) struct Calls {
    in_flight: BTreeMap<String, Call>,
    pauses: BTreeMap<String, Pause>,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    after: ProviderCall,
    span: Duration,
    until: Instant,
}

impl Calls {
    /// Returns those of the due calls that begin now. New calls go first, and then those that have waited longest.
    pub(super) fn begin(&mut self, mut due: Vec<Call>, now: Instant) -> Vec<Call> {
        let machines: BTreeSet<&String> = due.iter().map(|call| &call.machine).collect();
        self.pauses.retain(|machine, _| machines.contains(machine));
        due.sort_by_cached_key(|call| self.pause_before(call).map(|pause| pause.until));
        due.retain(|call| {
            let alike = self
                .in_flight
                .values()
                .filter(|other| other.kind == call.kind && other.provider == call.provider);
            let begins = alike.count() < AT_ONCE
                && !self.in_flight.contains_key(&call.machine)
                && self.pause_before(call).is_none_or(|pause| pause.until <= now);
            if begins {
                self.in_flight.insert(call.machine.clone(), call.clone());
            }
            begins
        });
        due
    }

    pub(super) fn end(&mut self, call: &Call, now: Instant) {
        self.in_flight.remove(&call.machine);
        let span = self.pause_before(call).map_or(PAUSE_MIN, |pause| PAUSE_MAX.min(pause.span * 2));
        self.pauses.insert(call.machine.clone(), Pause { after: call.kind, span, until: now + span });
    }

    fn pause_before(&self, call: &Call) -> Option<Pause> {
        self.pauses.get(&call.machine).copied().filter(|pause| pause.after == call.kind)
    }
}
