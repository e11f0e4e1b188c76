//! Connects a Docker container to its tenant's services.
//!
//! The agent registers the container's endpoint, which is its network and its named ports, with the node's
//! service `Registry`. `EndpointPlan::new` adjusts the request that creates the container, and `attach`
//! registers it after the start, because its network namespace does not exist earlier.
//!
//! The task must not run before it can reach services. So the container is gated: its init (PID 1) delays the
//! command until `attach` renames a file. An agent that is not root cannot configure the namespace, and has
//! the engine publish the ports on the host's loopback interface instead.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::{fs, io};

use berth_shim::fault;
use berth_shim::process::Process;
use bollard::models::{ContainerCreateBody, PortBinding};

use super::init;
use crate::api_access::Route;
use crate::discovery::{self, Endpoint, Registry, TaskNetwork};
use crate::docker::engine;
use crate::executor::Launch;

/// The file in the attempt's directory from which a restarted agent learns the endpoint, even without the engine.
const ENDPOINT_FILE: &str = "endpoint.json";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot open `ports` for a container without a network")]
    NoNetwork,
    #[error("its process is not visible; run the agent in the Docker engine's PID namespace")]
    InvisibleProcess,
    #[error("cannot write {ENDPOINT_FILE}: {0}")]
    Write(#[source] io::Error),
    #[error("cannot signal its init: {0}")]
    OpenGate(#[source] io::Error),
    #[error(transparent)]
    Discovery(#[from] discovery::Error),
}

/// What is known about a container's endpoint before it starts.
#[derive(Debug)]
pub(crate) struct EndpointPlan {
    /// Whether the agent can give the container an address. Otherwise, it is reached through the host's ports.
    is_private: bool,
    ports: BTreeMap<String, u16>,
}

/// The parts of a running container that the agent needs access to.
#[derive(Debug)]
pub(crate) struct RunningContainer {
    pub(crate) init: Process,
    pub(crate) hosts: PathBuf,
}

impl EndpointPlan {
    /// Adds the hostname, the service's ports and the servers' addresses to a container in the engine's `network`.
    pub(crate) fn new(
        registry: Option<&dyn Registry>,
        launch: &Launch,
        network: &str,
        body: &mut ContainerCreateBody,
    ) -> Result<EndpointPlan, Error> {
        if network == "none" && launch.service_ports().next().is_some() {
            return Err(Error::NoNetwork);
        }

        let is_bridged = network == engine::NETWORK;
        // A run has a user of its own only if the agent is root.
        let is_root = launch.user().is_some();
        let env = body.env.get_or_insert_default();
        env.extend(launch.service_ports().map(|port| format!("{}={}", port.env_name(), port.port)));

        let mut plan = EndpointPlan { is_private: is_bridged && is_root, ports: launch.declared_ports() };
        let route = if plan.is_private {
            Route::Relay
        } else if is_bridged {
            Route::Bridge
        } else {
            Route::Host
        };
        env.extend(launch.server_variable(registry, route)?.map(|(name, value)| format!("{name}={value}")));

        if plan.is_gated(launch) {
            env.push(init::gate_variable());
            body.hostname = launch.instance_name().map(|name| name.hostname.clone());
        }

        // Only root can give the container an interface of its own.
        if is_bridged && !is_root {
            plan.ports = launch.unused_ports()?;
            plan.publish_on_loopback(launch, body);
        }
        Ok(plan)
    }

    /// Asks the engine to forward the chosen ports of the host's loopback interface to the service's ports.
    fn publish_on_loopback(&self, launch: &Launch, body: &mut ContainerCreateBody) {
        let bindings = body.host_config.get_or_insert_default().port_bindings.get_or_insert_default();
        for port in launch.service_ports() {
            let container_port = format!("{}/tcp", port.port);
            let host_port = Some(self.ports[&port.name].to_string());
            let binding = PortBinding { host_ip: Some(Ipv4Addr::LOCALHOST.to_string()), host_port };

            body.exposed_ports.get_or_insert_default().push(container_port.clone());
            bindings.entry(container_port).or_default().get_or_insert_default().push(binding);
        }
    }

    /// Returns true if the container's init holds the command back until [`EndpointPlan::attach`] has run.
    fn is_gated(&self, launch: &Launch) -> bool {
        self.is_private && (launch.params.discovery.is_some() || launch.has_api())
    }

    /// Records whether the container is gated, for an agent that restarts before [`EndpointPlan::attach`] has finished.
    pub(crate) fn reset_gate(&self, launch: &Launch) -> io::Result<()> {
        init::reset_gate(&launch.dir, self.is_gated(launch))
    }

    /// Registers a container that has started, and lets it run its command. `container` is `None` if it has
    /// exited or is in another PID namespace. Blocks.
    pub(crate) fn attach(
        self,
        registry: Option<&dyn Registry>,
        launch: &Launch,
        container: Option<RunningContainer>,
    ) -> Result<(), Error> {
        let is_gated = self.is_gated(launch);
        let network = match container {
            _ if !self.is_private => (!self.ports.is_empty()).then_some(TaskNetwork::Host),
            Some(RunningContainer { init: Process { pid, start_ticks }, hosts }) => {
                Some(TaskNetwork::Container { pid, start_ticks, hosts })
            }
            None if launch.instance_name().is_some() || launch.has_api() => {
                return Err(Error::InvisibleProcess);
            }
            None => None,
        };

        if let Some((registry, network)) = registry.zip(network) {
            let endpoint = Endpoint { network, ports: self.ports };
            let encoded = serde_json::to_vec(&endpoint).map_err(|error| Error::Write(error.into()))?;
            if let Err(error) = fs::write(launch.dir.join(ENDPOINT_FILE), encoded) {
                if is_gated {
                    return Err(Error::Write(error));
                }
                // The command is already running, so the start can no longer fail.
                tracing::warn!(attempt = launch.name, %error, "cannot write {ENDPOINT_FILE}");
            }
            match registry.attach(launch, endpoint) {
                Err(error) if is_gated || launch.instance_name().is_some() => {
                    return Err(discovery::Error::Registry(error).into());
                }
                Err(error) => {
                    tracing::warn!(attempt = launch.name, %error, "cannot connect a container to services")
                }
                Ok(_) => {}
            }
        }

        if is_gated {
            init::open_gate(&launch.dir).map_err(Error::OpenGate)?;
        }
        Ok(())
    }
}

/// Registers a container that a previous agent process started. Blocks.
pub(crate) fn recover(registry: &dyn Registry, launch: &Launch) -> io::Result<()> {
    let read = || berth_durable::if_exists(fs::read(launch.dir.join(ENDPOINT_FILE)));
    // Without the file, the container was never registered.
    let Some(bytes) = fault::retry(read)? else { return Ok(()) };

    let attached = serde_json::from_slice(&bytes)
        .map_err(Into::into)
        .and_then(|endpoint| registry.attach(launch, endpoint));
    if let Err(error) = attached {
        tracing::warn!(attempt = launch.name, %error, "cannot reconnect a container to services");
    }
    Ok(())
}
