//! IPv4 forwarding for tasks, which must not turn the host into a router (`docs/design/services.md#forwarding`).
//!
//! Linux forwards a packet if the interface that it arrived on has `forwarding` set. Writing `net.ipv4.ip_forward` sets it
//! on all interfaces. That switch belongs to the operator, or to a Docker engine, and Berth never writes it. While it is
//! on, there is nothing to do.
//!
//! While it is off, Berth sets `forwarding` on the tasks' interfaces, and on the host's *uplinks*, where the replies
//! arrive. It first puts each uplink into a link group of its own (ip-link(8)). The group records which settings to undo,
//! even after the agent has crashed. Two guards then keep an uplink from forwarding other traffic:
//!
//! - A firewall rule drops the packets that would start a connection. It comes before the operator's rules.
//! - Routing rules discard packets from one uplink to another. They survive a reload of the firewall.
//!
//! Neither guard affects the bridges of a Docker engine that starts while no agent is running to remove them.

use std::{fs, io};

use super::netlink::{self, Action, Interface, Link, Rule};
use super::ruleset::{Position, Ruleset};
use super::{ANYWHERE, CONTAINER_BRIDGE, Error, PROBE_VETH_PREFIX, VETH_PREFIX};

/// The link group of the uplinks on which Berth has enabled forwarding. The number has no meaning.
const UPLINK_GROUP: u32 = 48_711;
const DEFAULT_GROUP: u32 = 0;
/// The priority of the routing guard. It is the last before the main table, so that it takes no packet away from the
/// operator's own rules, some of which deliver packets to the host itself.
const GUARD_PRIORITY: u32 = 32_765;

/// Decides which interfaces are uplinks, and adds their routing guards. Does not enable forwarding, because the
/// [`firewall_guard`] must be installed first.
pub(super) fn prepare() -> Result<(), Error> {
    if host_forwards()? {
        return release_uplinks();
    }

    for interface in find_closed_interfaces()? {
        if interface.group == DEFAULT_GROUP {
            Link::of(&interface).set_group(UPLINK_GROUP).map_err(Error::Netlink)?;
        }
    }

    // Another agent may be claiming an uplink right now. It sets the group first, so the guards are listed first.
    let guarded = list_guarded_interfaces()?;
    let uplinks = uplinks()?;
    for uplink in &uplinks {
        add_routing_guard(&uplink.name).map_err(Error::Netlink)?;
    }

    let is_gone = |name: &&String| uplinks.iter().all(|uplink| uplink.name != **name);
    guarded.iter().filter(is_gone).try_for_each(|name| remove_routing_guard(name))
}

/// Returns an interface through which tasks get no replies, because the operator has put it into a link group. Berth does
/// not change that, since the operator's firewall may depend on it.
pub(super) fn find_reserved_interface() -> Result<Option<String>, Error> {
    let is_reserved = |interface: &Interface| ![DEFAULT_GROUP, UPLINK_GROUP].contains(&interface.group);
    Ok(find_closed_interfaces()?.into_iter().find(is_reserved).map(|interface| interface.name))
}

/// Returns the firewall rules that drop the packets from uplinks, except for the replies to tasks and containers.
pub(super) fn firewall_guard() -> Result<Ruleset, Error> {
    let mut rules = Ruleset::new("berth-uplinks".to_owned());
    for Interface { name, .. } in uplinks()? {
        // The frames that a bridge switches between its ports can pass this chain too.
        let rule = format!("-i {name} ! -o {name} -m conntrack ! --ctstate ESTABLISHED,RELATED -j DROP");
        rules.add("filter", "FORWARD", Position::First, &rule);
    }
    Ok(rules)
}

/// Enables forwarding on the uplinks and on Berth's own interfaces.
pub(super) fn enable() -> Result<(), Error> {
    if host_forwards()? {
        return Ok(());
    }

    let interfaces = netlink::list_interfaces().map_err(Error::Netlink)?;
    for interface in interfaces {
        if interface.group == UPLINK_GROUP || is_own(&interface.name) {
            set(&interface.name, true)?;
        }
    }
    Ok(())
}

/// Turns forwarding off wherever Berth has turned it on, unless the whole host forwards by now. Then removes the routing
/// guards. The caller removes the [`firewall_guard`] afterward.
pub(super) fn undo() -> Result<(), Error> {
    if !host_forwards()? {
        set(CONTAINER_BRIDGE, false)?;
        for uplink in uplinks()? {
            set(&uplink.name, false)?;
        }
    }
    release_uplinks()
}

/// Sets whether the packets that arrive on an interface are forwarded. Does nothing if the interface has disappeared.
pub(super) fn set(interface: &str, is_wanted: bool) -> Result<(), Error> {
    // `/proc/sys` is read-only in most containers, where the setting is usually right already.
    if read(interface)? != Some(!is_wanted) {
        return Ok(());
    }

    match fs::write(setting(interface), if is_wanted { "1" } else { "0" }) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(Error::Forwarding { interface: interface.to_owned(), source })
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns whether an interface forwards, or `None` if it has disappeared.
fn read(interface: &str) -> Result<Option<bool>, Error> {
    match fs::read_to_string(setting(interface)) {
        Ok(value) => Ok(Some(value.trim() != "0")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Forwarding { interface: interface.to_owned(), source }),
    }
}

/// Returns true if `net.ipv4.ip_forward` is on.
fn host_forwards() -> Result<bool, Error> {
    Ok(read("all")? == Some(true))
}

fn setting(interface: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{interface}/forwarding")
}

/// Returns true if Berth has enabled forwarding on one of the host's interfaces.
pub(super) fn has_uplinks() -> Result<bool, Error> {
    Ok(!uplinks()?.is_empty())
}

fn is_own(interface: &str) -> bool {
    interface.starts_with(VETH_PREFIX)
        || interface.starts_with(PROBE_VETH_PREFIX)
        || interface == CONTAINER_BRIDGE
}

fn uplinks() -> Result<Vec<Interface>, Error> {
    let mut interfaces = netlink::list_interfaces().map_err(Error::Netlink)?;
    interfaces.retain(|interface| interface.group == UPLINK_GROUP);
    Ok(interfaces)
}

/// Returns the host's interfaces on which replies to tasks could arrive, and which do not forward.
fn find_closed_interfaces() -> Result<Vec<Interface>, Error> {
    let mut closed = Vec::new();
    for interface in netlink::list_interfaces().map_err(Error::Netlink)? {
        let routes_packets = interface.is_up && !interface.is_loopback && interface.bridge.is_none();
        if routes_packets && !is_own(&interface.name) && read(&interface.name)? == Some(false) {
            closed.push(interface);
        }
    }
    Ok(closed)
}

/// Gives the uplinks back to the host as they are.
fn release_uplinks() -> Result<(), Error> {
    for name in list_guarded_interfaces()? {
        remove_routing_guard(&name)?;
    }
    for uplink in uplinks()? {
        // Another program may have deleted the half of the guard by which it is listed.
        remove_routing_guard(&uplink.name)?;
        Link::of(&uplink).set_group(DEFAULT_GROUP).map_err(Error::Netlink)?;
    }
    Ok(())
}

/// Returns the two rules for the packets from an uplink. The first routes them unless they would leave through an uplink,
/// and the second discards the rest.
fn routing_guard(uplink: &str) -> [Rule<'_>; 2] {
    let rule = |action| Rule { input_interface: Some(uplink), ..Rule::new(GUARD_PRIORITY, action, ANYWHERE) };
    [Rule { suppressed_group: Some(UPLINK_GROUP), ..rule(Action::LookUpMainTable) }, rule(Action::Discard)]
}

fn add_routing_guard(uplink: &str) -> io::Result<()> {
    let [route, discard] = routing_guard(uplink);
    // Rules of equal priority apply in the order in which they were added.
    if route.add_if_missing()? {
        discard.delete_if_present()?;
    }
    discard.add_if_missing().map(drop)
}

fn remove_routing_guard(uplink: &str) -> Result<(), Error> {
    let [route, discard] = routing_guard(uplink);
    discard.delete_if_present().and_then(|()| route.delete_if_present()).map_err(Error::Netlink)
}

fn list_guarded_interfaces() -> Result<Vec<String>, Error> {
    let rules = netlink::list_rules(GUARD_PRIORITY).map_err(Error::Netlink)?;
    let guards = rules.into_iter().filter(|rule| rule.suppressed_group == Some(UPLINK_GROUP));
    Ok(guards.map(|rule| rule.input_interface).collect())
}
