//! Restores the host's network once no agent and no task needs it (`docs/design/services.md#forwarding`).
//!
//! The agents on a host share its forwarding settings, routing rules and most firewall rules. Whichever stops last
//! removes them, along with anything that a crashed agent has left.

use std::collections::BTreeSet;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, thread};

use berth_types::encoding::hash;
use nix::unistd::geteuid;

use super::netlink::Interface;
use super::{
    CONTAINER_BRIDGE, Error, VETH_PREFIX, firewall, forwarding, interface_prefix, lock, namespaces, netlink,
    number_of, prefix, routing, services, veth_name,
};

/// Starts the names of the agents' [`Presence`] sockets.
const PRESENCE: &str = "berth-agent/";
/// Lists the Unix sockets in the calling thread's network namespace. See proc_net(5).
const UNIX_SOCKETS: &str = "/proc/thread-self/net/unix";
/// How long to wait for the kernel to free the interfaces of deleted namespaces.
const FREE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Shows the other agents on the host that this one relies on the shared setup, until it is dropped.
///
/// It is a Unix socket with an abstract name (unix(7)). Unlike a file, that belongs to the network namespace, and
/// disappears with its process.
#[derive(Debug)]
pub(super) struct Presence {
    _socket: UnixDatagram,
}

impl Presence {
    /// Announces the agent, and waits for a [`restore_if_unused`] that began earlier. Call this before changing the host.
    pub(super) fn announce(owner: &str) -> Result<Presence, Error> {
        // Any user can bind an abstract name, so a fixed one could be taken.
        let nonce = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let name = format!("{}{nonce}", presence_prefix(owner));
        let socket = SocketAddr::from_abstract_name(name)
            .and_then(|address| UnixDatagram::bind_addr(&address))
            .map_err(Error::Announce)?;

        drop(lock()?);
        Ok(Presence { _socket: socket })
    }
}

/// Undoes all changes to the host's network, unless an agent other than `owner`, or any task, still needs them. A failure
/// is logged.
pub(super) fn restore_if_unused(owner: &str) {
    if let Err(error) = try_to_restore(owner) {
        tracing::warn!(%error, "cannot restore the host's network settings");
    }
}

fn try_to_restore(owner: &str) -> Result<(), Error> {
    if !geteuid().is_root() || (!routing::has_host_rules()? && !forwarding::has_uplinks()?) {
        return Ok(());
    }

    let _guard = lock()?;
    if has_other_agents(owner)? || has_tasks(owner)? {
        return Ok(());
    }

    // Forwarding ends before the rules that restrict it are removed.
    forwarding::undo()?;
    firewall::remove_all().and(services::unroute_virtual_ips()).and(routing::remove_host_rules())?;

    tracing::info!("restored the host's network settings, because no agent or task needs them");
    Ok(())
}

fn presence_prefix(owner: &str) -> String {
    format!("{PRESENCE}{:016x}/", hash::checksum(&prefix(owner)).below(u64::MAX))
}

fn has_other_agents(owner: &str) -> Result<bool, Error> {
    let sockets = fs::read(UNIX_SOCKETS);
    let sockets = sockets.map_err(|source| Error::File { verb: "read", path: UNIX_SOCKETS, source })?;

    // The kernel prints an abstract name after an `@`, in the last column.
    let own = presence_prefix(owner);
    let sockets = String::from_utf8_lossy(&sockets);
    let mut names = sockets.lines().filter_map(|line| Some(line.rsplit_once(" @")?.1));
    Ok(names.any(|name| name.starts_with(PRESENCE) && !name.starts_with(&own)))
}

/// Returns true if a task has a network on this host. Tasks keep running while their agent is stopped.
fn has_tasks(owner: &str) -> Result<bool, Error> {
    let interfaces = netlink::list_interfaces().map_err(Error::Netlink)?;

    let bridge = interfaces.iter().find(|interface| interface.name == CONTAINER_BRIDGE);
    if let Some(bridge) = bridge
        && interfaces.iter().any(|interface| interface.bridge == Some(bridge.index))
    {
        return Ok(true);
    }

    // A name alone proves nothing, because a crashed agent leaves its names behind.
    let named: BTreeSet<String> = namespaces::names()?.iter().filter_map(|name| veth_of(name)).collect();
    if interfaces.iter().any(|interface| named.contains(&interface.name)) {
        return Ok(true);
    }

    // The kernel frees a deleted namespace in the background. Another agent's interface that stays must belong to a task
    // whose name this process cannot see.
    let own = interface_prefix(&prefix(owner));
    let is_foreign =
        |interface: &Interface| interface.name.starts_with(VETH_PREFIX) && !interface.name.starts_with(&own);
    let deadline = Instant::now() + FREE_TIMEOUT;
    while netlink::list_interfaces().map_err(Error::Netlink)?.iter().any(is_foreign) {
        if Instant::now() >= deadline {
            return Ok(true);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Returns the host's interface to the namespace with this name.
fn veth_of(namespace: &str) -> Option<String> {
    let end_of_prefix = namespace.rfind('.')?;
    Some(veth_name(&interface_prefix(&namespace[..=end_of_prefix]), number_of(namespace)?))
}
