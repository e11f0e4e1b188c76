//! The iptables rules for traffic to and from tasks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::path::Path;
use std::thread;
use std::time::Duration;

use berth_types::assignment::VirtualIp;

use super::{CONTAINER_BRIDGE, VETH_PREFIX, lock, prefix, run_tool};

/// Name prefix of all host interfaces that lead to tasks.
const INTERFACE_PREFIX: &str = "berth";
const RANGE_TEXT: &str = "198.18.0.0/16";
/// The chain that filters traffic from tasks.
const CHAIN: &str = "BERTH-TASKS";
/// The networks in which clouds offer services to a host, such as its credentials, with their prefix lengths.
const CLOUD_ENDPOINTS: [(Ipv4Addr, u32); 4] = [
    // Link-local addresses, which most metadata services use.
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    // Azure's WireServer.
    (Ipv4Addr::new(168, 63, 129, 16), 32),
    // Alibaba Cloud's metadata service.
    (Ipv4Addr::new(100, 100, 100, 200), 32),
    // Oracle Cloud's older metadata service.
    (Ipv4Addr::new(192, 0, 0, 192), 32),
];
/// The metadata services of AWS and Google Cloud. They need no rules, because tasks cannot use IPv6.
const CLOUD_ENDPOINTS_V6: [Ipv6Addr; 2] =
    [Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254), Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)];
/// Default ports of Berth's servers and agents. Tasks cannot connect to these ports on any host.
pub(crate) const DEFAULT_PORTS: RangeInclusive<u16> = 7070..=7074;
/// Maximum number of attempts to resolve a server's host name.
const RESOLVE_ATTEMPTS: u32 = 1_000;
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Installs the rules shared by all agents on a host. Idempotent.
pub(super) fn install_rules() -> Result<(), String> {
    let (from_tasks, from_exec) = (format!("{INTERFACE_PREFIX}+"), format!("{VETH_PREFIX}+"));
    // Creating the chain fails if it already exists. Check every rule even in that case, because a previous
    // agent may have been interrupted while installing them.
    let _ = iptables(&["-N", CHAIN]);
    append(&["-m", "conntrack", "--ctstate", "ESTABLISHED,RELATED", "-j", "RETURN"])?;
    for (address, length) in CLOUD_ENDPOINTS {
        let network = format!("{address}/{length}");
        // Some clouds serve DNS at the same addresses.
        for protocol in ["udp", "tcp"] {
            append(&["-d", &network, "-p", protocol, "--dport", "53", "-j", "RETURN"])?;
        }
        append(&["-d", &network, "-j", "REJECT"])?;
    }
    append(&["-o", &from_tasks, "-j", "REJECT"])?;
    append(&["-d", VirtualIp::RANGE, "-j", "REJECT"])?;
    let ports = format!("{}:{}", DEFAULT_PORTS.start(), DEFAULT_PORTS.end());
    append(&["-p", "tcp", "--dport", &ports, "-j", "REJECT"])?;
    block_ipv6(&from_tasks);
    // The proxy identifies a task by its source address, which `NET_RAW` or `NET_ADMIN` would let it forge.
    ensure(&["PREROUTING", "-t", "raw", "-i", &from_tasks, "-m", "rpfilter", "--invert", "-j", "DROP"])?;
    // Allow inbound packets only on connections that the task initiated.
    let to_exec = ["FORWARD", "-o", &from_exec, "-m", "conntrack"];
    let established = ["--ctstate", "ESTABLISHED,RELATED"];
    ensure(&[&to_exec[..], &established, &["-j", "ACCEPT"]].concat())?;
    ensure(&[&to_exec[..], &["!"], &established, &["-j", "REJECT"]].concat())?;
    // Each rule is prepended, so the last one is evaluated first.
    ensure(&["FORWARD", "-i", &from_exec, "-j", "ACCEPT"])?;
    ensure(&["FORWARD", "-i", &from_tasks, "-j", CHAIN])?;
    ensure(&["INPUT", "-i", &from_tasks, "-j", CHAIN])?;
    ensure(&["POSTROUTING", "-t", "nat", "-s", RANGE_TEXT, "!", "-o", &from_tasks, "-j", "MASQUERADE"])
}

/// Drops all IPv6 packets from tasks. Their networks have no IPv6 addresses unless an engine's defaults add
/// some, which would bypass every other rule and reach metadata services such as `fd00:ec2::254`.
fn block_ipv6(from_tasks: &str) {
    // The `mangle` table comes before the rules of container engines.
    let run = |action| {
        run_tool(
            "ip6tables",
            &["-w", "-t", "mangle", action, "PREROUTING", "-i", from_tasks, "-j", "DROP"],
            "",
        )
    };
    if Path::new("/proc/net/if_inet6").exists()
        && let Err(error) = run("-C").or_else(|_| run("-I"))
    {
        tracing::warn!(error, "cannot block IPv6 traffic from tasks; do not enable IPv6 for their networks");
    }
}

/// Returns `true` if a cloud offers services to its hosts at `address`.
pub(crate) fn is_cloud_endpoint(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => CLOUD_ENDPOINTS
            .iter()
            .any(|(network, length)| (network.to_bits() ^ v4.to_bits()).leading_zeros() >= *length),
        IpAddr::V6(v6) => CLOUD_ENDPOINTS_V6.contains(&v6),
    }
}

/// Returns an error message unless tasks are denied `address` as one of the cloud's host endpoints.
pub fn cloud_endpoint_error(address: Ipv4Addr) -> Option<String> {
    (!is_cloud_endpoint(address.into()))
        .then(|| format!("{address} is not a host endpoint of a cloud, so it needs no permission; remove it"))
}

/// Lets all tasks on this host reach these host endpoints of the cloud, and revokes those that the agent
/// `owner` allowed earlier. Requires root.
///
/// # Errors
/// Returns a human-readable message if a rule cannot be installed.
pub fn allow_cloud_endpoints(owner: &str, addresses: &[Ipv4Addr]) -> Result<(), String> {
    let comment = format!("{}cloud", prefix(owner));
    remove(&comment);
    if addresses.is_empty() {
        return Ok(());
    }
    let _guard = lock()?;
    install_rules()?;
    addresses.iter().try_for_each(|address| {
        ensure(&[CHAIN, "-d", &address.to_string(), "-m", "comment", "--comment", &comment, "-j", "RETURN"])
    })
}

/// Installs the rules for containers. Docker puts its own rules first, except for the `DOCKER-USER` chain,
/// which it reserves for administrators.
pub(crate) fn install_container_rules() -> Result<(), String> {
    let _guard = lock()?;
    install_rules()?;
    // If this chain is missing, the Docker engine does not manage iptables, so there is nothing to add.
    match iptables(&["-n", "-L", "DOCKER-USER"]) {
        Ok(()) => ensure(&["DOCKER-USER", "-i", CONTAINER_BRIDGE, "-j", CHAIN]),
        Err(_) => Ok(()),
    }
}

/// Blocks tasks from reaching Berth's servers and agents. Retries host names that do not resolve.
pub(super) fn block_all(mut addresses: Vec<String>, comment: &str) {
    for _ in 0..RESOLVE_ATTEMPTS {
        addresses.retain(|address| !block(address, comment));
        if addresses.is_empty() {
            return;
        }
        thread::sleep(RESOLVE_RETRY_DELAY);
    }
    tracing::warn!(?addresses, "cannot resolve these addresses, so tasks are not blocked from reaching them");
}

/// Blocks tasks from reaching an address. `comment` identifies the agent that owns the rule. Returns `false`
/// if the host name does not resolve.
fn block(address: &str, comment: &str) -> bool {
    let Ok(found) = address.to_socket_addrs() else { return false };
    for address in found.filter(|address| address.is_ipv4() && address.port() > 0) {
        let (ip, port) = (address.ip().to_string(), address.port().to_string());
        // A service on a loopback address may also listen on the host's other addresses, so block them all.
        let to = if address.ip().is_loopback() || address.ip().is_unspecified() {
            ["-m", "addrtype", "--dst-type", "LOCAL"].to_vec()
        } else {
            ["-d", &ip].to_vec()
        };
        let rule = [
            &[CHAIN, "-p", "tcp", "--dport", &port][..],
            &to,
            &["-m", "comment", "--comment", comment, "-j", "REJECT"],
        ]
        .concat();
        if let Err(error) = ensure(&rule) {
            tracing::warn!(%address, error, "cannot block tasks from reaching this address");
        }
    }
    true
}

/// Removes an agent's firewall rules, which are identified by having `prefix` as their iptables comment.
pub(super) fn remove(prefix: &str) {
    remove_matching("filter", CHAIN, prefix);
}

/// Sends the TCP connections from `interfaces` to virtual IP addresses to the proxy that listens on `port`.
pub(super) fn redirect(interfaces: &str, port: u16) -> Result<(), String> {
    let proxy = VirtualIp::PROXY.address();
    let matching = format!("-i {interfaces} -p tcp -d {}", VirtualIp::RANGE);
    let translate = format!("PREROUTING -t nat {matching} -j DNAT --to-destination {proxy}:{port}");
    let accept = format!("{CHAIN} {matching} -m conntrack --ctstate DNAT -j ACCEPT");
    let [translate, accept] = [&translate, &accept].map(|rule| Vec::from_iter(rule.split(' ')));
    if iptables(&[&["-C"], &translate[..]].concat()).is_err() {
        remove_redirect(interfaces);
    }
    ensure(&translate)?;
    ensure(&accept)
}

pub(super) fn remove_redirect(interfaces: &str) {
    remove_matching("filter", CHAIN, interfaces);
    remove_matching("nat", "PREROUTING", interfaces);
}

fn remove_matching(table: &str, chain: &str, text: &str) {
    let rules = run_tool("iptables", &["-w", "-t", table, "-S", chain], "").unwrap_or_default();
    for rule in rules.lines().filter(|rule| rule.contains(text)) {
        let words: Vec<&str> = rule.split_whitespace().skip(1).map(|word| word.trim_matches('"')).collect();
        let _ = iptables(&[&["-t", table, "-D"], &words[..]].concat());
    }
}

/// Appends a rule to [`CHAIN`] unless it already exists.
fn append(rule: &[&str]) -> Result<(), String> {
    iptables(&[&["-C", CHAIN], rule].concat()).or_else(|_| iptables(&[&["-A", CHAIN], rule].concat()))
}

/// Prepends a rule to its chain (the first element of `rule`) unless it already exists.
fn ensure(rule: &[&str]) -> Result<(), String> {
    if iptables(&[&["-C"], rule].concat()).is_ok() { Ok(()) } else { iptables(&[&["-I"], rule].concat()) }
}

fn iptables(arguments: &[&str]) -> Result<(), String> {
    run_tool("iptables", &[&["-w"], arguments].concat(), "").map(drop)
}
