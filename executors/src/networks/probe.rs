//! Tries the paths that tasks use, from a network namespace without a task (`docs/design/services.md#network-isolation`).
//!
//! ```text
//!   probe 198.18.0.7 ── berth-t…0007: the host: bthprob…0007 ── 240.18.0.7, a stand-in for other hosts
//! ```
//! The stand-in is a second namespace. Its interface does not match `berth*`, so firewalls treat it like an uplink, but
//! no packet leaves the host.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use berth_types::assignment::VirtualIp;

use super::namespaces::{self, delete, inside, names};
use super::netlink::{self, Link};
use super::{
    ANYWHERE, Error, Firewall, GATEWAY, PROBE_VETH_PREFIX, VETH_PREFIX, allocate_numbers, configure_veth,
    forwarding, interface_prefix, lock, prefix, run_tool, set_up, veth_name,
};

/// Precedes the number in the name of a [`Probe`]'s namespace.
const PROBE: &str = "probe-";
const TIMEOUT: Duration = Duration::from_secs(3);
/// The probe's number is added to this address to give the stand-in's. The range is reserved (RFC 1112, section 4).
const STAND_IN_BASE: Ipv4Addr = Ipv4Addr::new(240, 18, 0, 0);
/// A firewall that admits only some ports most likely admits HTTPS.
const STAND_IN_PORT: u16 = 443;
/// The maximum number of nftables chains that a remedy names.
const CHAINS_MAX: usize = 4;

/// The namespaces for probes. The kernel frees them when this is dropped, or when the agent exits.
#[derive(Debug)]
pub struct Probe {
    name: String,
    namespace: File,
    stand_in: StandIn,
}

#[derive(Debug)]
struct StandIn {
    namespace: File,
    /// The host's interface to it.
    veth: String,
    address: Ipv4Addr,
}

/// A setting of the operator's that blocks the traffic of tasks. The message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum Blocked {
    #[error("the host's firewall keeps tasks from reaching {target}; {remedy}")]
    Firewall { target: &'static str, remedy: String },
    #[error(
        "tasks cannot reach the hosts behind {0}, because Berth does not change an interface that is in a link group; \
         set `net.ipv4.conf.{0}.forwarding = 1`, and restrict it in your firewall"
    )]
    LinkGroup(String),
}

impl Probe {
    /// Creates the agent's namespaces for probes, replacing earlier ones. `owner` distinguishes the agents on a host.
    pub fn create(owner: &str) -> Result<Probe, Error> {
        remove_probe(owner);

        let prefix = prefix(owner);
        let _guard = lock()?;
        let number = allocate_numbers(1)?.pop().ok_or(Error::NoAddresses)?;

        let veth = veth_name(&interface_prefix(&prefix).replace(VETH_PREFIX, PROBE_VETH_PREFIX), number);
        let stand_in = StandIn::create(veth, number).map_err(Error::Netlink)?;
        forwarding::set(&stand_in.veth, true)?;

        let name = format!("{prefix}{PROBE}{number}");
        let probe = Probe { namespace: namespaces::create_linked(&name)?, name, stand_in };
        set_up(&prefix, number, &namespaces::path_of(&probe.namespace))?;
        Ok(probe)
    }

    /// Returns false if another program may have removed a part of the probe, which must then be replaced.
    pub fn is_intact(&self) -> bool {
        matches!(berth_durable::is_symlink(namespaces::path(&self.name)), Ok(true))
            && Link::find(&self.stand_in.veth).is_ok()
    }

    /// Connects to a virtual IP address, and waits for the proxy to answer. It resets the connection of a caller that it
    /// does not know, whereas a missing rule or route refuses the connection or lets it time out.
    pub fn connect_to_proxy(&self) -> Result<(), Error> {
        let answer = self.connect((VirtualIp::PROXY.address(), 1).into()).and_then(|mut stream| {
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.read(&mut [0])
        });

        match answer {
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(Error::Probe(error)),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Connects to the stand-in for other hosts, and to the agent's DNS relay if it has one. Returns what blocks tasks.
    pub fn find_obstacle(&self, firewall: &Firewall) -> Result<Option<Blocked>, Error> {
        if let Some(interface) = forwarding::find_reserved_interface()? {
            return Ok(Some(Blocked::LinkGroup(interface)));
        }

        // Tasks can reach the stand-in too. It listens only for this moment, so that they cannot fill its queue.
        let address = SocketAddr::from((self.stand_in.address, STAND_IN_PORT));
        let listener = inside(&namespaces::path_of(&self.stand_in.namespace), || TcpListener::bind(address));
        let listener = listener.map_err(Error::Probe)?;
        if self.connect(address).is_err() {
            return Ok(Some(Blocked::Firewall { target: "other hosts", remedy: find_remedy("forward") }));
        }
        drop(listener);

        if firewall.relays_dns() && self.connect((GATEWAY, 53).into()).is_err() {
            return Ok(Some(Blocked::Firewall {
                target: "the host's name server",
                remedy: find_remedy("input"),
            }));
        }
        Ok(None)
    }

    fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        inside(&namespaces::path_of(&self.namespace), || TcpStream::connect_timeout(&address, TIMEOUT))
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        delete(std::slice::from_ref(&self.name));
    }
}

/// Deletes the name of an agent's [`Probe`], which a crash leaves behind.
pub(super) fn remove_probe(owner: &str) {
    let start = prefix(owner) + PROBE;
    delete(&Vec::from_iter(names().into_iter().flatten().filter(|name| name.starts_with(&start))));
}

impl StandIn {
    fn create(veth: String, number: u32) -> io::Result<StandIn> {
        let address = Ipv4Addr::from_bits(STAND_IN_BASE.to_bits() + number);
        let namespace = namespaces::create_unnamed()?;
        netlink::add_veth(&veth, "eth0", &namespace)?;
        configure_veth(&veth, GATEWAY, address)?;

        let configure = || configure_veth("eth0", address, GATEWAY)?.add_route(ANYWHERE, Some(GATEWAY));
        inside(&namespaces::path_of(&namespace), configure)?;
        Ok(StandIn { namespace, veth, address })
    }
}

/// Returns how to admit the tasks' packets at a netfilter hook, which is `forward` or `input`.
fn find_remedy(hook: &str) -> String {
    // Without `nft`, the host's firewall is one that Berth cannot name a command for.
    let listing = run_tool("nft", &["list", "chains"], "").unwrap_or_default();
    describe_remedy(hook, &chains_at(hook, &listing))
}

fn describe_remedy(hook: &str, chains: &[String]) -> String {
    if chains.iter().any(|chain| chain.starts_with("inet firewalld ")) {
        return "run `firewall-cmd --permanent --zone=trusted --add-interface=berth+ && firewall-cmd --reload`"
            .to_owned();
    }
    if chains.is_empty() {
        return "accept the packets from the interfaces `berth*`, and the replies to them, ahead of your other rules"
            .to_owned();
    }

    // An `accept` ends only its own chain, so every chain at the hook needs one.
    let mut commands = Vec::new();
    for chain in chains.iter().take(CHAINS_MAX) {
        commands.push(format!("insert rule {chain} iifname \"berth*\" accept"));
        if hook == "forward" {
            commands
                .push(format!("insert rule {chain} oifname \"berth*\" ct state established,related accept"));
        }
    }
    format!("run `nft '{}'`, and add these rules to your firewall's configuration", commands.join("; "))
}

/// Returns the chains that filter IPv4 packets at a hook, as `FAMILY TABLE CHAIN`, from the output of `nft list chains`.
/// Omits the chains of `iptables`, in which Berth's own rules come first.
fn chains_at(hook: &str, listing: &str) -> Vec<String> {
    let mut chains = Vec::new();
    let (mut family, mut table, mut chain) = ("", "", "");
    for line in listing.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["table", found_family, name, ..] => (family, table) = (found_family, name),
            ["chain", name, ..] => chain = name,
            ["type", "filter", "hook", found, ..] if found == hook => {
                let is_iptables = family == "ip" && chain == hook.to_uppercase();
                if matches!(family, "ip" | "inet") && !is_iptables {
                    chains.push(format!("{family} {table} {chain}"));
                }
            }
            _ => {}
        }
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_uses_the_firewall_that_the_host_has() {
        let remedy = |table: &str, chain: &str| {
            let listing = format!(
                "table {table} {{\n\tchain {chain} {{\n\t\ttype filter hook forward priority 10; policy accept;\n\t}}\n}}"
            );
            describe_remedy("forward", &chains_at("forward", &listing))
        };

        assert!(remedy("inet firewalld", "filter_FORWARD").starts_with("run `firewall-cmd "));
        assert!(remedy("ip mine", "pass").starts_with("run `nft 'insert rule ip mine pass "));
        assert!(remedy("ip filter", "FORWARD").starts_with("accept the packets"));
        assert!(remedy("ip6 mine", "pass").starts_with("accept the packets"));
    }
}
