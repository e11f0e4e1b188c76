//! Tracks provider calls in flight, and when each one may be retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use berth_planner::scaling;
use berth_state::State;
use berth_types::command::ProviderCall;
use berth_types::resources::NamedResources;

/// Maximum number of concurrent calls of each kind to one provider. Each kind has its own limit, so that slow
/// launches do not delay the detection of a dead instance.
pub(super) const CONCURRENCY: usize = 8;
/// Initial delay of the exponential backoff between repeated calls.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum delay of the exponential backoff between repeated calls.
const BACKOFF_MAX: Duration = Duration::from_secs(15);

/// The parameters of a provider call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) provider: String,
    pub(super) kind: ProviderCall,
    pub(super) instance: String,
    pub(super) pool: String,
    pub(super) shape: NamedResources,
}

impl Call {
    pub(super) fn all_due(state: &State) -> Vec<Call> {
        let due = state.tables().instances().iter().filter_map(|(name, instance)| {
            let kind = scaling::due_call(state, name, instance)?;
            let shape = state.pool(&instance.pool)?.expected_facts().unwrap_or_default().capacity;
            Some(Call {
                provider: instance.provider.clone(),
                kind,
                instance: name.clone(),
                pool: instance.pool.clone(),
                shape,
            })
        });
        due.collect()
    }
}

/// The provider calls that are in flight or backing off, keyed by instance name. An instance has one call at
/// a time, so its `remove` never overtakes its `add`.
#[derive(Debug, Default)]
pub(super) struct Calls {
    in_flight: BTreeMap<String, Call>,
    backoffs: BTreeMap<String, Backoff>,
}

#[derive(Debug, Clone, Copy)]
struct Backoff {
    after: ProviderCall,
    delay: Duration,
    until: Instant,
}

impl Calls {
    /// Returns the due calls that can start now. New calls go first, then those that have waited longest.
    pub(super) fn start(&mut self, mut due: Vec<Call>, now: Instant) -> Vec<Call> {
        let instances: BTreeSet<&String> = due.iter().map(|call| &call.instance).collect();
        self.backoffs.retain(|instance, _| instances.contains(instance));

        // A new call has no backoff, and `None` sorts first.
        due.sort_by_cached_key(|call| self.backoff_for(call).map(|backoff| backoff.until));

        // Each call that starts counts against the limit for the later ones.
        due.retain(|call| self.try_start(call, now));
        due
    }

    /// Records a call as in flight. Returns false if it has to wait.
    fn try_start(&mut self, call: &Call, now: Instant) -> bool {
        let similar = self
            .in_flight
            .values()
            .filter(|other| other.kind == call.kind && other.provider == call.provider);
        if similar.count() >= CONCURRENCY || self.in_flight.contains_key(&call.instance) {
            return false;
        }
        if self.backoff_for(call).is_some_and(|backoff| now < backoff.until) {
            return false;
        }

        self.in_flight.insert(call.instance.clone(), call.clone());
        true
    }

    pub(super) fn finish(&mut self, call: &Call, now: Instant) {
        self.in_flight.remove(&call.instance);

        let delay = self.backoff_for(call).map_or(BACKOFF_MIN, |backoff| BACKOFF_MAX.min(backoff.delay * 2));
        self.backoffs.insert(call.instance.clone(), Backoff { after: call.kind, delay, until: now + delay });
    }

    fn backoff_for(&self, call: &Call) -> Option<Backoff> {
        self.backoffs.get(&call.instance).copied().filter(|backoff| backoff.after == call.kind)
    }
}
