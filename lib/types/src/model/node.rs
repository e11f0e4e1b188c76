//! Node records: reported inventory, scheduling state, and the volumes stored on a node.

use std::collections::{BTreeMap, BTreeSet};

use crate::encoding::canonical::{Digested, canonical};
use crate::encoding::level;
use crate::id::{JournalId, NodeEpoch};
use crate::job_spec::ExecutorKind;
use crate::model::{Files, NodeTraces};
use crate::resources::{NamedResources, Resources};
use crate::time::Timestamp;

/// A machine with an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Unique among the nodes that have not lost their name.
    pub name: String,
    /// The current registration. Orders and reports of earlier ones are refused.
    pub epoch: NodeEpoch,
    /// Identifies the agent's data directory.
    pub journal: JournalId,
    pub facts: Digested<NodeFacts>,
    pub capacity: Resources,
    pub state: NodeState,
    /// Set while the node is drained and takes no new work.
    pub drain: Option<Drain>,
    /// The number of the last report of this journal that was applied.
    pub reported: u64,
    /// Set while the node is set aside and takes no work.
    pub trouble: Option<Trouble>,
    pub traces: NodeTraces,
}

canonical!(Node {
    1: name,
    2: epoch,
    3: journal,
    4: facts,
    5: capacity,
    6: state,
    7: drain,
    8: reported,
    9: trouble,
    10: traces,
});

/// Why a node takes no work for now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// An explanation for people.
    pub text: String,
    pub since: Timestamp,
}

canonical!(Trouble { 1: text, 2: since });

/// A node that an operator has removed. Its agent is refused until the node is admitted again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removed {
    pub name: String,
    pub at: Timestamp,
}

canonical!(Removed { 1: name, 2: at });

/// What an agent says about its machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeFacts {
    /// What the machine offers to tasks: cpu in thousandths of a core, memory in bytes.
    pub capacity: NamedResources,
    /// Other facts, such as `kernel.version` or `cgroup.mode`.
    pub attributes: BTreeMap<String, String>,
    pub executors: BTreeMap<ExecutorKind, ExecutorOffer>,
    /// The path below which the agent keeps the directories of runs.
    pub run_dirs: String,
    /// The name of the shared directory that contains `run_dirs`, if there is one. Nodes with the same name
    /// see the same files.
    pub shared: Option<String>,
    /// What is wrong with the machine, so that it takes no work. `None` if all is well.
    pub trouble: Option<String>,
    /// The tenants that are over their disk budget here, each with an explanation for its people. The node takes none of
    /// their tasks that can write to a volume or to the directory of a run on its disk.
    pub over_budget: BTreeMap<String, String>,
}

canonical!(NodeFacts {
    1: capacity,
    2: attributes,
    3: executors,
    4: run_dirs,
    5: shared,
    6: trouble,
    7: over_budget
});

impl NodeFacts {
    /// Explains why the disk budget of a tenant keeps a task from the node; `None` if it does not.
    pub fn budget_refusal(&self, tenant: &str, writes: Writes) -> Option<&str> {
        let takes_space = writes.volume || (writes.run_dir && self.shared.is_none());
        self.over_budget.get(tenant).filter(|_| takes_space).map(String::as_str)
    }

    /// The highest feature level that the agent knows.
    pub fn level(&self) -> u32 {
        self.attributes.get(level::ATTRIBUTE).and_then(|level| level.parse().ok()).unwrap_or(level::BASE)
    }
}

/// Where a task can write files that outlive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Writes {
    pub volume: bool,
    pub run_dir: bool,
}

/// What an agent says about one executor.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecutorOffer {
    /// True if the executor takes work.
    pub ready: bool,
    /// A description of the executor, or why it takes no work.
    pub detail: String,
    /// The isolation that other nodes give to tasks and this node does not.
    pub missing: BTreeSet<Isolation>,
}

canonical!(ExecutorOffer { 1: ready, 2: detail, 3: missing });

/// A part of what isolates tasks from each other and from the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    /// Control groups. Without them, nothing limits the memory, cpu and processes of a task.
    ControlGroups,
    /// A pid namespace. Without one, tasks see the processes of the machine, and processes of a task may
    /// outlive it.
    PidNamespace,
    /// A root directory and a user of its own. Without them, a task sees the files of the machine, and has the rights of
    /// its agent.
    Sandbox,
    /// A network of its own. Without one, a task reaches everything that its machine reaches.
    Network,
}

canonical!(enum Isolation { 1: ControlGroups, 2: PidNamespace, 3: Sandbox, 4: Network });

impl Isolation {
    /// Such as `control groups`.
    pub fn words(self) -> &'static str {
        match self {
            Isolation::ControlGroups => "control groups",
            Isolation::PidNamespace => "pid namespace",
            Isolation::Sandbox => "sandbox",
            Isolation::Network => "network",
        }
    }
}

/// Whether the servers are in contact with a node's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The lease of the node holds.
    Ready,
    /// The lease ran out at this instant. The node's attempts may go on, and stay live until they must be
    /// gone.
    Lost { at: Timestamp },
    /// As `Lost`, but another machine has the name now. The record is removed with its last attempt.
    Replaced { at: Timestamp },
    /// An operator has declared the machine dead. All its attempts are given up, and the record is removed
    /// with the last one.
    Dead,
}

canonical!(enum NodeState { 1: Ready, 2: Lost { 1: at }, 3: Replaced { 1: at }, 4: Dead });

/// How a node is emptied, and who asked for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drain {
    /// Who asked for the drain.
    pub by: String,
    pub since: Timestamp,
    /// At this instant, attempts that still run are stopped and start elsewhere. `None` lets them end by
    /// themselves.
    pub deadline: Option<Timestamp>,
}

canonical!(Drain { 1: by, 2: since, 3: deadline });

impl Node {
    /// Returns why the node takes no work, or `None` if it takes work.
    pub fn closed(&self) -> Option<&'static str> {
        match self.state {
            NodeState::Lost { .. } | NodeState::Replaced { .. } => Some("lost"),
            NodeState::Dead => Some("dead"),
            NodeState::Ready if self.drain.is_some() => Some("draining"),
            NodeState::Ready if self.trouble.is_some() => Some("set aside"),
            NodeState::Ready if !self.takes_orders() => Some("its traces are not adopted yet"),
            NodeState::Ready => None,
        }
    }

    /// False after a restore, until the servers know what the node has done since the backup.
    pub fn takes_orders(&self) -> bool {
        self.traces == NodeTraces::Adopted
    }

    /// True if the node's name still means this node, and no later machine.
    pub fn has_its_name(&self) -> bool {
        match self.state {
            NodeState::Ready | NodeState::Lost { .. } => true,
            NodeState::Replaced { .. } | NodeState::Dead => false,
        }
    }

    /// Returns since when the agent is silent. `None` if the node is in contact or was declared dead.
    pub fn silent_since(&self) -> Option<Timestamp> {
        match self.state {
            NodeState::Lost { at } | NodeState::Replaced { at } => Some(at),
            NodeState::Ready | NodeState::Dead => None,
        }
    }
}

/// A volume that some task has used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Where its files are.
    pub files: Files,
    /// Tells it from earlier volumes of the same name. It is the number of the first attempt that used it.
    pub number: u64,
    pub created: Timestamp,
    /// A task has started with it, or may have, so it may hold files.
    pub used: bool,
}

canonical!(Volume { 1: files, 2: number, 3: created, 4: used });

impl Volume {
    /// The name of its directory on the node. Names of tenants and volumes have no dots.
    pub fn dir_name(&self, tenant: &str, name: &str) -> String {
        format!("{tenant}.{name}.{}", self.number)
    }

    /// The tenant, the name and the number in the name of a directory.
    pub fn of_dir(dir: &str) -> Option<(&str, &str, u64)> {
        let (tenant, rest) = dir.split_once('.')?;
        let (name, number) = rest.split_once('.')?;
        Some((tenant, name, number.parse().ok()?))
    }
}
