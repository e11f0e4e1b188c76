//! The rules for traffic to and from tasks, and their reconciliation (`docs/design/services.md#network-isolation`).
//!
//! Other software removes rules, for example when an operator reloads the host's firewall. The agent therefore compares the
//! host's rules with those that it wants, periodically and before a task starts, and replaces them if they differ.
//!
//! The `iptables` rules form four sets, each of which has a tag and is replaced as a whole:
//!
//! - `host_rules` are shared by all agents on the host. They give tasks outbound access through NAT, and keep
//!   them from each other, from the cloud's metadata services and from Berth's default ports.
//! - The guard of the `forwarding` module is shared too. It keeps the host from forwarding for others.
//! - `agent_rules` block this agent's configured addresses, allow the cloud endpoints that its policy grants,
//!   and redirect DNS queries to its relay.
//! - `proxy_rules` redirect connections to the virtual IP addresses of services to the node's service proxy.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use berth_shim::fault;
use berth_types::assignment::VirtualIp;
use ipnet::Ipv4Net;

use super::dns::RelayPorts;
use super::host::Presence;
use super::ruleset::Position::{First, Last};
use super::ruleset::{Installed, Ruleset};
use super::{
    CONTAINER_BRIDGE, Error, GATEWAY, RANGE, VETH_PREFIX, forwarding, interface_prefix, lock, prefix, routing,
};
use crate::policy::{DEFAULT_PORTS, Grant, granted};

/// Matches all host interfaces that lead to tasks.
const FROM_TASKS: &str = "berth+";
/// The chain that filters traffic from tasks.
const CHAIN: &str = "BERTH-TASKS";
/// Docker puts its own rules first, except for those in this chain, which it reserves for administrators.
const DOCKER_CHAIN: &str = "DOCKER-USER";
/// The alias of the container bridge once the engine has been seen to masquerade its traffic.
const MASQUERADED: &str = "masqueraded";
/// The networks in which clouds offer services to a host, such as its credentials.
pub(super) const CLOUD_ENDPOINTS: [Ipv4Net; 4] = [
    // Link-local addresses, which most metadata services use.
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    // Azure's WireServer.
    Ipv4Net::new_assert(Ipv4Addr::new(168, 63, 129, 16), 32),
    // Alibaba Cloud's metadata service.
    Ipv4Net::new_assert(Ipv4Addr::new(100, 100, 100, 200), 32),
    // Oracle Cloud's older metadata service.
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 192), 32),
];
/// The metadata services of AWS and Google Cloud. They need no rules, because tasks cannot use IPv6.
pub(super) const CLOUD_ENDPOINTS_V6: [Ipv6Addr; 2] =
    [Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254), Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)];
/// Maximum number of attempts to resolve a server's host name.
const RESOLVE_ATTEMPTS: u32 = 1_000;
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The tasks that start within this time share one check, because a check takes longer than starting a task.
const CHECK_VALIDITY_MIN: Duration = Duration::from_millis(250);
/// A check also stays valid for this many times as long as it took, which matters on hosts with very many rules.
const CHECK_VALIDITY_FACTOR: u32 = 20;

/// An agent's firewall and routing rules. Its methods block and require root.
#[derive(Debug)]
pub struct Firewall {
    /// Distinguishes the agents on a host.
    owner: String,
    cloud_endpoints: Vec<Grant<Ipv4Addr>>,
    has_lost_engine_rules: AtomicBool,
    /// Held during checks and repairs.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Exists while an executor relies on the rules. Until then, nothing is checked.
    presence: Option<Presence>,
    blocked: BTreeSet<SocketAddr>,
    /// The proxy's port. While it is unknown, the rules of the previous agent process stay.
    redirect_port: Option<u16>,
    dns_relay: Option<RelayPorts>,
    /// The time until which tasks can start without another check.
    valid_until: Option<Instant>,
    has_warned_of_ipv6: bool,
    has_shut_down: bool,
}

impl State {
    fn is_required(&self) -> bool {
        self.presence.is_some()
    }
}

/// Which sets of rules a check installs again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    /// Those that differ from the host's.
    Damaged,
    /// Intact ones too, which moves them ahead of the rules of other software.
    All,
}

impl Firewall {
    /// Creates the firewall without changing the host. Tasks cannot reach `blocked_addresses`, such as
    /// `server.example:7070`, and can reach the `cloud_endpoints` of their tenant.
    pub fn new(
        owner: &str,
        blocked_addresses: Vec<String>,
        cloud_endpoints: Vec<Grant<Ipv4Addr>>,
    ) -> Arc<Firewall> {
        let (literals, names): (Vec<_>, Vec<_>) =
            blocked_addresses.into_iter().partition(|address| address.parse::<SocketAddr>().is_ok());
        let blocked = literals.iter().filter_map(|address| address.parse().ok()).collect();

        let firewall = Arc::new(Firewall {
            owner: owner.to_owned(),
            cloud_endpoints,
            has_lost_engine_rules: AtomicBool::new(false),
            state: Mutex::new(State { blocked, ..State::default() }),
        });

        if !names.is_empty() {
            let firewall = Arc::downgrade(&firewall);
            thread::spawn(move || block_names(&firewall, names));
        }
        firewall
    }

    /// Installs the rules, unless that has succeeded before. From then on, they are required and kept in place.
    pub fn install(&self) -> Result<(), Error> {
        let mut state = self.state();
        if state.is_required() || state.has_shut_down {
            return Ok(());
        }

        let presence = Presence::announce(&self.owner)?;
        self.reconcile_all(&mut state, Repair::Damaged)?;
        routing::revoke_endpoints(&self.endpoints_of_all())?;
        state.presence = Some(presence);
        Ok(())
    }

    /// Checks all rules if they are required, and repairs them. Call this periodically.
    pub fn reconcile(&self) -> Result<(), Error> {
        let mut state = self.state();
        if !state.is_required() {
            return Ok(());
        }

        self.reconcile_all(&mut state, Repair::Damaged)
    }

    /// Like [`Firewall::reconcile`], but also moves intact rules ahead of those that other software has put before them.
    pub fn reinstall(&self) -> Result<(), Error> {
        let mut state = self.state();
        if !state.is_required() {
            return Ok(());
        }

        self.reconcile_all(&mut state, Repair::All)
    }

    /// Checks and repairs the rules for IPv4, unless that was done a moment ago.
    pub(crate) fn check_before_start(&self) -> Result<(), Error> {
        let mut state = self.state();
        let is_valid = state.valid_until.is_some_and(|until| Instant::now() < until);
        if !state.is_required() || is_valid {
            return Ok(());
        }

        self.reconcile_ipv4(&mut state, Repair::Damaged)
    }

    pub fn is_required(&self) -> bool {
        self.state().is_required()
    }

    /// Returns true if the Docker engine's own rules have disappeared. Only the engine can restore them.
    pub(crate) fn has_lost_engine_rules(&self) -> bool {
        self.has_lost_engine_rules.load(Ordering::Relaxed)
    }

    /// Sends the connections from the agent's tasks to virtual IP addresses to `port` on [`VirtualIp::PROXY`].
    pub fn redirect(&self, port: u16) -> Result<(), Error> {
        let mut state = self.state();
        let has_changed = state.redirect_port.replace(port) != Some(port);
        if state.is_required() && has_changed {
            self.reconcile_ipv4(&mut state, Repair::Damaged)
        } else {
            Ok(())
        }
    }

    /// Sends the DNS queries that the agent's tasks address to their gateway to its relay.
    pub(super) fn redirect_dns(&self, ports: RelayPorts) -> Result<(), Error> {
        let mut state = self.state();
        let has_changed = state.dns_relay.replace(ports) != Some(ports);
        if state.is_required() && has_changed {
            self.reconcile_ipv4(&mut state, Repair::Damaged)
        } else {
            Ok(())
        }
    }

    pub(super) fn relays_dns(&self) -> bool {
        self.state().dns_relay.is_some()
    }

    /// Reverses [`Firewall::redirect`].
    pub fn remove_redirect(&self) {
        let mut state = self.state();
        state.redirect_port = None;
        uninstall(&[proxy_tag(&self.owner)]);
    }

    /// Stops keeping the rules in place, and removes those of this agent, except for what its containers need to reach
    /// services.
    pub(crate) fn release(&self) {
        let mut state = self.state();
        if state.presence.take().is_some() {
            uninstall(&[agent_tag(&self.owner)]);
        }
    }

    /// Stops changing the host for good, because the agent is exiting. Restores the host's network settings, unless another
    /// agent or a task still needs them.
    pub fn shut_down(&self) {
        let mut state = self.state();
        state.has_shut_down = true;
        state.presence = None;

        super::probe::remove_probe(&self.owner);
        super::host::restore_if_unused(&self.owner);
    }

    /// Returns the cloud's host endpoints that a tenant's `exec` tasks may reach.
    pub(super) fn endpoints_of(&self, tenant: &str) -> BTreeSet<Ipv4Addr> {
        granted(&self.cloud_endpoints, tenant).copied().collect()
    }

    fn reconcile_all(&self, state: &mut State, repair: Repair) -> Result<(), Error> {
        // Routing rules and `iptables` rules are separate defenses. A routing error is returned only at the
        // end, so that it does not prevent the repair of the others.
        let routed = routing::reconcile_host(&self.endpoints_of_all());
        if has_ipv6()
            && let Err(error) = replace_if_different("ip6tables", |_| Ok(vec![ipv6_rules()]), repair)
            && !state.has_warned_of_ipv6
        {
            state.has_warned_of_ipv6 = true;
            tracing::warn!(
                %error,
                "cannot block IPv6 traffic from tasks; do not enable IPv6 for their networks"
            );
        }

        self.reconcile_ipv4(state, repair).and(routed)
    }

    /// Returns the cloud's host endpoints that the policy grants to every tenant.
    fn endpoints_of_all(&self) -> BTreeSet<Ipv4Addr> {
        self.cloud_endpoints.iter().filter(|grant| grant.tenants.is_all()).map(|grant| grant.value).collect()
    }

    fn reconcile_ipv4(&self, state: &mut State, repair: Repair) -> Result<(), Error> {
        let started = Instant::now();
        state.valid_until = None;

        let guarded = forwarding::prepare();
        let wanted = |installed: &Installed| {
            let redirect = state.redirect_port.map(|port| self.proxy_rules(port));
            let sets = [host_rules(installed), forwarding::firewall_guard()?, self.agent_rules(state)];
            Ok(sets.into_iter().chain(redirect).collect())
        };
        let installed = replace_if_different("iptables", wanted, repair)?;

        // Forwarding starts only once both of its guards are in place.
        guarded.and_then(|()| forwarding::enable())?;

        let validity = CHECK_VALIDITY_MIN.max(started.elapsed() * CHECK_VALIDITY_FACTOR);
        state.valid_until = Some(started + validity);

        self.check_engine_rules(&installed);
        Ok(())
    }

    /// Records whether the Docker engine once had rules for the container bridge that are now missing.
    fn check_engine_rules(&self, installed: &Installed) {
        let has_engine_rules =
            installed.has_rule_ending_with(&format!("! -o {CONTAINER_BRIDGE} -j MASQUERADE"));
        // Missing rules alone prove nothing, because Docker can be configured to install none. So the bridge
        // is marked once its rules have been seen. The mark is the interface's alias, which survives an agent
        // restart.
        let alias = Path::new("/sys/class/net").join(CONTAINER_BRIDGE).join("ifalias");
        let read = || -> io::Result<_> {
            let has_bridge =
                berth_durable::exists(Path::new("/proc/sys/net/ipv4/conf").join(CONTAINER_BRIDGE))?;
            let mark = if has_bridge { fault::if_available(fs::read_to_string(&alias))? } else { None };
            Ok((has_bridge, mark.is_some_and(|text| text.trim() == MASQUERADED)))
        };
        // The previous finding stands until the next check.
        let Ok((has_bridge, had_engine_rules)) = read() else { return };

        if has_bridge
            && has_engine_rules
            && !had_engine_rules
            && let Err(error) = fs::write(&alias, MASQUERADED)
        {
            tracing::debug!(%error, "cannot set the alias of the container bridge");
        }
        self.has_lost_engine_rules.store(had_engine_rules && !has_engine_rules, Ordering::Relaxed);
    }

    /// Returns the rules that follow from this agent's settings.
    fn agent_rules(&self, state: &State) -> Ruleset {
        let mut rules = Ruleset::new(agent_tag(&self.owner));
        for address in state.blocked.iter().filter(|address| address.is_ipv4() && address.port() > 0) {
            // A service on a loopback address may also listen on the host's other addresses, so block them all.
            let is_local = address.ip().is_loopback() || address.ip().is_unspecified();
            let to = if is_local {
                "-m addrtype --dst-type LOCAL".to_owned()
            } else {
                format!("-d {}", address.ip())
            };
            rules.add("filter", CHAIN, First, &format!("-p tcp --dport {} {to} -j REJECT", address.port()));
        }

        for Grant { value: address, tenants } in &self.cloud_endpoints {
            let (first, last) = routing::ENDPOINT_PORTS;
            // These rules cannot tell tenants apart. For a grant to only some tenants, they open a range of
            // ports to all of the agent's tasks, and routing rules in the other tenants' namespaces deny that
            // range.
            let selector = format!("-i {} -p tcp --dport {first}:{last} ", self.interfaces());
            let selector = if tenants.is_all() { "" } else { &selector };
            rules.add("filter", CHAIN, First, &format!("{selector}-d {address} -j RETURN"));
        }

        let Some(relay) = state.dns_relay else { return rules };
        for (protocol, port) in [("udp", relay.udp), ("tcp", relay.tcp)] {
            let matching = format!("-i {} -p {protocol} -d {GATEWAY}", self.interfaces());
            let redirect = format!("{matching} --dport 53 -j DNAT --to-destination {GATEWAY}:{port}");
            rules.add("nat", "PREROUTING", First, &redirect);
            rules.add("filter", CHAIN, First, &format!("{matching} --dport {port} -j ACCEPT"));
        }
        rules
    }

    fn proxy_rules(&self, port: u16) -> Ruleset {
        let matching = format!("-i {} -p tcp -d {}", self.interfaces(), VirtualIp::RANGE);
        let proxy = VirtualIp::PROXY.address();
        let mut rules = Ruleset::new(proxy_tag(&self.owner));
        rules.add("nat", "PREROUTING", First, &format!("{matching} -j DNAT --to-destination {proxy}:{port}"));
        rules.add("filter", CHAIN, First, &format!("{matching} -m conntrack --ctstate DNAT -j ACCEPT"));
        rules
    }

    /// Returns the pattern that matches the interfaces of this agent's tasks.
    fn interfaces(&self) -> String {
        format!("{}+", interface_prefix(&prefix(&self.owner)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the rules that all agents on a host share.
fn host_rules(installed: &Installed) -> Ruleset {
    const ESTABLISHED: &str = "--ctstate ESTABLISHED,RELATED";
    let mut rules = Ruleset::new("berth".to_owned());
    let mut filter = |text: String| rules.add("filter", CHAIN, Last, &text);
    filter(format!("-m conntrack {ESTABLISHED} -j RETURN"));
    for endpoint in CLOUD_ENDPOINTS {
        // Some clouds serve DNS at the same addresses.
        for protocol in ["udp", "tcp"] {
            filter(format!("-d {endpoint} -p {protocol} --dport 53 -j RETURN"));
        }
        filter(format!("-d {endpoint} -j REJECT"));
    }
    filter(format!("-o {FROM_TASKS} -j REJECT"));
    filter(format!("-d {} -j REJECT", VirtualIp::RANGE));
    filter(format!("-p tcp --dport {}:{} -j REJECT", DEFAULT_PORTS.start(), DEFAULT_PORTS.end()));

    let mut prepend = |table, chain, text: String| rules.add(table, chain, First, &text);
    // The proxy identifies a task by its source address, which `NET_RAW` or `NET_ADMIN` would let it forge.
    prepend("raw", "PREROUTING", format!("-i {FROM_TASKS} -m rpfilter --invert -j DROP"));
    prepend("filter", "INPUT", format!("-i {FROM_TASKS} -j {CHAIN}"));
    // Tasks answer the connections of the proxy and of health checks.
    prepend("filter", "INPUT", format!("-i {FROM_TASKS} -m conntrack {ESTABLISHED} -j ACCEPT"));
    prepend("filter", "FORWARD", format!("-i {FROM_TASKS} -j {CHAIN}"));
    prepend("filter", "FORWARD", format!("-i {VETH_PREFIX}+ -j ACCEPT"));
    // Allow inbound packets only on connections that the task initiated.
    prepend("filter", "FORWARD", format!("-o {VETH_PREFIX}+ -m conntrack {ESTABLISHED} -j ACCEPT"));
    prepend("filter", "FORWARD", format!("-o {VETH_PREFIX}+ -j REJECT"));
    prepend("nat", "POSTROUTING", format!("-s {RANGE} ! -o {FROM_TASKS} -j MASQUERADE"));
    if installed.has_chain("filter", DOCKER_CHAIN) {
        prepend("filter", DOCKER_CHAIN, format!("-i {CONTAINER_BRIDGE} -j {CHAIN}"));
    }
    rules
}

/// Returns false only if the kernel certainly lacks IPv6, because tasks could otherwise get around the rules.
fn has_ipv6() -> bool {
    !matches!(fault::if_visible(fs::metadata("/proc/net/if_inet6")), Ok(None))
}

/// Returns the rule that drops all IPv6 packets from tasks. Their networks have no IPv6 addresses unless an engine's
/// defaults add some, which would bypass every other rule and reach metadata services such as `fd00:ec2::254`.
fn ipv6_rules() -> Ruleset {
    let mut rules = Ruleset::new("berth".to_owned());
    // The `mangle` table comes before the rules of container engines.
    rules.add("mangle", "PREROUTING", First, &format!("-i {FROM_TASKS} -j DROP"));
    rules
}

/// Installs those of the `wanted` sets that `repair` selects. Returns the host's rules.
fn replace_if_different(
    program: &'static str,
    wanted: impl Fn(&Installed) -> Result<Vec<Ruleset>, Error>,
    repair: Repair,
) -> Result<Installed, Error> {
    let mut installed = Installed::read(program)?;
    if repair == Repair::Damaged && wanted(&installed)?.iter().all(|rules| rules.is_installed(&installed)) {
        return Ok(installed);
    }

    let _guard = lock()?;
    // Another agent may have repaired the shared rules while this one waited for the lock.
    installed = Installed::read(program)?;
    for rules in wanted(&installed)? {
        if repair == Repair::All || !rules.is_installed(&installed) {
            rules.install(&installed)?;
            installed = Installed::read(program)?;
        }
    }

    tracing::info!(program, "installed the firewall rules for tasks");
    Ok(installed)
}

fn agent_tag(owner: &str) -> String {
    format!("{}agent", prefix(owner))
}

fn proxy_tag(owner: &str) -> String {
    format!("{}proxy", prefix(owner))
}

/// Removes all rules of a stopped agent. Those that the agents on a host share stay.
pub(super) fn remove(owner: &str) {
    uninstall(&[agent_tag(owner), proxy_tag(owner)]);
}

/// Removes the rules of all agents. The caller must hold the host's [`lock`].
pub(super) fn remove_all() -> Result<(), Error> {
    let remove = |program| match Installed::read(program) {
        Ok(installed) => installed.remove_all(),
        // If the rules cannot be listed, Berth could not have installed any.
        Err(Error::RunTool { .. }) => Ok(()),
        Err(Error::ToolFailed { .. }) if program == "ip6tables" => Ok(()),
        Err(error) => Err(error),
    };
    remove("iptables").and(remove("ip6tables"))
}

fn uninstall(tags: &[String]) {
    let Ok(installed) = Installed::read("iptables") else { return };
    for tag in tags {
        // Installing an empty set removes the rules that have its tag.
        if let Err(error) = Ruleset::new(tag.clone()).install(&installed) {
            tracing::warn!(%error, "cannot remove firewall rules");
        }
    }
}

/// Blocks tasks from reaching the servers with these host names and ports. Retries the names that do not resolve.
fn block_names(firewall: &Weak<Firewall>, mut names: Vec<String>) {
    for _ in 0..RESOLVE_ATTEMPTS {
        let mut resolved = Vec::new();
        names.retain(|name| {
            let Ok(addresses) = name.to_socket_addrs() else { return true };
            resolved.extend(addresses);
            false
        });

        let Some(firewall) = firewall.upgrade() else { return };
        let mut state = firewall.state();
        state.blocked.extend(resolved);
        state.valid_until = None;
        drop(state);
        drop(firewall);

        if names.is_empty() {
            return;
        }
        thread::sleep(RESOLVE_RETRY_DELAY);
    }

    tracing::warn!(?names, "cannot resolve these addresses, so tasks are not blocked from reaching them");
}

/// Returns an error message unless tasks are denied `address` as one of the cloud's host endpoints.
pub fn cloud_endpoint_error(address: Ipv4Addr) -> Option<String> {
    if CLOUD_ENDPOINTS.iter().any(|network| network.contains(&address)) {
        return None;
    }

    Some(format!("{address} is not a host endpoint of a cloud, so it needs no permission; remove it"))
}
