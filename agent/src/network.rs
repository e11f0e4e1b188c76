//! The node's part in service discovery (`docs/design/services.md#names`).
//!
//! ```text
//!   servers ── routes ───┐                      ┌──> hosts files
//!                        ├──> ServiceNetwork ───┼──> the proxy process
//!   executors ── tasks ──┘                      └──> the firewall, and links to containers
//! ```
//! A task reaches a service in three steps. Its `/etc/hosts` maps the service's name to a virtual IP address,
//! the firewall redirects that address to the node's proxy, and the proxy forwards the connection to an
//! instance. The servers send a *route* for each service, with its addresses and instances. `sync` applies
//! the routes to all three parts whenever they change, and once a second.
//!
//! The proxy runs while there are routes. A task is *announced* to it only if the task's tenant has
//! some. Other tasks are merely recorded, and are announced later if their tenant creates a service while
//! they run.
//!
//! A task with `api` needs the proxy even without routes, because the proxy relays its connections to the servers.

mod checks;
mod error;
mod host_ports;
mod hosts;
mod process;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_daemon::telemetry;
use berth_executors::api_access::relay_addresses;
use berth_executors::discovery::{Endpoint, Registry, TaskNetwork};
use berth_executors::executor::{BoxError, Launch};
use berth_executors::networks::Firewall;
use berth_executors::networks::services::{link_container, unlink_containers};
use berth_proxy::{ApiRelay, AttemptId, Client, Counters, PortGrant, TaskHealth};
use berth_shim::fault;
use berth_shim::process::Process;
use berth_types::assignment::{Discovery, VirtualIp};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ServiceTask;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::locks::Location;
use crate::servers::is_local;
use checks::Findings;
use error::{Error, NotRunning};
use host_ports::HostPorts;
pub(crate) use hosts::DIR as HOSTS_DIR;
use hosts::{HostsFile, HostsFiles};
pub(crate) use process::DIR as PROXY_DIR;
pub use process::PEER_PORT;
use process::ProxyProcess;
pub(crate) use routes::Routes;
use routes::Scope;

/// How often the proxy is checked, and restarted if necessary.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long the proxy keeps running without routes, because runs with services come and go.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a task waits for the names that it expects before it starts without them.
const NAMES_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name.
    pub node: String,
    /// The absolute path of the agent's data directory.
    pub data_dir: PathBuf,
    /// The `berth` binary, which also runs the proxy.
    pub program: PathBuf,
    /// The agent's root cgroup, which distinguishes the agents on a host.
    pub cgroup_root: String,
    /// The directory of the node's credentials, if it has joined a cluster.
    pub keys: Option<PathBuf>,
    /// Where other nodes connect. Port 0 means [`PEER_PORT`] if it is free, and otherwise any port.
    pub peer_listen: Option<SocketAddr>,
    /// The host's address as other nodes see it. By default, it is the one from which the host reaches `servers`.
    pub advertise: Option<IpAddr>,
    pub servers: Vec<String>,
    pub publish_address: IpAddr,
    pub publish_ports: Vec<PortGrant>,
    pub connections_per_tenant: usize,
    /// The memory that the node reserves for its own processes, in bytes. The proxy's connections get half of it.
    pub reserved_memory: u64,
    /// The firewall that the executors use.
    pub firewall: Arc<Firewall>,
    /// The log settings of the proxy, which shares the agent's stderr.
    pub log: telemetry::Config,
    /// If true, the proxy exits with the agent, as `berth dev` requires.
    pub ends_with_agent: bool,
}

/// Connects the tasks on this node to services. Executors call it from their own threads, because a task must be
/// known to the proxy before it starts.
#[derive(Debug)]
pub struct ServiceNetwork {
    config: Config,
    client: Client,
    /// The servers' latest routes, or `None` until they have sent any.
    received: watch::Sender<Option<Arc<Routes>>>,
    /// Held during slow calls to the proxy, so that changes reach it in order. Locked before `state`.
    proxy: Mutex<ProxyProcess>,
    /// Never locked together with `state`.
    hosts: Mutex<HostsFiles>,
    host_ports: HostPorts,
    /// Never held during I/O.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The tasks, by attempt name.
    tasks: BTreeMap<String, Task>,
    /// The tenants whose tasks the proxy must know.
    tenants: BTreeSet<String>,
    /// The routes that the hosts files reflect.
    routes: Option<Arc<Routes>>,
    /// When the proxy was last needed, or `None` if it should not run.
    needed_at: Option<Instant>,
    /// The servers that the agent knows, which the proxy calls for locks.
    servers: Vec<String>,
    /// Where tasks with `api` reach the servers, directly or through the proxy.
    client_addresses: Vec<String>,
    peer_address: Option<SocketAddr>,
    /// Why the proxy is not running although it should be.
    start_error: Option<NotRunning>,
    findings: Findings,
}

#[derive(Debug, Clone)]
struct Task {
    attempt: AttemptHandle,
    restarts: u32,
    health: TaskHealth,
    scope: Scope,
    /// The attempt's directory, if it is an instance of a service.
    instance_dir: Option<PathBuf>,
    virtual_ip: Option<VirtualIp>,
    endpoint: Endpoint,
    service: Option<Arc<ServiceTask>>,
    /// `None` in the host's network, and for a container that has not been linked.
    address: Option<Ipv4Addr>,
    /// Whether the proxy relays its connections to the servers.
    needs_relay: bool,
    /// Whether the proxy may know the task.
    is_announced: bool,
}

impl ServiceNetwork {
    pub fn new(config: Config) -> Arc<ServiceNetwork> {
        let proxy = ProxyProcess::new(config.clone());
        let servers = config.servers.clone();
        let client_addresses = servers.iter().filter(|server| !is_local(server)).cloned().collect();
        Arc::new(ServiceNetwork {
            client: proxy.client(),
            received: watch::Sender::new(None),
            proxy: Mutex::new(proxy),
            hosts: Mutex::new(HostsFiles::new(&config.data_dir)),
            host_ports: HostPorts::default(),
            state: Mutex::new(State { servers, client_addresses, ..State::default() }),
            config,
        })
    }

    /// Adopts or restarts the proxy of a previous agent process, so that the node registers with its address.
    pub(crate) fn adopt_proxy(&self) {
        let mut proxy = lock(&self.proxy);
        if proxy.may_have_saved_state() {
            // The first sync tries again, and logs the error.
            let _ = proxy.ensure_running();
            let mut state = lock(&self.state);
            state.needed_at = Some(Instant::now());
            state.peer_address = proxy.peer_address();
        }
    }

    /// Starts following the routes. Call this after the executors have recovered their tasks, and before they
    /// start new ones. The proxy's saved routes apply until the servers send theirs.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        // On a node without services, no proxy is running. The sync reports one that should be.
        let table = fault::retry_briefly(|| self.client.table());
        let is_unknown = table.as_ref().is_err_and(Client::is_own_failure);
        let tenants = table.unwrap_or_default().tenants();
        let recovered: BTreeSet<AttemptHandle> =
            lock(&self.state).tasks.values().map(|task| task.attempt).collect();
        lock(&self.state).tenants.clone_from(&tenants);

        let mut last_error = self.sync(None);
        unlink_containers(&self.config.cgroup_root, |attempt| !recovered.contains(&attempt));
        if !is_unknown {
            lock(&self.hosts).remove_leftovers(&tenants);
        }

        let network = Arc::clone(self);
        let mut received = self.received.subscribe();
        tasks.spawn_until_stop("agent.network", OnFailure::StopProcess, async move {
            loop {
                let _ = timeout(SYNC_INTERVAL, received.changed()).await;
                let network = Arc::clone(&network);
                let Ok(error) = spawn_blocking(move || network.sync(last_error)).await else { return };
                last_error = error;
            }
        });
        tasks.spawn_until_stop("agent.network.checks", OnFailure::StopProcess, checks::run(Arc::clone(self)));
    }

    pub(crate) fn set_routes(&self, routes: Routes) {
        self.received.send_replace(Some(Arc::new(routes)));
    }

    /// Passes the result of the health checks of the attempt `name` to the proxy. `restarts` identifies the
    /// checked process, so that a late result does not apply to its replacement.
    pub(crate) fn set_ready(&self, name: &str, restarts: u32, is_ready: bool) {
        if let Some(task) = lock(&self.state).tasks.get_mut(name).filter(|task| task.restarts == restarts) {
            task.health =
                TaskHealth { is_ready: Some(is_ready), was_ready: task.health.was_ready || is_ready };
        }

        // This starts the next sync.
        self.received.send_modify(|_| ());
    }

    pub(crate) fn set_servers(&self, servers: Vec<String>, client_addresses: &[String]) {
        let mut state = lock(&self.state);
        state.servers = servers;
        client_addresses.clone_into(&mut state.client_addresses);
    }

    /// Applies the latest routes. Returns the error, if any, and logs it unless it repeats the last one.
    fn sync(&self, last_error: Option<String>) -> Option<String> {
        let routes = self.received.borrow().clone();
        let mut proxy = lock(&self.proxy);
        let proxied = self.sync_proxy(&mut proxy, routes.as_ref());
        let peer_address = proxy.peer_address();
        drop(proxy);

        // Update the hosts files after the proxy, so that tasks do not resolve a name that it cannot route
        // yet.
        let written = lock(&self.hosts).update(routes.clone());
        let error = proxied.and(written).err().map(|error| error.to_string());
        if error.is_some() && error != last_error {
            tracing::warn!(error, "cannot connect tasks to services; will retry");
        }

        let mut state = lock(&self.state);
        state.routes = routes;
        state.peer_address = peer_address;
        error
    }

    fn sync_proxy(&self, proxy: &mut ProxyProcess, routes: Option<&Arc<Routes>>) -> Result<(), Error> {
        let mut state = lock(&self.state);
        if let Some(routes) = routes {
            state.tenants = routes.tenants();
        }
        if !state.tenants.is_empty() || state.tasks.values().any(|task| task.needs_relay) {
            state.needed_at = Some(Instant::now());
        }

        let Some(needed_at) = state.needed_at else { return Ok(()) };
        if needed_at.elapsed() > IDLE_TIMEOUT {
            state.needed_at = None;
            drop(state);
            proxy.stop();
            return Ok(());
        }

        let unannounced = state.unannounced_tasks();
        drop(state);

        let started = proxy.ensure_running();
        lock(&self.state).start_error = started.clone().err();
        started?;

        for attempt in unannounced {
            if let Err(error) = self.announce(&attempt) {
                tracing::warn!(attempt, %error, "cannot connect a running task to services");
            }
        }

        // Each update is tried even if another one fails.
        let tasks = lock(&self.state).tasks_for_proxy();
        let tasks_set = proxy.set_tasks(tasks);
        let servers = lock(&self.state).servers.clone();
        let routes_set = routes.map_or(Ok(()), |routes| proxy.set_routes(routes));
        let servers_set = proxy.set_servers(servers);
        routes_set.and(tasks_set).and(servers_set)
    }

    /// Marks a task as known to the proxy, and links it if it is a container. The caller holds the proxy's lock.
    fn announce(&self, name: &str) -> Result<Option<berth_proxy::Task>, Error> {
        let Some(mut task) = lock(&self.state).mark_announced(name) else { return Ok(None) };

        if let TaskNetwork::Container { pid, start_ticks, ref hosts } = task.endpoint.network {
            let init = Process { pid, start_ticks };
            task.address =
                Some(link_container(&self.config.cgroup_root, task.attempt, init, task.virtual_ip)?);
            if let Some(recorded) = lock(&self.state).tasks.get_mut(name) {
                recorded.address = task.address;
            }
            lock(&self.hosts).acquire(name, &task.scope, HostsFile::Container(hosts))?;
        }
        Ok(task.for_proxy(&lock(&self.state).client_addresses))
    }

    fn connect(&self, name: &str, needs_relay: bool) -> Result<(), Error> {
        let mut proxy = lock(&self.proxy);
        if needs_relay {
            lock(&self.state).needed_at = Some(Instant::now());
            proxy.ensure_running()?;
        }

        let Some(task) = self.announce(name)? else { return Ok(()) };
        proxy.add_task(task)
    }

    /// Returns true if the routes are recent enough to contain the names that an attempt expects, and if the servers'
    /// addresses are known in case it has `api`.
    pub(crate) fn has_names_for(&self, launch: &Launch) -> bool {
        // A restart of a crashed service never waits. Its first process has already waited for the routes,
        // and the restart must work even if the servers are down.
        if launch.restarts > 0 {
            return true;
        }

        if launch.has_api() && lock(&self.state).client_addresses.is_empty() {
            return false;
        }

        let Some(discovery) = &launch.params.discovery else { return true };
        let scope = Scope::of(launch);

        // A task that has a name of its own also needs the route that leads to itself.
        let own = discovery.name.as_ref().map(|_| launch.attempt);
        lock(&self.state).routes.as_ref().is_some_and(|routes| routes.covers(&scope, own))
    }

    /// Waits for [`ServiceNetwork::has_names_for`], because routes and assignments arrive independently.
    pub(crate) async fn wait_for_names(&self, launch: &Launch) {
        let started = Instant::now();
        while !self.has_names_for(launch) {
            if started.elapsed() > NAMES_TIMEOUT {
                return tracing::warn!(
                    attempt = launch.name,
                    "starting a task before its routes have arrived"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns true if the proxy may be sending load-balanced traffic to an attempt.
    pub(crate) fn needs_drain(&self, attempt: AttemptHandle) -> bool {
        lock(&self.state)
            .task(attempt)
            .is_some_and(|task| task.is_announced && !task.endpoint.ports.is_empty())
    }

    /// Stops new traffic to an attempt, and waits until the traffic in progress has ended or has taken too long.
    pub(crate) async fn drain(&self, attempt: AttemptHandle) {
        let Some(service) = lock(&self.state).task(attempt).and_then(|task| task.service.clone()) else {
            return;
        };
        let started = Instant::now();
        loop {
            let client = self.client.clone();
            let Ok(remaining) = spawn_blocking(move || client.drain(AttemptId(attempt.0))).await else {
                return;
            };
            match remaining {
                Ok(0) => return,
                Ok(_) => {}
                Err(error) if Client::is_own_failure(&error) => {}
                Err(error) => {
                    return tracing::debug!(attempt.id = attempt.0, %error, "cannot drain an attempt");
                }
            }

            // If no other instance can take the traffic, the service is unavailable during the drain, so the
            // default limit is shorter.
            let has_alternative =
                lock(&self.state).routes.as_ref().is_none_or(|routes| routes.has_alternative(attempt));
            let limit: Duration = service.drain_limit(has_alternative).into();
            if started.elapsed() >= limit {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the address at which the agent reaches a port of a running attempt. Addresses are reused, so ask
    /// again for each connection.
    pub(crate) fn port_address(&self, attempt: AttemptHandle, port: &str) -> Option<SocketAddr> {
        let state = lock(&self.state);
        let task = state.task(attempt)?;
        let address =
            if task.endpoint.network == TaskNetwork::Host { Ipv4Addr::LOCALHOST } else { task.address? };
        Some((address, *task.endpoint.ports.get(port)?).into())
    }

    /// Returns the proxy's counters, or `None` if it is not running. Blocks.
    pub(crate) fn counters(&self) -> Option<Counters> {
        // The proxy runs only while it is needed.
        lock(&self.state).needed_at?;
        self.client
            .counters()
            .inspect_err(|error| tracing::debug!(%error, "cannot read the proxy's counters"))
            .ok()
    }

    /// Updates the node attributes that say where the proxy is, what it cannot reach or open, and what the host's firewall blocks. Returns true if one has
    /// changed.
    pub(crate) fn advertise(&self, attributes: &mut BTreeMap<String, String>) -> bool {
        let state = lock(&self.state);
        let mut has_changed = false;
        for (name, value) in [
            (Discovery::PROXY_ATTRIBUTE, state.peer_address.map(|address| address.to_string())),
            (Discovery::UNREACHABLE_ATTRIBUTE, state.findings.unreachable_nodes.clone()),
            (Discovery::OCCUPIED_ATTRIBUTE, state.findings.occupied_ports.clone()),
            (Discovery::SATURATED_ATTRIBUTE, state.findings.saturated_ports.clone()),
            (Discovery::FIREWALL_ATTRIBUTE, state.findings.firewall.clone()),
        ] {
            has_changed |= attributes.remove(name) != value;
            if let Some(value) = value {
                attributes.insert(name.to_owned(), value);
            }
        }
        has_changed
    }

    /// Returns what is wrong with the node's network, if the agent cannot repair it.
    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.state).findings.problem.clone()
    }
}

impl Registry for ServiceNetwork {
    fn reserve_host_ports(&self, name: &str, ports: &[u16]) -> Result<(), u16> {
        self.host_ports.reserve(name, ports)
    }

    fn server_addresses(&self) -> Vec<String> {
        lock(&self.state).client_addresses.clone()
    }

    fn attach(&self, launch: &Launch, endpoint: Endpoint) -> Result<Option<PathBuf>, BoxError> {
        let name = &launch.name;
        let scope = Scope::of(launch);
        let address = if let TaskNetwork::Private(address) = endpoint.network { Some(address) } else { None };
        let hosts = match address {
            Some(address) => lock(&self.hosts).acquire(name, &scope, HostsFile::Shared(address)).map(Some),
            None => Ok(None),
        };

        let virtual_ip = launch.instance_name().map(|name| name.virtual_ip);
        let instance_dir = (virtual_ip.is_some() && scope.run.is_none()).then(|| launch.dir.clone());
        let needs_relay = launch.has_api() && endpoint.network != TaskNetwork::Host;
        let task = Task {
            attempt: launch.attempt,
            restarts: launch.restarts,
            health: TaskHealth::default(),
            scope,
            instance_dir,
            virtual_ip,
            endpoint,
            service: launch.params.service.clone(),
            address,
            needs_relay,
            is_announced: false,
        };

        let mut state = lock(&self.state);
        let has_routes = state.tenants.contains(&task.scope.tenant);
        state.tasks.insert(name.clone(), task);
        drop(state);

        let connected = if has_routes || needs_relay { self.connect(name, needs_relay) } else { Ok(()) };
        let hosts_file = hosts?;
        let Err(error) = connected else { return Ok(hosts_file) };

        // An instance must be reachable under its name, and a task with `api` must reach the servers. Most other tasks
        // do not depend on the proxy, so they also run on a host that cannot connect them.
        if virtual_ip.is_some() || needs_relay || fault::is_node_error(&error) {
            return Err(error.into());
        }
        tracing::warn!(attempt = name, %error, "cannot connect a task to services");
        Ok(hosts_file)
    }

    fn detach(&self, name: &str) {
        self.host_ports.release(name);
        let Some(task) = lock(&self.state).tasks.remove(name) else { return };

        if task.is_announced {
            lock(&self.proxy).remove_task(AttemptId(task.attempt.0));
        }
        if let TaskNetwork::Container { .. } = task.endpoint.network {
            unlink_containers(&self.config.cgroup_root, |attempt| attempt == task.attempt);
        }
        lock(&self.hosts).release(name);
    }
}

impl State {
    /// Records that the proxy may know a task, and returns a copy of the task.
    fn mark_announced(&mut self, name: &str) -> Option<Task> {
        let task = self.tasks.get_mut(name)?;
        task.is_announced = true;
        Some(task.clone())
    }

    /// Returns the names of the tasks that started before their tenant had routes, or were recovered without a proxy.
    fn unannounced_tasks(&self) -> Vec<String> {
        let is_missing = |task: &Task| {
            !task.is_announced && (task.needs_relay || self.tenants.contains(&task.scope.tenant))
        };
        self.tasks.iter().filter(|(_, task)| is_missing(task)).map(|(name, _)| name.clone()).collect()
    }

    fn tasks_for_proxy(&self) -> Vec<berth_proxy::Task> {
        self.tasks.values().filter_map(|task| task.for_proxy(&self.client_addresses)).collect()
    }

    fn task(&self, attempt: AttemptHandle) -> Option<&Task> {
        self.tasks.values().find(|task| task.attempt == attempt)
    }
}

impl Task {
    fn for_proxy(&self, servers: &[String]) -> Option<berth_proxy::Task> {
        // The proxy assumes that a task without an address listens on the host's loopback interface. A
        // container that has no address yet must be left out, or its traffic would go to the host's ports.
        let is_reachable = self.address.is_some() || self.endpoint.network == TaskNetwork::Host;
        if !self.is_announced || !is_reachable {
            return None;
        }

        let container = match self.endpoint.network {
            TaskNetwork::Container { pid, start_ticks, .. } => Some((pid, start_ticks)),
            TaskNetwork::Host | TaskNetwork::Private(_) => None,
        };
        let location = self.instance_dir.clone().map(|dir| Location { dir, container });

        let declared = self.service.iter().flat_map(|service| &service.ports);
        let with_header = declared.filter(|port| port.proxy_protocol);
        Some(berth_proxy::Task {
            attempt: AttemptId(self.attempt.0),
            restarts: self.restarts,
            health: self.health,
            tenant: self.scope.tenant.clone(),
            run: self.scope.run.unwrap_or_default(),
            address: self.address,
            virtual_ip: self.virtual_ip.map(VirtualIp::address),
            ports: self.endpoint.ports.clone(),
            proxy_protocol: with_header
                .filter_map(|port| self.endpoint.ports.get(&port.name).copied())
                .collect(),
            context: serde_json::to_value(location).unwrap_or_default(),
            api: self
                .needs_relay
                .then(|| ApiRelay { addresses: relay_addresses().into(), servers: servers.to_vec() }),
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
