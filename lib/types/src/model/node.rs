//! Node records: reported inventory, scheduling state, and the volumes stored on a node.
//!
//! A node is a host that runs tasks. Its *agent* process registers it, reports its `NodeFacts`, and renews
//! its *lease* with heartbeats. Whether it gets new tasks depends on four independent things, which
//! `Node::unschedulable_reason` combines: its connection state, an operator's cordon or drain, its health,
//! and its recovery after the cluster was restored from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::encoding::canonical::{Digested, canonical};
use crate::encoding::level;
use crate::id::{JobHandle, JournalId, NodeEpoch, TenantId};
use crate::job_spec::{ExecutorKind, Permission};
use crate::model::{FileLocation, RecoveryState, Tenant};
use crate::resources::{NamedResources, Resources};
use crate::time::Timestamp;

/// A host that runs an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node's name. It is unique among the nodes that have not been replaced or declared dead.
    pub name: String,
    /// Identifies the node's current registration. Assignments and reports from earlier epochs are rejected.
    pub epoch: NodeEpoch,
    /// Identifies the agent's data directory.
    pub journal: JournalId,
    pub facts: Digested<NodeFacts>,
    pub capacity: Resources,
    pub state: NodeState,
    /// Set while the node is cordoned or draining.
    pub drain: Option<Drain>,
    /// The sequence number of the last applied report from the agent's current journal.
    pub reported: u64,
    /// Set while the node is unhealthy and accepts no new tasks.
    pub unhealthy: Option<Unhealthy>,
    pub recovery: RecoveryState,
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
    9: unhealthy,
    10: recovery,
});

/// The reason a node is unhealthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unhealthy {
    /// A human-readable explanation.
    pub text: String,
    pub since: Timestamp,
}

canonical!(Unhealthy { 1: text, 2: since });

/// A node that an operator removed. Its agent cannot register until the node is readmitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedNode {
    pub name: String,
    pub at: Timestamp,
}

canonical!(RemovedNode { 1: name, 2: at });

/// The host inventory that an agent reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeFacts {
    /// Allocatable resources: CPU in millicores, memory in bytes.
    pub capacity: NamedResources,
    /// Attributes such as `kernel.version` or `cgroup.mode`.
    pub attributes: BTreeMap<String, String>,
    pub executors: BTreeMap<ExecutorKind, ExecutorStatus>,
    /// The parent directory of all run directories.
    pub run_dirs: String,
    /// The name of the shared file system that contains `run_dirs`, if any. Nodes with the same name see the
    /// same files.
    pub shared: Option<String>,
    /// The reason the host is unhealthy, if it is.
    pub unhealthy: Option<String>,
    /// Whether the node is unhealthy because its agent is stopping all tasks. The next agent process clears this.
    pub shutting_down: bool,
    /// The tenants that are over their disk quota on this node, each with an explanation. Their tasks are not
    /// placed here if they can write to a volume or a local run directory.
    pub over_disk_quota: BTreeMap<String, String>,
    /// The tenants whose tasks may run here, along with their descendants. Empty means all tenants. It comes
    /// from the node's [`NodeBinding`](crate::model::NodeBinding), never from its agent.
    pub tenants: BTreeSet<String>,
}

canonical!(NodeFacts {
    1: capacity,
    2: attributes,
    3: executors,
    4: run_dirs,
    5: shared,
    6: unhealthy,
    7: over_disk_quota,
    8: shutting_down,
    9: tenants,
});

impl NodeFacts {
    /// Returns whether the node's policy grants a permission to a tenant.
    pub fn grants(&self, permission: &Permission, tenant: &str) -> bool {
        permission.constraint(tenant).matches("", &self.attributes)
    }

    /// Returns whether a tenant's tasks may run here. `path` has the names of the tenant and its ancestors.
    pub fn admits_tenant<'a>(&self, mut path: impl Iterator<Item = &'a str>) -> bool {
        self.tenants.is_empty() || path.any(|name| self.tenants.contains(name))
    }

    /// Returns whose files the node has, if it cannot isolate tenants and therefore serves only one.
    pub fn occupant(&self) -> Option<Occupant> {
        self.attributes.get(Occupant::ATTRIBUTE).map(|text| Occupant::parse(text))
    }

    /// Returns an explanation if the tenant's disk quota excludes the task from this node.
    pub fn disk_quota_rejection(&self, tenant: &str, writes: Writes) -> Option<&str> {
        let takes_space = writes.volume || (writes.run_dir && self.shared.is_none());
        let blocked = &self.over_disk_quota;
        if !takes_space || blocked.is_empty() {
            return None;
        }

        // A wildcard entry such as `shop--*` covers `shop` and all tenants that are named after it.
        blocked.get(tenant).or_else(|| blocked.get(&berth_shares::wildcard(tenant))).map(String::as_str)
    }

    /// Returns the highest feature level that the agent supports.
    pub fn level(&self) -> u32 {
        self.attributes.get(level::ATTRIBUTE).and_then(|level| level.parse().ok()).unwrap_or(level::BASE)
    }
}

/// Whose tasks have run on a node, and may have left files there (`docs/design/sandbox.md#nodes-without-a-sandbox`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occupant {
    Nobody,
    Tenant(TenantId),
    Several,
}

impl Occupant {
    /// The attribute of a node that cannot isolate tenants. Other nodes lack it.
    pub const ATTRIBUTE: &str = "berth.occupant";

    /// Parses the displayed form. Any other text excludes every tenant.
    pub fn parse(text: &str) -> Occupant {
        if text == "nobody" {
            return Occupant::Nobody;
        }
        text.parse().map_or(Occupant::Several, Occupant::Tenant)
    }

    /// Returns the occupant once a task of `tenant` has run too.
    #[must_use]
    pub fn with(self, tenant: TenantId) -> Occupant {
        if self.admits(tenant) { Occupant::Tenant(tenant) } else { Occupant::Several }
    }

    /// Returns whether a task of `tenant` would find no other tenant's files.
    pub fn admits(self, tenant: TenantId) -> bool {
        self == Occupant::Nobody || self == Occupant::Tenant(tenant)
    }
}

impl fmt::Display for Occupant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Occupant::Nobody => f.write_str("nobody"),
            Occupant::Tenant(id) => write!(f, "{id}"),
            Occupant::Several => f.write_str("several"),
        }
    }
}

/// The persistent locations that a task can write to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Writes {
    pub volume: bool,
    pub run_dir: bool,
}

/// The status of one executor, as reported by the agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecutorStatus {
    /// Whether the executor accepts tasks.
    pub ready: bool,
    /// A description of the executor, or the reason it is not ready.
    pub detail: String,
    /// The isolation features that are unavailable on this node.
    pub missing: BTreeSet<Isolation>,
}

canonical!(ExecutorStatus { 1: ready, 2: detail, 3: missing });

/// A mechanism that isolates tasks from each other and from the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    /// Without cgroups, a task's memory, CPU and process count are unlimited.
    Cgroups,
    /// Without a PID namespace, a task sees the host's processes, and its own processes may outlive it.
    PidNamespace,
    /// A private root directory and UID. Without them, a task sees the host's files and has the agent's
    /// privileges.
    Sandbox,
    /// A network namespace. Without one, a task has the same network access as its host.
    Network,
}

canonical!(enum Isolation { 1: Cgroups, 2: PidNamespace, 3: Sandbox, 4: Network });

impl Isolation {
    /// Returns a human-readable name, such as `cgroups`.
    pub fn description(self) -> &'static str {
        match self {
            Isolation::Cgroups => "cgroups",
            Isolation::PidNamespace => "pid namespace",
            Isolation::Sandbox => "sandbox",
            Isolation::Network => "network",
        }
    }
}

/// The connection state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The node's lease is valid.
    Ready,
    /// The node's lease expired at the given time. Its attempts may still be running, so they count as live
    /// until they are guaranteed to have stopped.
    Lost { at: Timestamp },
    /// Like `Lost`, but another host has taken over the node's name. The record is removed once the node has
    /// no attempts left.
    Replaced { at: Timestamp },
    /// An operator declared the host dead. Its attempts are abandoned, and the record is removed once none
    /// are left.
    Dead,
}

canonical!(enum NodeState { 1: Ready, 2: Lost { 1: at }, 3: Replaced { 1: at }, 4: Dead });

/// A drain in progress, or a cordon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drain {
    /// The user who requested the drain.
    pub by: String,
    pub since: Timestamp,
    /// When the remaining attempts are stopped and rescheduled. `None` lets them finish.
    pub deadline: Option<Timestamp>,
    /// Whether the attempts are killed at the deadline, without their grace period.
    pub force: bool,
    /// Whether the node is only cordoned, so that its service instances stay.
    pub cordon: bool,
}

canonical!(Drain { 1: by, 2: since, 3: deadline, 4: force, 5: cordon });

impl Node {
    /// Returns whether service instances must leave the node.
    pub fn is_draining(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| !drain.cordon)
    }

    /// Returns the reason the node accepts no new tasks, or `None` if it is schedulable.
    pub fn unschedulable_reason(&self) -> Option<&'static str> {
        match self.state {
            NodeState::Lost { .. } | NodeState::Replaced { .. } => Some("lost"),
            NodeState::Dead => Some("dead"),
            NodeState::Ready if self.is_draining() => Some("draining"),
            NodeState::Ready if self.drain.is_some() => Some("cordoned"),
            NodeState::Ready if self.unhealthy.is_some() => Some("unhealthy"),
            NodeState::Ready if !self.accepts_assignments() => Some("recovering after a restore"),
            NodeState::Ready => None,
        }
    }

    /// Returns whether a service that runs on the node may restart there. A cordon prevents only new placements.
    pub fn accepts_restarts(&self) -> bool {
        self.can_start_tasks() && !self.is_draining()
    }

    /// Returns whether the node would be schedulable without its drain or cordon.
    pub fn can_start_tasks(&self) -> bool {
        self.state == NodeState::Ready && self.unhealthy.is_none() && self.accepts_assignments()
    }

    /// Returns whether the node may receive assignments. After a restore from backup, it may not until the
    /// cluster has adopted the attempts that the node reported.
    pub fn accepts_assignments(&self) -> bool {
        self.recovery == RecoveryState::Adopted
    }

    /// Returns whether the name still refers to this node rather than a replacement.
    pub fn owns_name(&self) -> bool {
        match self.state {
            NodeState::Ready | NodeState::Lost { .. } => true,
            NodeState::Replaced { .. } | NodeState::Dead => false,
        }
    }

    /// Returns when the node was lost, or `None` if it is connected or was declared dead.
    pub fn disconnected_since(&self) -> Option<Timestamp> {
        match self.state {
            NodeState::Lost { at } | NodeState::Replaced { at } => Some(at),
            NodeState::Ready | NodeState::Dead => None,
        }
    }
}

/// A persistent tenant volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub files: FileLocation,
    /// A number that distinguishes the volume from earlier ones with the same name. It is the handle of the
    /// first attempt that used the volume.
    pub number: u64,
    pub created: Timestamp,
    /// Whether a task may have started with the volume mounted, and may therefore have written to it.
    pub used: bool,
    /// Whether a task is known to have started with the volume mounted. Its node then never creates it again.
    pub exists: bool,
    /// The service that writes to the volume. It can be a deleted one, whose keys are kept with the volume.
    pub owner: Option<JobHandle>,
    /// For the volume of one instance of a deleted service, the position that the instance had in
    /// [`Service::index_order`](super::Service::index_order), the order in which instances are started.
    pub rank: Option<u32>,
}

canonical!(Volume { 1: files, 2: number, 3: created, 4: used, 5: exists, 6: owner, 7: rank });

impl Volume {
    /// Returns the directory name on the node. It is unambiguous because tenant and volume names contain no
    /// dots.
    pub fn dir_name(&self, tenant: &Tenant, name: &str) -> String {
        format!("{}.{name}.{}.{}", tenant.name, tenant.id, self.number)
    }

    /// The inverse of [`Volume::dir_name`].
    pub fn parse_dir_name(dir: &str) -> Option<VolumeDir<'_>> {
        let (tenant, rest) = dir.split_once('.')?;
        let (name, rest) = rest.split_once('.')?;
        let (tenant_id, number) = rest.split_once('.')?;
        Some(VolumeDir { tenant, name, tenant_id: tenant_id.parse().ok()?, number: number.parse().ok()? })
    }
}

/// The parts of a volume's directory name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeDir<'a> {
    pub tenant: &'a str,
    pub name: &'a str,
    pub tenant_id: TenantId,
    /// See [`Volume::number`].
    pub number: u64,
}
