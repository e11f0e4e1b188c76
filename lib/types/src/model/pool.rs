//! Pools of nodes, and the machines that pools have asked for.

use std::collections::{BTreeMap, BTreeSet};

use crate::encoding::canonical::canonical;
use crate::job_spec::ExecutorKind;
use crate::model::{ExecutorOffer, NodeFacts};
use crate::resources::NamedResources;
use crate::time::{Millis, Timestamp};

/// The attribute of a node that names its pool.
pub const POOL_ATTRIBUTE: &str = "pool";
/// The pool of nodes that name none.
pub const DEFAULT_POOL: &str = "default";

/// A pool as an operator wants it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolSpec {
    pub name: String,
    pub packing: Packing,
    /// `None` if only people add and remove its nodes.
    pub scaling: Option<Scaling>,
}

canonical!(PoolSpec { 1: name, 2: packing, 3: scaling });

/// Which node of a pool gets a task, if several have room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Packing {
    /// The fullest.
    #[default]
    BinPack,
    /// The emptiest.
    Spread,
}

canonical!(enum Packing { 1: BinPack, 2: Spread });

impl Packing {
    pub fn word(self) -> &'static str {
        match self {
            Packing::BinPack => "bin-pack",
            Packing::Spread => "spread",
        }
    }
}

/// How a pool grows and shrinks. The numbers count only machines that the pool has asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scaling {
    /// A name in each server's file of providers.
    pub provider: String,
    pub min: u32,
    /// A machine counts from the request until it is off.
    pub max: u32,
    pub shape: Shape,
    /// How long a machine is idle before it is removed.
    pub cool_down: Millis,
    /// How long the agent of a machine may take to register, or to come back.
    pub start_timeout: Millis,
}

canonical!(Scaling { 1: provider, 2: min, 3: max, 4: shape, 5: cool_down, 6: start_timeout });

/// What a new machine is expected to offer.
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
    pub applied: Timestamp,
    /// What the latest machine has offered that was asked for since `applied`. It counts instead of the shape, so
    /// a wrong shape does not ask for useless machines again and again.
    pub seen: Option<NodeFacts>,
}

canonical!(Pool { 1: spec, 2: applied, 3: seen });

impl Pool {
    /// What the shape promises of a machine; `None` if the pool asks for none.
    pub fn promised(&self) -> Option<NodeFacts> {
        let Shape { resources, mut attributes, executors } = self.spec.scaling.as_ref()?.shape.clone();
        attributes.insert(POOL_ATTRIBUTE.to_owned(), self.spec.name.clone());
        let ready = |kind| (kind, ExecutorOffer { ready: true, ..ExecutorOffer::default() });
        let executors = executors.into_iter().map(ready).collect();
        Some(NodeFacts { capacity: resources, attributes, executors, ..NodeFacts::default() })
    }
}

/// A machine that a pool has asked for. Its name identifies the request at the provider, and is the name of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub pool: String,
    /// The provider that was asked. The pool may have another one by now.
    pub provider: String,
    pub state: MachineState,
    /// When it entered this state.
    pub since: Timestamp,
    pub asked: Timestamp,
    /// When its agent first registered.
    pub came: Option<Timestamp>,
    /// Why it was asked for, or later why it leaves.
    pub why: String,
    /// Why the last call of the provider has failed.
    pub error: Option<String>,
}

canonical!(Machine { 1: pool, 2: provider, 3: state, 4: since, 5: asked, 6: came, 7: why, 8: error });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineState {
    /// The provider has not confirmed the request yet.
    Asked,
    /// The provider has confirmed the request, and the agent has not registered yet.
    Starting,
    /// Its agent has registered.
    Up,
    /// Its node is drained. When that is empty, the provider is asked to remove the machine.
    Leaving,
    /// The provider has removed it, and reports that it is off.
    Off,
}

canonical!(enum MachineState { 1: Asked, 2: Starting, 3: Up, 4: Leaving, 5: Off });

impl MachineState {
    pub fn is_coming(self) -> bool {
        matches!(self, MachineState::Asked | MachineState::Starting)
    }

    /// True if the pool counts on the machine.
    pub fn stays(self) -> bool {
        self.is_coming() || self == MachineState::Up
    }
}

impl NodeFacts {
    /// The name of the node's pool. The pool needs no record.
    pub fn pool(&self) -> &str {
        self.attributes.get(POOL_ATTRIBUTE).map_or(DEFAULT_POOL, String::as_str)
    }
}
