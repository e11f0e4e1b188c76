//! The routes, NAT rules and links that carry traffic between tasks and the service proxy (`docs/design/services.md#names`).
//!
//! ```text
//!   task 198.18.0.7 ──> web-0 = 198.19.4.1 ── DNAT on the host ──> proxy
//!   proxy ──> 198.18.0.9 ── DNAT in the instance's namespace ──> 198.19.4.1 on its own interface
//! ```
//! All functions require root. `owner` distinguishes the agents on a host.

use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use berth_shim::process::Process;
use berth_types::assignment::VirtualIp;
use berth_types::id::AttemptHandle;
use ipnet::Ipv4Net;

use super::namespaces::{self, delete, inside, names};
use super::netlink::Link;
use super::{Error, address, address_of, allocate_numbers, connect, lock, number_of, prefix, run_tool};

/// A container's interface for traffic to and from services.
const CONTAINER_DEVICE: &str = "berth0";

/// Makes all virtual IP addresses local to the host, so that the proxy can listen on one and connect from any.
pub fn route_virtual_ips() -> Result<(), Error> {
    let routed = Link::find("lo").and_then(|loopback| loopback.replace_local_route(virtual_range()));
    routed.map_err(Error::Netlink)
}

/// Reverses [`route_virtual_ips`].
pub(super) fn unroute_virtual_ips() -> Result<(), Error> {
    let unrouted = Link::find("lo").and_then(|loopback| loopback.delete_local_route(virtual_range()));
    unrouted.map_err(Error::Netlink)
}

fn virtual_range() -> Ipv4Net {
    VirtualIp::RANGE.parse().expect("the range is in CIDR notation")
}

/// Lets the task in a namespace bind to its virtual IP address, on any port. The host still sees only the task's
/// own address, because virtual ones repeat across tenants.
pub(super) fn assign_virtual_ip(namespace: &Path, device: &str, virtual_ip: VirtualIp) -> Result<(), Error> {
    let own = address_of(namespace).ok_or(Error::InvalidNamespace)?;
    let virtual_ip = virtual_ip.address();
    let rules = format!(
        "*nat\n\
         -A PREROUTING -d {own} -j DNAT --to-destination {virtual_ip}\n\
         -A POSTROUTING -s {virtual_ip} ! -o lo -j MASQUERADE\n\
         COMMIT\n"
    );

    let assign = || {
        Link::find(device)?.add_address(virtual_ip)?;
        run_tool("iptables-restore", &["--noflush", "-w"], &rules).map_err(io::Error::other)?;
        fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
    };
    inside(namespace, assign).map_err(Error::VirtualIp)
}

/// Gives a container a second interface, unless it has one, and returns its address. The engine reuses its own
/// addresses without notice, whereas this one identifies the attempt until [`unlink_containers`] frees it.
pub fn link_container(
    owner: &str,
    attempt: AttemptHandle,
    init: Process,
    virtual_ip: Option<VirtualIp>,
) -> Result<Ipv4Addr, Error> {
    let prefix = prefix(owner);
    let existing = names()?.into_iter().find(|name| linked_attempt(&prefix, name) == Some(attempt));
    if let Some(number) = existing.as_deref().and_then(number_of) {
        return Ok(address(number));
    }

    let _guard = lock()?;
    let number = allocate_numbers(1)?.pop().ok_or(Error::NoAddresses)?;
    let name = format!("{prefix}{}-{number}", attempt.0);

    let link = || {
        let namespace = namespaces::attach(&name, init.pid)?;
        // If the container has exited and its PID was reused, this is another process's namespace.
        let found = berth_shim::fault::if_available(Process::from_pid(init.pid))
            .map_err(|source| Error::MountNamespace { pid: init.pid, source })?;
        if found != Some(init) {
            return Err(Error::ContainerExited);
        }

        connect(&prefix, number, &namespace, CONTAINER_DEVICE, virtual_range()).map_err(Error::Netlink)?;
        match virtual_ip {
            Some(virtual_ip) => assign_virtual_ip(&namespace, CONTAINER_DEVICE, virtual_ip),
            None => Ok(()),
        }
    };

    if let Err(error) = link() {
        unlink_containers(owner, |linked| linked == attempt);
        return Err(error);
    }
    Ok(address(number))
}

/// Frees the addresses of the selected attempts' containers.
pub fn unlink_containers(owner: &str, is_selected: impl Fn(AttemptHandle) -> bool) {
    let prefix = prefix(owner);
    // The next agent deletes the names that remain.
    let names = berth_shim::fault::retry_briefly(names).unwrap_or_default();
    delete(&Vec::from_iter(
        names.into_iter().filter(|name| linked_attempt(&prefix, name).is_some_and(&is_selected)),
    ));
}

fn linked_attempt(prefix: &str, namespace: &str) -> Option<AttemptHandle> {
    let (attempt, _number) = namespace.strip_prefix(prefix)?.split_once('-')?;
    attempt.parse().ok().map(AttemptHandle)
}
