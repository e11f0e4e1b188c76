//! Tells the agent's service registry where tasks are on the network.
//!
//! A task's *endpoint* is its network (a private address, or the host's) and the numbers of its named service
//! ports. The launcher calls `attach` just before a task starts. The endpoint is always derived from the
//! *launch spec*, the on-disk description of how to run the task, so a restarted agent finds the same
//! endpoints in `recover` without storing anything else.

use std::collections::HashMap;

use berth_shim::record::{LaunchSpec, SandboxSpec};
use berth_types::job_spec::Network;

use super::Host;
use crate::api_access::Route;
use crate::discovery::{Endpoint, Error, TaskNetwork};
use crate::executor::Launch;
use crate::networks;

/// Registers a task that is about to start, and adds its ports, its hostname and its hosts file to `spec`.
pub(super) fn attach(host: &Host, launch: &Launch, spec: &mut LaunchSpec) -> Result<(), Error> {
    // On a node without network namespaces, all tasks use the host's network, where their declared ports
    // could collide. They get unused ports instead, unless they have explicitly asked for the host's network.
    let shares_ports =
        host.isolation().networks.is_none() && launch.params.runtime.network != Some(Network::Host);
    let ports = if shares_ports { launch.unused_ports()? } else { launch.declared_ports() };
    for port in launch.service_ports() {
        let variable = port.env_name();
        spec.environment.retain(|(name, _)| *name != variable);
        spec.environment.push((variable, ports[&port.name].to_string()));
    }

    let is_private = spec.sandbox.as_ref().is_some_and(|sandbox| sandbox.network.is_some());
    let route = if is_private { Route::Relay } else { Route::Host };
    if let Some((variable, servers)) = launch.server_variable(host.config.registry.as_deref(), route)? {
        // A container's image may set it too.
        spec.environment.retain(|(name, _)| *name != variable);
        spec.environment.push((variable, servers));
    }

    if let Some(endpoint) = endpoint(launch, spec)
        && let Some(registry) = &host.config.registry
    {
        let hosts = registry.attach(launch, endpoint).map_err(Error::Registry)?;
        if let Some(sandbox) = &mut spec.sandbox {
            // The name of one of the tenant's services could stand in for the host of a shared connection.
            sandbox.hosts = hosts.filter(|_| !launch.has_shared_connection());
        }
    }

    if let Some(sandbox) = &mut spec.sandbox {
        sandbox.hostname = Some(hostname(launch, sandbox));
    }
    Ok(())
}

/// Returns a name that resolves to an address to which the task can bind.
fn hostname(launch: &Launch, sandbox: &SandboxSpec) -> String {
    if sandbox.no_network {
        return "localhost".to_owned();
    }
    let Some(address) = sandbox.network.as_deref().and_then(networks::address_of) else {
        return networks::node_hostname();
    };

    match launch.instance_name() {
        Some(name) => name.hostname.clone(),
        None if sandbox.hosts.is_some() => networks::task_hostname(address),
        // The task sees the node's hosts file, which has no name for it.
        None => "localhost".to_owned(),
    }
}

/// Restores the namespaces and registrations of the attempts that a previous agent process started.
pub(super) fn recover(host: &Host, running: &[(&Launch, LaunchSpec)]) {
    let mut used = HashMap::new();
    for (launch, spec) in running {
        if let Some(endpoint) = endpoint(launch, spec)
            && let Some(registry) = &host.config.registry
            && let Err(error) = registry.attach(launch, endpoint)
        {
            tracing::warn!(attempt = launch.name, %error, "cannot reconnect a task to services");
        }

        if let Some(sandbox) = &spec.sandbox
            && let Some(namespace) = &sandbox.network
        {
            used.insert(spec.slot.clone(), namespace.clone());
        }
    }

    match &host.isolation().networks {
        Some(networks) => networks.recover(used),
        None => *super::lock(&host.recovered_networks) = used,
    }
}

/// Derives a task's endpoint from its launch spec, whose environment variables hold the port numbers. Returns
/// `None` if the task has neither a private address nor service ports.
fn endpoint(launch: &Launch, spec: &LaunchSpec) -> Option<Endpoint> {
    let network = match spec.sandbox.as_ref().and_then(|sandbox| sandbox.network.as_deref()) {
        Some(namespace) => TaskNetwork::Private(networks::address_of(namespace)?),
        None if launch.service_ports().next().is_some() => TaskNetwork::Host,
        None => return None,
    };

    let ports = launch.service_ports().filter_map(|port| {
        let variable = port.env_name();
        let (_, number) = spec.environment.iter().find(|(name, _)| *name == variable)?;
        Some((port.name.clone(), number.parse().ok()?))
    });
    Some(Endpoint { network, ports: ports.collect() })
}
