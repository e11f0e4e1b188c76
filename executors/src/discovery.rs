//! How executors tell the agent where a task is on the network, so that it can reach services and be reached as
//! one (`docs/design/services.md#names`).

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::{fmt, io};

use berth_types::assignment::InstanceName;
use berth_types::job_spec::{Network, ServicePort};
use serde::{Deserialize, Serialize};

use crate::executor::{BoxError, Launch};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("port {0} is already in use on the node; choose another, or remove `network: host`")]
    PortInUse(u16),
    #[error("cannot find a free port: {0}")]
    NoFreePort(#[source] io::Error),
    #[error("cannot provide `api`: the agent does not know a TCP address of any server")]
    NoServers,
    #[error(
        "cannot provide `api`: the servers listen only on loopback, which this container cannot reach; set \
         `network: host`, or run the agent as root"
    )]
    ServersOnLoopback,
    #[error("{0}")]
    Registry(#[source] BoxError),
}

/// The agent's record of the tasks on this node. Calls block only for tenants that have services, and for tasks with `api`.
pub trait Registry: fmt::Debug + Send + Sync {
    /// Reserves ports of the host for the attempt with this name, until it is detached.
    ///
    /// # Errors
    /// Returns a port that another attempt has reserved, or on which a program listens.
    fn reserve_host_ports(&self, name: &str, ports: &[u16]) -> Result<(), u16>;

    /// Returns the TCP addresses at which clients reach the servers.
    fn server_addresses(&self) -> Vec<String>;

    /// Adds a task before its command starts, and again after the agent has restarted. Returns the file that a
    /// task in a [`TaskNetwork::Private`] should see as `/etc/hosts`.
    ///
    /// # Errors
    /// Fails if the task has a name, but could not be reached under it, or if it has `api` but could not reach
    /// the servers.
    fn attach(&self, launch: &Launch, endpoint: Endpoint) -> Result<Option<PathBuf>, BoxError>;

    /// Removes the attempt with this name. Its address must not go to another task until this call has returned.
    fn detach(&self, name: &str);
}

/// Where a task is on the network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    #[serde(rename = "network")]
    pub network: TaskNetwork,
    /// The ports on which the host reaches the task, by name.
    #[serde(rename = "ports")]
    pub ports: BTreeMap<String, u16>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskNetwork {
    /// The task is reached on the host's loopback interface, and cannot use the names of services.
    #[serde(rename = "Host")]
    Host,
    /// A namespace from the agent's pool, with this address.
    #[serde(rename = "Private")]
    Private(Ipv4Addr),
    /// The namespace of a container's init process. `hosts` is the engine's file behind its `/etc/hosts`.
    #[serde(rename = "Container")]
    Container {
        #[serde(rename = "pid")]
        pid: i32,
        #[serde(rename = "start_ticks")]
        start_ticks: u64,
        #[serde(rename = "hosts")]
        hosts: PathBuf,
    },
}

impl Launch {
    /// Returns the name under which other tasks reach the attempt.
    pub fn instance_name(&self) -> Option<&InstanceName> {
        self.params.discovery.as_ref()?.name.as_ref()
    }

    pub(crate) fn service_ports(&self) -> impl Iterator<Item = &ServicePort> {
        self.params.service.iter().flat_map(|service| &service.ports)
    }

    /// Returns the service's ports as its spec declares them.
    pub(crate) fn declared_ports(&self) -> BTreeMap<String, u16> {
        self.service_ports().map(|port| (port.name.clone(), port.port)).collect()
    }

    /// Reserves the ports of a service with `network: host` that is about to start. Blocks.
    pub(crate) fn reserve_host_ports(&self, registry: Option<&dyn Registry>) -> Result<(), Error> {
        let (Some(registry), Some(Network::Host)) = (registry, self.params.runtime.network) else {
            return Ok(());
        };
        let ports: Vec<u16> = self.service_ports().map(|port| port.port).collect();
        registry.reserve_host_ports(&self.name, &ports).map_err(Error::PortInUse)
    }

    /// Chooses an unused host port for each of the service's ports. If another process binds one first, the
    /// attempt fails and the next one gets other ports.
    pub(crate) fn unused_ports(&self) -> Result<BTreeMap<String, u16>, Error> {
        // Keep the listeners open until the end, so that the ports differ.
        let mut ports = BTreeMap::new();
        let mut listeners = Vec::new();
        for port in self.service_ports() {
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).map_err(Error::NoFreePort)?;
            ports.insert(port.name.clone(), listener.local_addr().map_err(Error::NoFreePort)?.port());
            listeners.push(listener);
        }
        Ok(ports)
    }
}
