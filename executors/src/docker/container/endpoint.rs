//! Connects a container to its tenant's services. Its network namespace exists only once it has started, so its init
//! holds the command back until then.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use berth_shim::process::Process;
use bollard::models::{ContainerCreateBody, PortBinding};

use super::init;
use crate::discovery::{Endpoint, Registry, TaskNetwork};
use crate::docker::engine;
use crate::executor::{Launch, exit};

/// The file in the attempt's directory from which a restarted agent learns the endpoint, even without the engine.
const ENDPOINT_FILE: &str = "endpoint.json";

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
    /// Adds the hostname and the service's ports to a container in the engine's `network`.
    pub(crate) fn new(
        launch: &Launch,
        network: &str,
        body: &mut ContainerCreateBody,
    ) -> Result<EndpointPlan, String> {
        if network == "none" && launch.service_ports().next().is_some() {
            return Err("cannot open `ports` for a container without a network".to_owned());
        }
        let is_bridged = network == engine::NETWORK;
        let is_root = launch.user().is_some();
        let env = body.env.get_or_insert_default();
        env.extend(launch.service_ports().map(|port| format!("{}={}", port.env_name(), port.port)));
        let mut plan = EndpointPlan { is_private: is_bridged && is_root, ports: launch.declared_ports() };
        if plan.is_gated(launch) {
            env.push(init::gate_variable());
            body.hostname = launch.instance_name().map(|name| name.hostname.clone());
        }
        if is_bridged && !is_root {
            plan.ports = launch.unused_ports()?;
            let bindings = body.host_config.get_or_insert_default().port_bindings.get_or_insert_default();
            for port in launch.service_ports() {
                let inside = format!("{}/tcp", port.port);
                let host_port = Some(plan.ports[&port.name].to_string());
                let binding = PortBinding { host_ip: Some(Ipv4Addr::LOCALHOST.to_string()), host_port };
                body.exposed_ports.get_or_insert_default().push(inside.clone());
                bindings.entry(inside).or_default().get_or_insert_default().push(binding);
            }
        }
        Ok(plan)
    }

    fn is_gated(&self, launch: &Launch) -> bool {
        self.is_private && launch.params.discovery.is_some()
    }

    /// Registers a container that has started, and lets it run its command. `container` is `None` if it has
    /// exited or is in another PID namespace. Blocks.
    pub(crate) fn attach(
        self,
        registry: Option<&dyn Registry>,
        launch: &Launch,
        container: Option<RunningContainer>,
    ) -> Result<(), String> {
        let is_gated = self.is_gated(launch);
        let network = match container {
            _ if !self.is_private => (!self.ports.is_empty()).then_some(TaskNetwork::Host),
            Some(RunningContainer { init: Process { pid, start_ticks }, hosts }) => {
                Some(TaskNetwork::Container { pid, start_ticks, hosts })
            }
            None if launch.instance_name().is_some() => {
                return Err("its process is not visible; run the agent in the Docker engine's PID namespace"
                    .to_owned());
            }
            None => None,
        };
        if let Some((registry, network)) = registry.zip(network) {
            let endpoint = Endpoint { network, ports: self.ports };
            let encoded = serde_json::to_vec(&endpoint).map_err(|error| error.to_string())?;
            // Without the gate, the command is running, so the start can no longer fail.
            if let Err(error) = fs::write(launch.dir.join(ENDPOINT_FILE), encoded)
                && is_gated
            {
                return Err(format!("cannot write {ENDPOINT_FILE}: {error}"));
            }
            registry.attach(launch, endpoint)?;
        }
        if is_gated {
            init::open_gate(&launch.dir).map_err(|error| format!("cannot signal its init: {error}"))?;
        }
        Ok(())
    }
}

/// Registers a container that a previous agent process started, unless it is known to have exited.
pub(crate) fn recover(registry: &dyn Registry, launch: &Launch) {
    let saved =
        fs::read(launch.dir.join(ENDPOINT_FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let is_current_boot = berth_shim::process::boot_id().is_ok_and(|id| id == launch.boot_id);
    if let Some(endpoint) = saved.filter(|_| is_current_boot && exit::record(&launch.dir).is_none())
        && let Err(error) = registry.attach(launch, endpoint)
    {
        tracing::warn!(attempt = launch.name, error, "cannot reconnect a container to services");
    }
}
