//! Node pools and the instances that the autoscaler has requested for them.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::UpdateMask;
use crate::encoding::canonical::canonical;
use crate::job_spec::ExecutorKind;
use crate::model::{ExecutorStatus, NodeFacts};
use crate::resources::{self, NamedResources};
use crate::time::{Millis, Timestamp};

/// The node attribute that holds the name of its pool.
pub const POOL_ATTRIBUTE: &str = "pool";
/// The pool to which a node belongs if it has no `pool` attribute.
pub const DEFAULT_POOL: &str = "default";

/// The desired settings of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolSpec {
    pub name: String,
    pub packing: Packing,
    /// The autoscaling settings. `None` disables autoscaling.
    pub scaling: Option<Scaling>,
}

canonical!(PoolSpec { 1: name, 2: packing, 3: scaling });

impl PoolSpec {
    /// Creates a pool with the default policy and no autoscaling.
    pub fn new(name: &str) -> PoolSpec {
        PoolSpec { name: name.to_owned(), packing: Packing::default(), scaling: None }
    }

    /// Replaces the settings that `mask` selects with those of `update`.
    pub fn with_update(mut self, update: &PoolSpec, mask: &UpdateMask) -> PoolSpec {
        mask.copy("policy", &update.packing, &mut self.packing);

        if mask.covers("scaling") {
            self.scaling.clone_from(&update.scaling);
        } else if mask.below("scaling").next().is_some() {
            let requested = update.scaling.clone().unwrap_or_default();
            self.scaling = Some(self.scaling.unwrap_or_default().with_update(&requested, mask));
        }
        self
    }
}

/// The strategy for choosing among the nodes of a pool that have free capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Packing {
    /// Prefer the most utilized node.
    #[default]
    BinPack,
    /// Prefer the least utilized node.
    Spread,
}

canonical!(enum Packing { 1: BinPack, 2: Spread });

impl Packing {
    pub fn as_str(self) -> &'static str {
        match self {
            Packing::BinPack => "bin-pack",
            Packing::Spread => "spread",
        }
    }
}

/// Autoscaling settings. Only instances that the pool requested count toward `min` and `max`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scaling {
    /// The name of a provider that is defined in the servers' providers file.
    pub provider: String,
    pub min: u32,
    /// The maximum number of instances. An instance counts from the time it is requested until it has
    /// terminated.
    pub max: u32,
    pub shape: Shape,
    /// How long an instance must be idle before it is removed.
    pub cool_down: Millis,
    /// How long an instance's agent may take to register or reconnect.
    pub start_timeout: Millis,
}

canonical!(Scaling { 1: provider, 2: min, 3: max, 4: shape, 5: cool_down, 6: start_timeout });

/// The default is incomplete: an operator must choose the provider, the maximum and the resources.
impl Default for Scaling {
    fn default() -> Scaling {
        let executors = [ExecutorKind::Exec, ExecutorKind::Container, ExecutorKind::Transfer].into();
        Scaling {
            provider: String::new(),
            min: 0,
            max: 0,
            shape: Shape { resources: NamedResources::new(), attributes: BTreeMap::new(), executors },
            cool_down: Millis::from_secs(600),
            start_timeout: Millis::from_secs(900),
        }
    }
}

impl Scaling {
    fn with_update(mut self, update: &Scaling, mask: &UpdateMask) -> Scaling {
        mask.copy("scaling.provider", &update.provider, &mut self.provider);
        mask.copy("scaling.min", &update.min, &mut self.min);
        mask.copy("scaling.max", &update.max, &mut self.max);
        mask.copy_map("scaling.shape", &update.shape.resources, &mut self.shape.resources);
        mask.copy_map("scaling.attributes", &update.shape.attributes, &mut self.shape.attributes);
        mask.copy("scaling.executors", &update.shape.executors, &mut self.shape.executors);
        mask.copy("scaling.cool_down", &update.cool_down, &mut self.cool_down);
        mask.copy("scaling.start_timeout", &update.start_timeout, &mut self.start_timeout);
        self
    }
}

/// The expected resources, attributes and executors of a new instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    pub resources: NamedResources,
    pub attributes: BTreeMap<String, String>,
    pub executors: BTreeSet<ExecutorKind>,
}

canonical!(Shape { 1: resources, 2: attributes, 3: executors });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pool {
    pub spec: PoolSpec,
    /// When the provider or the shape was last changed, or the pool was applied without a change.
    pub applied: Timestamp,
    /// The actual inventory of the latest instance requested since then, with the binding that it joined with.
    pub observed: Option<NodeFacts>,
    /// Set from a failure to deliver the [`Shape`] until the next success.
    pub failure: Option<PoolFailure>,
}

canonical!(Pool { 1: spec, 2: applied, 3: observed, 4: failure });

/// The latest of a pool's consecutive failures with one cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolFailure {
    pub cause: PoolFailureCause,
    pub at: Timestamp,
    /// The number of failures before this one. Instances that were starting at the same time count once.
    pub repeats: u32,
}

canonical!(PoolFailure { 1: cause, 2: at, 3: repeats });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolFailureCause {
    /// An instance did not register within the start timeout, or came up unhealthy.
    NoNode,
    /// An instance registered without these parts of the shape.
    Missing(Vec<String>),
}

canonical!(enum PoolFailureCause { 1: NoNode, 2: Missing(parts) });

/// A pool's backoff begins at its start timeout, and doubles at most this many times.
const BACKOFF_DOUBLINGS_MAX: u32 = 3;

impl Pool {
    /// Returns the cause of the failure from which the pool is backing off, and the end of the backoff.
    pub fn backoff(&self, now: Timestamp) -> Option<(&PoolFailureCause, Timestamp)> {
        let failure = self.failure.as_ref()?;
        let initial = self.spec.scaling.as_ref()?.start_timeout;

        let doublings = failure.repeats.min(BACKOFF_DOUBLINGS_MAX);
        let until = failure.at + Millis(initial.0.saturating_mul(1 << doublings));
        if now >= until {
            return None;
        }
        Some((&failure.cause, until))
    }

    /// Lists the resources, attributes and executors that the pool declares but its latest instance lacks.
    pub fn missing(&self) -> Vec<String> {
        let (Some(declared), Some(observed)) = (self.expected_facts(), &self.observed) else {
            return Vec::new();
        };

        let mut missing = Vec::new();
        for (name, amount) in &declared.capacity {
            let present = observed.capacity.get(name).copied().unwrap_or(0);
            let shortfall = amount.saturating_sub(present);
            if shortfall > 0 {
                missing.push(format!("{} {name}", resources::display(name, shortfall)));
            }
        }

        for (name, value) in &declared.attributes {
            if observed.attributes.get(name) != Some(value) {
                missing.push(format!("the attribute {name}={value}"));
            }
        }

        for kind in declared.executors.keys() {
            let is_ready = observed.executors.get(kind).is_some_and(|status| status.ready);
            if !is_ready {
                missing.push(format!("the executor {}", kind.as_str()));
            }
        }

        missing
    }

    /// Returns the inventory that a new instance should have according to the pool's [`Shape`], or `None` if
    /// the pool does not autoscale.
    pub fn expected_facts(&self) -> Option<NodeFacts> {
        let Shape { resources, mut attributes, executors } = self.spec.scaling.as_ref()?.shape.clone();
        attributes.insert(POOL_ATTRIBUTE.to_owned(), self.spec.name.clone());

        let ready = |kind| (kind, ExecutorStatus { ready: true, ..ExecutorStatus::default() });
        let executors = executors.into_iter().map(ready).collect();
        Some(NodeFacts { capacity: resources, attributes, executors, ..NodeFacts::default() })
    }
}

/// An instance that a pool requested. Its name is both its ID at the provider and its node name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    pub pool: String,
    /// The provider that received the request. The pool may have switched providers since.
    pub provider: String,
    pub state: InstanceState,
    /// When the instance entered `state`.
    pub since: Timestamp,
    pub requested: Timestamp,
    /// When its agent first registered.
    pub registered: Option<Timestamp>,
    /// The reason the instance was requested or, later, released.
    pub reason: String,
    /// The error from the last provider call.
    pub error: Option<String>,
}

canonical!(Instance {
    1: pool,
    2: provider,
    3: state,
    4: since,
    5: requested,
    6: registered,
    7: reason,
    8: error
});

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceState {
    /// The provider has not confirmed the request yet.
    Requested,
    /// The provider confirmed the request, but the agent has not registered yet.
    Starting,
    /// The agent has registered.
    Up,
    /// The node is draining. Once it is empty, the provider is called to terminate the instance.
    Terminating,
    /// The provider reports that the instance has terminated.
    Off,
}

canonical!(enum InstanceState { 1: Requested, 2: Starting, 3: Up, 4: Terminating, 5: Off });

impl InstanceState {
    pub fn is_pending(self) -> bool {
        matches!(self, InstanceState::Requested | InstanceState::Starting)
    }

    /// Returns whether the instance counts toward the pool's future capacity.
    pub fn is_active(self) -> bool {
        self.is_pending() || self == InstanceState::Up
    }
}

impl NodeFacts {
    /// Returns the name of the node's pool. The pool may exist only by name, without stored settings.
    pub fn pool(&self) -> &str {
        self.attributes.get(POOL_ATTRIBUTE).map_or(DEFAULT_POOL, String::as_str)
    }
}
