//! Per-task network namespaces, each connected to the host by a veth pair, with outbound access through NAT.
//!
//! ```text
//!   task: lo, eth0 198.18.0.7 ── berth-t…0007: 169.254.1.1, the host ── NAT ──> other hosts
//! ```
//! Namespaces are created in batches. One is reused only within a tenant, and only if it has no sockets and has never
//! carried a packet (`docs/design/sandbox.md`). Interfaces and routes are set up through netlink, and firewall rules with
//! `iptables`, so that they are where administrators expect them.
//!
//! Each namespace has a number that is unique on the host, and that determines its address and its
//! interface's name (7 above). It also has a *name*, a symlink in `/run/netns` to the agent's file
//! descriptor, which reserves that number. A namespace is acquired for a *slot*, a sandbox in which tasks run
//! one after another, and released when the slot ends.
//!
//! A task cannot reach the host's loopback, other tasks, the cloud's host endpoints (which expose the
//! node's credentials), or Berth's servers and agents. The container bridge is named so that the same rules
//! match it. The [`Firewall`] keeps those rules in place, and the last agent to stop removes them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use berth_shim::DEFAULT_PATH;
use berth_shim::fault;
use berth_shim::has_carried_packets;
use berth_shim::process::Pidfd;
use berth_types::assignment::VirtualIp;
use berth_types::encoding::hash;
use ipnet::{IpNet, Ipv4Net};
use nix::sys::signal::Signal;

pub use error::Error;
pub use firewall::{Firewall, cloud_endpoint_error};
use namespaces::{delete, inside, names};
use netlink::Link;
pub use probe::{Blocked, Probe};
pub(crate) use routing::isolate_bridge_ports;

mod conntrack;
mod dns;
mod error;
mod firewall;
mod forwarding;
mod host;
mod namespaces;
mod netlink;
mod probe;
mod routing;
mod ruleset;
pub mod services;
#[cfg(test)]
mod tests;

/// Path of the lock file that serializes network setup among the agents on a host.
const LOCK: &str = "/run/berth-networks.lock";
/// Path of the file with the last number that [`rotate_numbers`] returned.
const LAST_NUMBER: &str = "/run/berth-networks.last";
/// Name prefix of the host-side veth interfaces. The agent's tag and the namespace's number follow.
const VETH_PREFIX: &str = "berth-t";
/// The same for the interface to a [`Probe`]'s stand-in for other hosts. It must not match `berth*`.
const PROBE_VETH_PREFIX: &str = "bthprob";
/// The bridge interface of the container network.
pub(crate) const CONTAINER_BRIDGE: &str = "berth-docker";
/// The host's address as seen by tasks.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The address range for tasks: 198.18.0.0/16. It is reserved for benchmarking network devices, so no real
/// host uses it.
const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 16);
/// The destination of a default route.
const ANYWHERE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0);
/// Minimum and maximum number of namespaces created per batch.
const BATCH_MIN: usize = 4;
const BATCH_MAX: usize = 32;
/// Maximum number of namespaces kept for reuse. Beyond it, the oldest is deleted.
const RELEASED_MAX: usize = 64;
/// The statistics of the calling thread's namespace.
const NET_DIR: &str = "/proc/thread-self/net";

/// An agent's pool of network namespaces.
#[derive(Debug)]
pub(crate) struct Networks {
    /// Name prefix of this agent's namespaces.
    prefix: String,
    firewall: Arc<Firewall>,
    /// Held by the thread that is creating a batch of namespaces. Launcher threads and the self-test wait on it.
    creation_lock: Mutex<()>,
    state: Mutex<State>,
    name_servers: Mutex<dns::NameServers>,
}

#[derive(Debug, Default)]
struct State {
    /// The namespaces of the last batch that no tenant has had.
    fresh: VecDeque<Network>,
    /// Namespaces that their tenants may reuse. They do so in FIFO order, because the kernel keeps counting some sockets
    /// for a short time after they are closed.
    released: VecDeque<Network>,
    /// Namespaces in use, by slot name.
    used: HashMap<String, Network>,
    /// The names left by a previous agent process. They link to file descriptors of that process, and must
    /// not be followed.
    inherited: BTreeSet<String>,
    /// The inherited names that reserve the addresses of running tasks, by slot name.
    recovered: HashMap<String, String>,
    /// The number of namespaces created so far. Batches grow with it.
    created_count: usize,
}

/// A namespace of the pool. Dropping it leaves its name for the next agent process, as a crash does.
#[derive(Debug)]
struct Network {
    name: String,
    descriptor: File,
    /// The only tenant that may use this namespace, or `None` if it has never been used.
    tenant: Option<String>,
    /// False if the namespace may have a virtual IP address, which the next task must not inherit.
    is_reusable: bool,
    /// The cloud's host endpoints that the namespace's routing rules allow.
    endpoints: BTreeSet<Ipv4Addr>,
}

impl Network {
    fn create(prefix: &str, number: u32) -> Result<Network, Error> {
        let name = format!("{prefix}{number}");
        let descriptor = namespaces::create_linked(&name)?;
        let network =
            Network { name, descriptor, tenant: None, is_reusable: true, endpoints: BTreeSet::new() };

        if let Err(error) = set_up(prefix, number, &network.path()) {
            network.delete();
            return Err(error);
        }
        Ok(network)
    }

    fn path(&self) -> PathBuf {
        namespaces::path(&self.name)
    }

    fn belongs_to(&self, tenant: &str) -> bool {
        self.tenant.as_deref() == Some(tenant)
    }

    /// Returns true if the namespace has had traffic, or cannot be checked. Traffic prevents reuse, because
    /// it leaves state behind, such as ports in `TIME_WAIT` and the host's connection tracking entries.
    fn has_carried_packets(&self) -> bool {
        inside(&self.path(), || Ok(has_carried_packets(Path::new(NET_DIR)))).unwrap_or(true)
    }

    /// Returns true if a socket of the namespace is still open, or that cannot be checked. The last task
    /// could have passed a socket to another task, which could use it to reach the next task's loopback
    /// interface.
    fn has_sockets(&self) -> bool {
        let counted = inside(&self.path(), || fs::read_to_string(Path::new(NET_DIR).join("sockstat")));
        !counted.is_ok_and(|text| text.lines().next() == Some("sockets: used 0"))
    }

    /// Does not block, because the kernel frees namespaces in the background.
    fn delete(self) {
        delete(&[self.name]);
        drop(self.descriptor);
    }
}

impl Networks {
    /// Prepares the host for task networking. `owner` distinguishes the agents on a host.
    ///
    /// # Errors
    /// Fails if the firewall rules cannot be installed.
    pub(crate) fn new(owner: &str, firewall: Arc<Firewall>) -> Result<Networks, Error> {
        firewall.install()?;
        let prefix = prefix(owner);
        let inherited = BTreeSet::from_iter(pooled_names(&prefix)?);
        let state = State { inherited, ..State::default() };
        let name_servers = Mutex::new(dns::NameServers::new(&prefix));
        Ok(Networks {
            prefix,
            firewall,
            creation_lock: Mutex::default(),
            state: Mutex::new(state),
            name_servers,
        })
    }

    /// Returns the file that tasks should see as `/etc/resolv.conf`, or `None` for the host's.
    ///
    /// Call this only while a namespace is in use. It may start the DNS relay, which binds to the gateway
    /// address, and only the veth interfaces have that address.
    pub(crate) fn name_servers(&self) -> io::Result<Option<PathBuf>> {
        self.name_servers.lock().unwrap_or_else(PoisonError::into_inner).resolv_conf(&self.firewall)
    }

    /// Allocates a namespace to a tenant's slot, unless it has one. Returns its path, which is valid until the slot
    /// releases it or this process exits.
    ///
    /// # Errors
    /// Returns an error if the firewall cannot be repaired, or if no namespace is free and creating one failed.
    /// A slot cannot change its tenant, or acquire a namespace after it was recovered.
    pub(crate) fn acquire(
        &self,
        slot: &str,
        tenant: &str,
        virtual_ip: Option<VirtualIp>,
    ) -> Result<PathBuf, Error> {
        self.firewall.check_before_start()?;
        if self.state().recovered.contains_key(slot) {
            return Err(Error::RecoveredSlot { slot: slot.to_owned() });
        }
        if let Some(network) = self.state().used.get(slot) {
            if !network.belongs_to(tenant) {
                return Err(Error::OtherTenant { slot: slot.to_owned() });
            }
            return Ok(network.path());
        }

        let mut network = match self.take_released(tenant) {
            Some(network) => network,
            None => self.take_fresh()?,
        };

        let endpoints = self.firewall.endpoints_of(tenant);
        if let Err(error) = routing::change_endpoints(&network.name, &network.endpoints, &endpoints) {
            network.delete();
            return Err(error);
        }

        network.endpoints = endpoints;
        network.tenant = Some(tenant.to_owned());
        network.is_reusable = virtual_ip.is_none();

        let path = network.path();
        self.state().used.insert(slot.to_owned(), network);
        if let Some(virtual_ip) = virtual_ip {
            services::assign_virtual_ip(&path, "eth0", virtual_ip).inspect_err(|_| self.release(slot))?;
        }
        Ok(path)
    }

    /// Takes the tenant's oldest released namespace that is safe to reuse, and deletes unsafe ones on the way.
    fn take_released(&self, tenant: &str) -> Option<Network> {
        loop {
            let mut state = self.state();
            let position = state.released.iter().position(|network| network.belongs_to(tenant))?;
            let network = state.released.remove(position)?;
            drop(state);

            // In the other order, a socket could send a packet and close between the checks.
            if !network.has_sockets() && !network.has_carried_packets() {
                return Some(network);
            }
            network.delete();
        }
    }

    /// Takes a namespace that was never used, and creates a batch if there is none.
    fn take_fresh(&self) -> Result<Network, Error> {
        let _creation_guard = self.creation_lock.lock().unwrap_or_else(PoisonError::into_inner);
        // Discard the namespaces whose links another program has removed from `/run/netns`.
        self.state().fresh.retain(|network| !matches!(berth_durable::is_symlink(network.path()), Ok(false)));
        if let Some(network) = self.state().fresh.pop_front() {
            return Ok(network);
        }

        let count = self.state().created_count.clamp(BATCH_MIN, BATCH_MAX);
        let _host_guard = lock()?;
        for number in allocate_numbers(count)? {
            let network = Network::create(&self.prefix, number)?;
            let mut state = self.state();
            state.fresh.push_back(network);
            state.created_count += 1;
        }
        self.state().fresh.pop_front().ok_or(Error::NoAddresses)
    }

    /// Deletes a slot's namespace, or keeps it for the same tenant. The slot must have no processes left.
    pub(crate) fn release(&self, slot: &str) {
        let recovered = self.state().recovered.remove(slot);
        delete(recovered.as_slice());

        let Some(network) = self.state().used.remove(slot) else { return };
        if !network.is_reusable || network.has_carried_packets() {
            network.delete();
            return;
        }

        let mut state = self.state();
        state.released.push_back(network);
        if state.released.len() > RELEASED_MAX
            && let Some(oldest) = state.released.pop_front()
        {
            oldest.delete();
        }
    }

    /// Reserves the addresses of the slots that a previous agent process started, and deletes its other names. The
    /// slots' own processes keep their namespaces alive.
    pub(crate) fn recover(&self, used: HashMap<String, PathBuf>) {
        let mut state = self.state();
        let mut unused = std::mem::take(&mut state.inherited);
        for (slot, path) in used {
            // After a reboot, a slot's record on disk can refer to a name that no longer exists.
            if let Some(name) = path.file_name().and_then(|name| unused.take(name.to_str()?)) {
                state.recovered.insert(slot, name);
            }
        }
        let has_tasks = !state.recovered.is_empty();
        drop(state);
        delete(&Vec::from_iter(unused));

        // This restarts the DNS relay, if the running tasks depend on it.
        if has_tasks && let Err(error) = fault::retry_briefly(|| self.name_servers()) {
            tracing::warn!(%error, "cannot relay the DNS queries of running tasks");
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes all namespaces and firewall rules of a stopped agent. If no other agent or task is left, also restores the
/// host's network settings.
pub fn remove(owner: &str) {
    services::unlink_containers(owner, |_| true);
    probe::remove_probe(owner);
    remove_pool(owner);
    firewall::remove(owner);
    host::restore_if_unused(owner);
}

/// Removes the namespaces of an agent's `exec` tasks.
pub(crate) fn remove_pool(owner: &str) {
    // The next agent deletes the names that remain.
    delete(&pooled_names(&prefix(owner)).unwrap_or_default());
    let _ = fs::remove_file(dns::relay_conf(&prefix(owner)));
}

/// Returns true if a Docker engine has created Berth's network for containers on this host.
pub fn has_container_bridge() -> bool {
    Link::find(CONTAINER_BRIDGE).is_ok()
}

/// Returns true if the last agent and task on the host have gone, so that its network settings were restored.
pub(crate) fn is_host_restored() -> bool {
    routing::has_host_rules().is_ok_and(|has_rules| !has_rules)
}

pub(crate) fn node_hostname() -> String {
    // Once it has been read, a name stays in use for as long as the file is unreadable.
    static LAST: Mutex<String> = Mutex::new(String::new());
    let mut text = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Ok(current) = fault::retry_briefly(|| fs::read_to_string("/proc/sys/kernel/hostname")) {
        *text = current;
    }
    text.split_whitespace().next().unwrap_or("localhost").to_owned()
}

/// Returns the hostname of the task with this address, such as `node1-task-7`. It includes the node's, because programs
/// use hostnames to tell their peers apart.
pub fn task_hostname(address: Ipv4Addr) -> String {
    let node = node_hostname();
    let label = node.split('.').next().unwrap_or_default();
    let number = address.to_bits() & RANGE.hostmask().to_bits();
    // A label has at most 63 bytes (RFC 1035, section 2.3.4).
    format!("{label:.52}-task-{number}")
}

fn prefix(owner: &str) -> String {
    format!("berth.{}.", owner.replace(['/', '.'], "-"))
}

/// Returns the namespaces of an agent's pool, whose names consist of the prefix and a number.
fn pooled_names(prefix: &str) -> Result<Vec<String>, Error> {
    let is_pooled = |name: &String| name.strip_prefix(prefix).is_some_and(|rest| rest.parse::<u32>().is_ok());
    Ok(names()?.into_iter().filter(is_pooled).collect())
}

fn number_of(name: &str) -> Option<u32> {
    name.rsplit(['.', '-']).next()?.parse().ok()
}

/// Returns the address of the namespace with this path.
pub(crate) fn address_of(namespace: &Path) -> Option<Ipv4Addr> {
    number_of(namespace.to_str()?).map(address)
}

/// Returns the start of the names of an agent's interfaces, which lets one firewall rule match them all.
fn interface_prefix(prefix: &str) -> String {
    format!("{VETH_PREFIX}{:04x}", hash::checksum(prefix).below(1 << 16))
}

fn veth_name(interface_prefix: &str, number: u32) -> String {
    format!("{interface_prefix}{number:04x}")
}

/// Returns the numbers that no namespace or interface on the host has. The caller must hold the [`lock`].
fn free_numbers() -> Result<impl Iterator<Item = u32>, Error> {
    // An interface outlives the name of its namespace. Unlike /sys, this directory follows the caller's namespace.
    let interfaces = namespaces::list("/proc/sys/net/ipv4/conf")?.into_iter().filter_map(|name| {
        // The agent's tag takes the first four digits; see `interface_prefix`.
        let digits = name.strip_prefix(VETH_PREFIX).or(name.strip_prefix(PROBE_VETH_PREFIX))?.get(4..)?;
        u32::from_str_radix(digits, 16).ok()
    });

    let taken: BTreeSet<u32> = names()?.iter().filter_map(|name| number_of(name)).chain(interfaces).collect();
    Ok((1..RANGE.hostmask().to_bits()).filter(move |number| !taken.contains(number)))
}

/// Returns up to `count` free numbers, after deleting the tracked connections of their addresses. The caller must hold the
/// [`lock`] until it has named their namespaces.
///
/// A leftover connection tracking entry would deliver packets for an address's previous task to its next one.
/// If the entries cannot be deleted, numbers are reused as late as possible instead.
fn allocate_numbers(count: usize) -> Result<Vec<u32>, Error> {
    static WARNING: Once = Once::new();

    let numbers: Vec<u32> = free_numbers()?.take(count).collect();
    let addresses = numbers.iter().copied().map(address).collect();
    if let Err(error) = conntrack::delete_entries(&addresses) {
        WARNING.call_once(|| {
            tracing::warn!(%error, "a task may receive packets meant for a much earlier one; load nf_conntrack_netlink");
        });
        return rotate_numbers(count);
    }
    Ok(numbers)
}

/// Returns up to `count` free numbers in round-robin order, which gives tracked connections the most time to expire.
fn rotate_numbers(count: usize) -> Result<Vec<u32>, Error> {
    // The first round starts in the middle, because the lowest numbers may have been used recently.
    let middle = RANGE.hostmask().to_bits() / 2;
    let last: u32 = fs::read_to_string(LAST_NUMBER).unwrap_or_default().parse().unwrap_or(middle);
    let (earlier, later): (Vec<u32>, Vec<u32>) = free_numbers()?.partition(|number| *number <= last);
    let numbers: Vec<u32> = later.into_iter().chain(earlier).take(count).collect();

    if let Some(last) = numbers.last()
        && let Err(error) = fs::write(LAST_NUMBER, last.to_string())
    {
        tracing::warn!(%error, "cannot write {LAST_NUMBER}");
    }
    Ok(numbers)
}

/// Configures an empty namespace for `exec` tasks.
fn set_up(prefix: &str, number: u32, namespace: &Path) -> Result<(), Error> {
    let failed = |source| Error::SetUpNamespace { path: namespace.to_owned(), source };
    connect(prefix, number, namespace, "eth0", ANYWHERE).map_err(failed)?;

    let configure = || {
        routing::add_task_rules()?;
        allow_unprivileged_sockets()
    };
    inside(namespace, configure).map_err(failed)
}

/// Lets every user listen on low ports and use `ping` in this thread's namespace, as Docker does.
fn allow_unprivileged_sockets() -> io::Result<()> {
    berth_shim::sandbox::allow_low_ports()?;
    fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {}", i32::MAX))
}

/// Connects the host to a new `device` in a namespace, which routes `destination` through it.
fn connect(
    prefix: &str,
    number: u32,
    namespace: &Path,
    device: &str,
    destination: Ipv4Net,
) -> io::Result<()> {
    let interface = veth_name(&interface_prefix(prefix), number);
    netlink::add_veth(&interface, device, &File::open(namespace)?)?;
    configure_veth(&interface, GATEWAY, address(number))?;
    forwarding::set(&interface, true).map_err(io::Error::other)?;
    inside(namespace, || {
        Link::find("lo")?.bring_up()?;
        configure_veth(device, address(number), GATEWAY)?.add_route(destination, Some(GATEWAY))
    })
}

/// Brings up one end of a veth pair, with its own address and a route to the other end.
fn configure_veth(name: &str, own: Ipv4Addr, peer: Ipv4Addr) -> io::Result<Link<'_>> {
    let link = Link::find(name)?;
    link.disable_address_generation()?;
    link.add_address(own)?;
    link.bring_up()?;
    link.add_route(peer.into(), None)?;
    Ok(link)
}

/// Takes the host-wide network lock, held until the file is dropped.
fn lock() -> Result<File, Error> {
    let lock = OpenOptions::new().create(true).truncate(false).write(true).open(LOCK);
    let lock: File = lock.map_err(|source| Error::File { verb: "open", path: LOCK, source })?;
    lock.lock().map_err(|source| Error::File { verb: "lock", path: LOCK, source })?;
    Ok(lock)
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(RANGE.addr().to_bits() + number)
}

/// Timeout for [`run_tool`].
const TOOL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command with `input` on stdin and returns its stdout.
pub(crate) fn run_tool(program: &str, arguments: &[&str], input: &str) -> Result<String, Error> {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", DEFAULT_PATH).stdout(Stdio::piped()).stderr(Stdio::piped());
    let missing = |source| Error::RunTool { program: program.to_owned(), source };
    let mut child = command.stdin(Stdio::piped()).spawn().map_err(missing)?;
    let handle = i32::try_from(child.id()).map_err(io::Error::other).and_then(Pidfd::of_child);

    // Another thread waits for the command, so that this one can time out.
    let (ended, end) = mpsc::sync_channel(1);
    let input = input.to_owned();
    thread::spawn(move || {
        // Ignore write errors. If the command does not read its input, its stderr explains why.
        if let Some(mut stdin) = child.stdin.take() {
            let _ = stdin.write_all(input.as_bytes());
        }
        let _ = ended.send(child.wait_with_output());
    });
    let Ok(output) = end.recv_timeout(TOOL_TIMEOUT) else {
        if let Ok(handle) = handle {
            // The command may have exited in the meantime.
            let _ = handle.signal(Signal::SIGKILL as i32);
        }
        return Err(Error::ToolTimedOut { program: program.to_owned() });
    };

    let output = output.map_err(missing)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(Error::ToolFailed { program: program.to_owned(), stderr });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the networks that the host can reach and its tasks cannot, in CIDR notation.
pub(crate) fn unreachable_networks() -> io::Result<Vec<String>> {
    // Linux connects to the local host for the unspecified addresses.
    let local = ["0.0.0.0/8", "127.0.0.0/8", "::/127", "fe80::/10", VirtualIp::RANGE].map(str::to_owned);

    // The engine chooses the subnet of the bridge. See proc_net(5) for the columns.
    let bridge_subnet = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [CONTAINER_BRIDGE, subnet, _, _, _, _, _, mask, ..] = columns[..] else { return None };
        let parse = |hex| u32::from_str_radix(hex, 16).ok().map(|bits| Ipv4Addr::from(bits.to_ne_bytes()));
        Ipv4Net::with_netmask(parse(subnet)?, parse(mask)?).ok()
    };
    let routes = fault::if_visible(fs::read_to_string("/proc/net/route"))?.unwrap_or_default();

    let v4 = routes.lines().filter_map(bridge_subnet).chain([RANGE]).chain(firewall::CLOUD_ENDPOINTS);
    let v6 = firewall::CLOUD_ENDPOINTS_V6.map(|address| IpNet::V6(address.into()));
    Ok(v4.map(IpNet::V4).chain(v6).map(|network| network.to_string()).chain(local).collect())
}
