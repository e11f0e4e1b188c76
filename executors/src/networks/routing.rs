//! The part of the tasks' isolation that needs no firewall rules, and so survives a reload of the host's firewall:
//! policy routing (ip-rule(8)) and isolated bridge ports (bridge(8)).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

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
const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

fn allow(destination: Ipv4Addr) -> Rule {
    Rule::new(ALLOW, Action::LookUpMainTable, destination.into())
}

fn deny(destination: Ipv4Net) -> Rule {
    Rule::new(DENY, Action::Prohibit, destination)
}

fn deny_endpoints() -> impl Iterator<Item = Rule> {
    CLOUD_ENDPOINTS.into_iter().map(|endpoint| Rule { tcp_ports: Some(ENDPOINT_PORTS), ..deny(endpoint) })
}

fn for_containers(rule: Rule) -> Rule {
    Rule { input_interface: Some(CONTAINER_BRIDGE), ..rule }
}

/// Denies the cloud's host endpoints within the calling thread's namespace, which is that of an `exec` task.
pub(super) fn add_task_rules() -> io::Result<()> {
    deny_endpoints().chain([allow(GATEWAY)]).try_for_each(|rule| rule.add())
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
        old.difference(new).try_for_each(|address| allow(*address).delete())?;
        new.difference(old).try_for_each(|address| allow(*address).add())
    };
    namespaces::inside(&namespaces::path(namespace), change)
        .map_err(|source| Error::UpdateNamespace { name: namespace.to_owned(), source })
}

/// Enables forwarding on the host, except from one task to another and from containers to the cloud's host endpoints that
/// are not `allowed`. Adds only what is missing.
pub(super) fn reconcile_host(allowed: &BTreeSet<Ipv4Addr>) -> Result<(), Error> {
    let from_containers = allowed.iter().copied().map(allow).chain(deny_endpoints()).chain([deny(RANGE)]);
    let between_tasks = Rule { source: Some(RANGE), ..deny(RANGE) };

    // Each rule is added even if another cannot be.
    let mut added = Ok(());
    for rule in from_containers.map(for_containers).chain([between_tasks]) {
        if let Err(error) = rule.add()
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            added = Err(Error::Netlink(error));
        }
    }
    added?;

    isolate_bridge_ports();
    enable_forwarding()
}

fn enable_forwarding() -> Result<(), Error> {
    if fs::read_to_string(IP_FORWARD).is_ok_and(|text| text.trim() != "1") {
        fs::write(IP_FORWARD, "1").map_err(|source| Error::File {
            verb: "write",
            path: IP_FORWARD,
            source,
        })?;
    }
    Ok(())
}

/// Removes the rules that let containers reach endpoints that an earlier policy granted, and this one does not.
pub(super) fn revoke_endpoints(allowed: &BTreeSet<Ipv4Addr>) -> Result<(), Error> {
    let revoke = || {
        let granted = netlink::list_rule_destinations(ALLOW, CONTAINER_BRIDGE)?;
        let mut revoked = granted.into_iter().filter(|address| !allowed.contains(address));
        revoked.try_for_each(|address| for_containers(allow(address)).delete())
    };
    revoke().map_err(Error::Netlink)
}

/// Keeps the bridge from switching frames between containers. Failures are ignored, because a port disappears when its
/// container exits, and because an agent that is not root leaves this to the engine's firewall rules.
pub(crate) fn isolate_bridge_ports() {
    let ports_dir = Path::new("/sys/class/net").join(CONTAINER_BRIDGE).join("brif");
    let Ok(ports) = fs::read_dir(ports_dir) else { return };

    for port in ports.flatten() {
        let flag = port.path().join("isolated");
        if fs::read_to_string(&flag).is_ok_and(|value| value.trim() == "0") {
            let _ = fs::write(flag, "1");
        }
    }
}
