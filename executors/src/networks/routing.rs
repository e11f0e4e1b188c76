//! The part of the tasks' isolation that needs no firewall rules, and so survives a reload of the host's firewall:
//! policy routing (ip-rule(8)) and isolated bridge ports (bridge(8)).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use berth_shim::fault;
use ipnet::Ipv4Net;

use super::firewall::CLOUD_ENDPOINTS;
use super::netlink::{self, Action, Rule};
use super::{CONTAINER_BRIDGE, Error, GATEWAY, RANGE, namespaces};

/// The priorities of the routing rules. They come right after the lookup of the host's own addresses.
const ALLOW: u32 = 190;
const DENY: u32 = 191;
/// The TCP ports on which the cloud's host endpoints are denied. They exclude DNS, and also the clients' ephemeral ports,
/// because the kernel's reverse path filter applies the same rules to replies.
pub(super) const ENDPOINT_PORTS: (u16, u16) = (54, 32_767);

fn allow(destination: Ipv4Addr) -> Rule<'static> {
    Rule::new(ALLOW, Action::LookUpMainTable, destination.into())
}

fn deny(destination: Ipv4Net) -> Rule<'static> {
    Rule::new(DENY, Action::Prohibit, destination)
}

fn deny_endpoints() -> impl Iterator<Item = Rule<'static>> {
    CLOUD_ENDPOINTS.into_iter().map(|endpoint| Rule { tcp_ports: Some(ENDPOINT_PORTS), ..deny(endpoint) })
}

fn for_containers(rule: Rule<'static>) -> Rule<'static> {
    Rule { input_interface: Some(CONTAINER_BRIDGE), ..rule }
}

/// Denies the cloud's host endpoints within the calling thread's namespace, which is that of an `exec` task.
pub(super) fn add_task_rules() -> io::Result<()> {
    deny_endpoints().chain([allow(GATEWAY)]).try_for_each(|rule| rule.add_if_missing().map(drop))
}

/// Changes which of the cloud's host endpoints the task in a namespace can reach.
pub(super) fn change_endpoints(
    namespace: &str,
    old: &BTreeSet<Ipv4Addr>,
    new: &BTreeSet<Ipv4Addr>,
) -> Result<(), Error> {
    if old == new {
        return Ok(());
    }

    let change = || {
        old.difference(new).try_for_each(|address| allow(*address).delete_if_present())?;
        new.difference(old).try_for_each(|address| allow(*address).add_if_missing().map(drop))
    };
    namespaces::inside(&namespaces::path(namespace), change)
        .map_err(|source| Error::UpdateNamespace { name: namespace.to_owned(), source })
}

/// Returns the host's rules that deny traffic from one task to another, and from containers to the cloud's host endpoints.
fn host_denials() -> impl Iterator<Item = Rule<'static>> {
    let between_tasks = Rule { source: Some(RANGE), ..deny(RANGE) };
    deny_endpoints().chain([deny(RANGE)]).map(for_containers).chain([between_tasks])
}

/// Adds the [`host_denials`] that are missing, with exceptions for the endpoints that are `allowed`.
pub(super) fn reconcile_host(allowed: &BTreeSet<Ipv4Addr>) -> Result<(), Error> {
    let exceptions = allowed.iter().copied().map(allow).map(for_containers);

    // Each rule is added even if another cannot be.
    let mut added = Ok(());
    for rule in exceptions.chain(host_denials()) {
        if let Err(error) = rule.add_if_missing() {
            added = Err(Error::Netlink(error));
        }
    }
    added?;

    isolate_bridge_ports();
    Ok(())
}

/// Returns true if an agent has added its rules to the host.
pub(super) fn has_host_rules() -> Result<bool, Error> {
    let rules = netlink::list_rules(DENY).map_err(Error::Netlink)?;
    Ok(rules.iter().any(|rule| rule.input_interface == CONTAINER_BRIDGE))
}

/// Reverses [`reconcile_host`].
pub(super) fn remove_host_rules() -> Result<(), Error> {
    revoke_endpoints(&BTreeSet::new())?;
    host_denials().try_for_each(|rule| rule.delete_if_present()).map_err(Error::Netlink)
}

/// Removes the rules that let containers reach endpoints that an earlier policy granted, and this one does not.
pub(super) fn revoke_endpoints(allowed: &BTreeSet<Ipv4Addr>) -> Result<(), Error> {
    for rule in netlink::list_rules(ALLOW).map_err(Error::Netlink)? {
        if rule.input_interface == CONTAINER_BRIDGE
            && let Some(address) = rule.address
            && !allowed.contains(&address)
        {
            for_containers(allow(address)).delete_if_present().map_err(Error::Netlink)?;
        }
    }
    Ok(())
}

/// Keeps the bridge from switching frames between containers. Failures are ignored, because a port disappears when its
/// container exits, and because an agent that is not root leaves this to the engine's firewall rules.
pub(crate) fn isolate_bridge_ports() {
    let ports_dir = Path::new("/sys/class/net").join(CONTAINER_BRIDGE).join("brif");
    let isolate_all = || -> io::Result<()> {
        for port in fs::read_dir(&ports_dir)? {
            let flag = port?.path().join("isolated");
            if fault::if_available(fs::read_to_string(&flag))?.is_some_and(|value| value.trim() == "0") {
                fault::if_available(fs::write(flag, "1"))?;
            }
        }
        Ok(())
    };
    let _ = fault::retry(isolate_all);
}
