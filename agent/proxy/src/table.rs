//! What the agent tells the proxy: the cluster's routes, and the tasks on this node.
//!
//! A `tenant` is a name, optionally followed by a dot and an ID. A task reaches only services with the same name and ID.
//! The operator's grants go by the name alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use serde::{Deserialize, Serialize};

/// Identifies an attempt in the cluster. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptId(pub u64);

/// The routes that the leader has sent to this node. They may be stale, so the node of an attempt has the last word
/// on whether it gets a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// The nodes that this proxy may call and be called by, by name. An entry for its own node is ignored.
    #[serde(rename = "peers")]
    pub peers: BTreeMap<String, Peer>,
    pub services: Vec<Service>,
    #[serde(rename = "instances")]
    pub instances: Vec<Instance>,
}

impl Table {
    /// Returns the tenants that have routes.
    pub fn tenants(&self) -> BTreeSet<String> {
        let of_services = self.services.iter().map(|service| &service.tenant);
        of_services.chain(self.instances.iter().map(|instance| &instance.tenant)).cloned().collect()
    }
}

/// Returns true if a grant covers `tenant`. `None` stands for all tenants.
pub(crate) fn is_granted(names: Option<&BTreeSet<String>>, tenant: &str) -> bool {
    let name = berth_shares::name_in(tenant);
    names.is_none_or(|names| names.contains(name))
}

/// The proxy of another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its peer port. Without one, it can call but cannot be called.
    #[serde(rename = "address")]
    pub address: Option<SocketAddr>,
    /// The serial of the node's latest join. Certificates from earlier joins are rejected.
    #[serde(rename = "min_serial")]
    pub min_serial: u64,
    /// The tenants whose tasks it may call, or `None` for all.
    #[serde(rename = "tenants")]
    pub tenants: Option<BTreeSet<String>>,
}

/// A load-balanced name, such as `web` or `web-leader`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    #[serde(rename = "tenant")]
    pub tenant: String,
    /// If set, only the tasks of this run can connect.
    #[serde(rename = "run")]
    pub run: Option<u64>,
    /// The service's own name. Entries with the same one share their counters.
    #[serde(rename = "name")]
    pub name: String,
    pub virtual_ip: Ipv4Addr,
    #[serde(rename = "ports")]
    pub ports: Vec<Port>,
    /// The instances that are ready.
    #[serde(rename = "ready")]
    pub ready: Vec<Endpoint>,
    /// The instances that have started, but are not known to be ready. They get traffic only if no ready one takes it.
    #[serde(rename = "fallback")]
    pub fallback: Vec<Endpoint>,
    /// Set if the address leads to the service's leader. It increases when the leader changes, which closes the
    /// connections of earlier terms.
    #[serde(rename = "term")]
    pub term: Option<u64>,
    /// With `term`, the [`Task::restarts`] of the leader.
    #[serde(rename = "leader_restarts")]
    pub leader_restarts: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The key in each instance's [`Task::ports`].
    #[serde(rename = "name")]
    pub name: String,
    /// The port on the virtual IP address, unless an earlier port of the service has this number.
    #[serde(rename = "port")]
    pub port: u16,
    pub protocol: Protocol,
    /// The port for clients outside the cluster. Only nodes that allow it listen on it.
    #[serde(rename = "publish")]
    pub publish: Option<u16>,
    /// The instances whose versions have another name for the port, or `None` if they lack it.
    #[serde(rename = "other_names")]
    pub other_names: BTreeMap<AttemptId, Option<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// Balances connections.
    #[serde(rename = "Tcp")]
    Tcp,
    /// Balances HTTP/1 requests.
    #[serde(rename = "Http")]
    Http,
}

/// The name of one instance, such as `web-0`. It reaches any TCP port, regardless of readiness and draining.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    #[serde(rename = "tenant")]
    pub tenant: String,
    /// If set, only the tasks of this run can connect.
    #[serde(rename = "run")]
    pub run: Option<u64>,
    pub virtual_ip: Ipv4Addr,
    #[serde(rename = "endpoint")]
    pub endpoint: Endpoint,
}

/// A live attempt and the name of its node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    #[serde(rename = "attempt")]
    pub attempt: AttemptId,
    pub node: String,
}

/// An attempt on this node that makes or receives connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    #[serde(rename = "attempt")]
    pub attempt: AttemptId,
    /// How often the node has restarted the attempt, which identifies its process.
    #[serde(rename = "restarts")]
    pub restarts: u32,
    pub health: TaskHealth,
    #[serde(rename = "tenant")]
    pub tenant: String,
    pub run: u64,
    /// The address that only this task has. `None` means the host's network: the task then cannot be identified as a
    /// caller, and is reached on loopback, only on its `ports`.
    #[serde(rename = "address")]
    pub address: Option<Ipv4Addr>,
    /// The address of its instance name. Other instances see it as the source of its TCP connections, which requires
    /// a `local` route for the virtual IP range on their hosts.
    #[serde(rename = "virtual_ip")]
    pub virtual_ip: Option<Ipv4Addr>,
    /// The ports that it listens on, by name.
    #[serde(rename = "ports")]
    pub ports: BTreeMap<String, u16>,
    /// The numbers of the ports on which it expects a PROXY protocol header.
    #[serde(rename = "proxy_protocol")]
    pub proxy_protocol: BTreeSet<u16>,
    /// What the [`Builtin`](crate::Builtin) service must know about it. The proxy does not interpret this.
    #[serde(rename = "context")]
    pub context: serde_json::Value,
    /// Set if it may connect to the servers.
    #[serde(rename = "api", default, skip_serializing_if = "Option::is_none")]
    pub api: Option<ApiRelay>,
}

/// How a task reaches the servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiRelay {
    /// What the task dials. Each address prefers another server, so that a client can leave one that has no leader.
    #[serde(rename = "addresses")]
    pub addresses: Vec<SocketAddrV4>,
    /// The servers' client addresses, as `host:port`.
    #[serde(rename = "servers")]
    pub servers: Vec<String>,
}

/// What the node's checks have shown about a process. It applies at once, with or without the servers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskHealth {
    /// `None` until the checks reach a verdict.
    #[serde(rename = "is_ready")]
    pub is_ready: Option<bool>,
    /// A process gets no load-balanced traffic before this is set, whatever the routes say.
    #[serde(rename = "was_ready")]
    pub was_ready: bool,
}

impl Task {
    pub(crate) fn is_unready(&self) -> bool {
        !self.ports.is_empty() && (self.health.is_ready == Some(false) || !self.health.was_ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_go_by_the_name_alone() {
        let names = BTreeSet::from(["acme".to_owned()]);
        assert!(is_granted(Some(&names), "acme.0000000000000002"));
        assert!(!is_granted(Some(&names), "acme2.0000000000000002"));
    }
}
