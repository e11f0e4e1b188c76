//! Starts a server or an agent. This is the only module that translates the CLI's settings into their
//! configuration.
//!
//! Both run in the given task group, and stop when its cancellation token fires.

mod executors;
mod membership;
pub(crate) mod web_ui;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use berth_agent::AgentHandle;
use berth_agent::disk::quota;
use berth_agent::inventory::{Capacity, SharedDir};
use berth_agent::network::{self, ServiceNetwork};
use berth_agent::runtime::{self, Deps, SecretClient, executor_events};
use berth_agent::servers::saved_servers;
use berth_agent::supervisor::retention::Retention;
use berth_client::IdempotencyKey;
use berth_daemon::datadir::{self, DataDir};
use berth_daemon::metrics::{Endpoint, Health, Registry};
use berth_daemon::open_files;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_daemon::telemetry;
use berth_egress::Proxies;
use berth_executors::cgroups::Mounts;
use berth_executors::networks::Firewall;
use berth_executors::secrets::Secrets;
use berth_proxy::PortGrant;
use berth_scheduler::config::{self as scheduler, KEYS};
use berth_scheduler::leader;
use berth_scheduler::raft_log::rate_limit::RateLimit;
use berth_scheduler::server::Server;
use berth_shim::fault;
use berth_shim::process::Process;
use berth_tls::{CertificateFiles, Credentials, Dialer};
use tokio_util::sync::CancellationToken;

use self::executors::ExecutorFactory;
use self::membership::Membership;
use crate::config;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::host::host_name;
use crate::join::{self, AgentToken};
use crate::session::local_socket;
use crate::view::node::{CONNECT_ATTRIBUTE, HTTP_PROXY_ERROR_ATTRIBUTE};

/// In-memory mount for task secrets, under the agent's data directory.
const SECRETS: &str = "secrets";
/// File in the agent's data directory that keeps a node name which was taken from the hostname.
const NODE_NAME: &str = "node-name";
/// The agent's name in startup errors.
const AGENT: &str = "agent";

/// A server that is accepting requests.
#[derive(Debug)]
pub(crate) struct StartedServer {
    /// The bound address for clients and agents.
    pub(crate) clients: SocketAddr,
    /// The address of `/metrics`.
    pub(crate) metrics: SocketAddr,
    /// See [`Server::promotion`].
    pub(crate) promotion: CancellationToken,
}

/// An agent that has opened its data directory and is connecting to its servers.
#[derive(Debug)]
pub(crate) struct StartedAgent {
    pub(crate) name: String,
    pub(crate) handle: AgentHandle,
    /// The address of `/metrics`.
    pub(crate) metrics: SocketAddr,
    /// One-line warnings about isolation features that this host lacks.
    pub(crate) missing: Vec<String>,
    /// A one-sentence summary of `missing`, if the agent is not root.
    pub(crate) rootless_summary: Option<String>,
    pub(crate) firewall: Arc<Firewall>,
    // Holds the lock on the directory.
    _data_dir: DataDir,
}

/// Determines whether tasks survive their agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskLifetime {
    /// Tasks keep running, and the agent reattaches to them when it restarts.
    OutliveAgent,
    /// Tasks are stopped. If the agent is killed with SIGKILL, their shims stop them within 10 s.
    StopWithAgent,
}

/// Starts a server. Returns once it is listening.
pub(crate) async fn start_server(config: &config::Server, tasks: &Tasks) -> Result<StartedServer, Failure> {
    open_files::raise()?;
    check_proxies();
    let registry = Registry::new();
    let health = Health::new();

    let is_public = config.metrics_public || config.insecure;
    let metrics = match serve_metrics(config.metrics_listen, is_public, &registry, &health, tasks).await {
        Ok(metrics) => metrics,
        Err(failure) => return Err(data_dir_in_use(&config.data_dir).unwrap_or(failure)),
    };

    let Membership { bootstrap, formation, advertised } =
        Box::pin(membership::find(config, &health, tasks)).await?;

    let certificate_paths = config.grpc_certificate.clone().zip(config.grpc_key.clone());
    let settings = scheduler::Config {
        data_dir: config.data_dir.clone(),
        listen: config.listen,
        socket: Some(config.socket.clone()),
        advertise: advertised.for_clients,
        peer_listen: config.peer_listen,
        peer_advertise: advertised.for_peers,
        formation,
        insecure: config.insecure,
        init_tls: config.init_tls,
        grpc_certificate: certificate_paths.map(|(chain, key)| CertificateFiles { chain, key }),
        bootstrap,
        leader: leader::Config::default(),
        raft: config.raft().map_err(|reason| Failure::usage(format!("server.election_timeout: {reason}")))?,
        rate_limit: RateLimit::default(),
        channels: config.channels.clone(),
        providers: config.providers.clone(),
        ui_url: config.ui_url.clone(),
        backup: config.backup.load()?,
        sso: config.sso.load()?,
        logs: config.logs().map_err(|(key, reason)| Failure::usage(format!("{key}: {reason}")))?,
    };

    let server = Server::start(settings, tasks, &registry, &health)
        .await
        .map_err(|error| startup_error("server", &error))?;
    let clients = server.address();
    let promotion = server.promotion();
    tasks.spawn("server", OnFailure::StopProcess, server.join());

    join::finish_founding(&config.data_dir)?;
    Ok(StartedServer { clients, metrics, promotion })
}

/// Returns the failure of a background task if there is one, and otherwise `failure`. A crashed server or
/// agent makes later steps fail too, and their errors would hide the cause.
pub(crate) fn first_cause(tasks: &Tasks, failure: Failure) -> Failure {
    tasks.failure().map_or(failure, |cause| Failure::other(cause.to_string()))
}

/// Returns an error if another process has locked `data_dir`. Starting the same server twice also causes a
/// port conflict, but this error is more helpful.
fn data_dir_in_use(data_dir: &Path) -> Option<Failure> {
    if !berth_durable::is_dir(data_dir).ok()? {
        return None;
    }

    match DataDir::open(data_dir) {
        Err(error @ datadir::Error::InUse { .. }) => Some(startup_error("server", &error)),
        Ok(_) | Err(_) => None,
    }
}

/// Loads an agent's credentials, for which it may have to wait until its cluster has formed.
async fn agent_credentials(
    config: &config::Agent,
    dir: &Path,
    name: &str,
) -> Result<Option<Arc<Credentials>>, Failure> {
    let has_credentials = Credentials::open(dir).map_err(join::credentials_error)?.is_some();
    let text = match &config.join_file {
        Some(file) => match berth_text::read_file(file) {
            Ok(text) => Some(text),
            // An agent that has joined no longer needs its token.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && has_credentials => None,
            Err(error) => return Err(Failure::other(format!("cannot read {}: {error}", file.display()))),
        },
        None => config.join.clone(),
    };
    let are_default = config.servers == config::Agent::default().servers;
    let token = text.map(|text| AgentToken::parse(&text, &config.servers, are_default)).transpose()?;

    Box::pin(join::agent(dir, name, token.as_ref())).await
}

/// Starts an agent. Returns once it is initialized, even if no server is reachable.
pub(crate) async fn start_agent(
    config: &config::Agent,
    policy: &config::Policy,
    log: &telemetry::Config,
    lifetime: TaskLifetime,
    tasks: &Tasks,
) -> Result<StartedAgent, Failure> {
    let registry = Registry::new();
    let health = Health::new();

    // Open the directory first, so that a second agent reports the lock instead of a port conflict.
    let data_dir = open_data_dir(&config.data_dir)?;
    let listen = config.metrics_listen;
    let metrics =
        serve_metrics(listen, config.metrics_public || config.insecure, &registry, &health, tasks).await?;

    let known_name = known_node_name(config)?;
    let name = known_name.clone().map_or_else(host_name, Ok)?;
    let keys = agent_credentials(config, &data_dir.path().join(KEYS), &name).await?;
    if known_name.is_none() {
        save_node_name(config, &name);
    }

    let servers = server_addresses(config, keys.as_deref());
    let dialer = match &keys {
        Some(keys) => berth_tls::dialer(keys.fingerprint(), Some(keys))?,
        None => Dialer::Plain,
    };
    let config = &config::Agent { servers: servers.clone(), ..config.clone() };

    let (capacity, disk) = resource_settings(config)?;

    let secret_client = SecretClient::new(tokio::runtime::Handle::current());
    let network = network_config(config, policy, log, &name, keys.as_deref(), lifetime, &capacity)?;
    let firewall = Arc::clone(&network.firewall);
    let network = ServiceNetwork::new(network);

    let settings = runtime::Config {
        network: Some(Arc::clone(&network)),
        capacity,
        attributes: node_attributes(config, policy),
        shared_dir: config
            .shared_dir
            .clone()
            .map(|path| SharedDir { path, name: config.shared_name.clone() }),
        retention: Retention {
            max_age: config.log_retention.millis(),
            max_age_failed: config.failed_log_retention.millis(),
            ..Retention::default()
        },
        // `berth dev` has a single user, so it needs no disk quotas.
        disk: (lifetime != TaskLifetime::StopWithAgent).then_some(disk),
        no_sandbox: policy.no_sandbox,
        stop_tasks_on_exit: lifetime == TaskLifetime::StopWithAgent,
        dialer,
        keys,
        secrets: Some(secret_client.clone()),
        health,
        ..runtime::Config::new(name.clone(), servers, data_dir.path())
    };

    let (sink, events) = executor_events();
    let secrets = std::path::absolute(data_dir.path().join(SECRETS))?;
    let secrets = Secrets::new(secrets, Some(Arc::new(secret_client)));
    let journal = runtime::journal_id(data_dir.path()).map_err(|error| startup_error(AGENT, &error))?;
    let end_with = match lifetime {
        TaskLifetime::StopWithAgent => Some(Process::current()?),
        TaskLifetime::OutliveAgent => None,
    };

    let node = executors::Node {
        config,
        policy,
        name: &name,
        secrets,
        firewall: Arc::clone(&firewall),
        registry: network,
    };
    let factory = ExecutorFactory::new(&node, journal, end_with, sink)?;
    let executors = factory.create_all();
    let missing = executors::isolation_warnings(&executors);
    let rootless_summary = executors::rootless_summary(&executors);
    let disabled = Box::new(move |kind| Some(factory.create(kind)));
    let parts = Deps { executors, disabled, events, registry };

    // Startup blocks: it reads files and recovers earlier attempts.
    let handle = tokio::task::block_in_place(|| runtime::start(settings, parts, tasks))
        .map_err(|error| startup_error(AGENT, &error))?;
    Ok(StartedAgent { name, handle, metrics, missing, rootless_summary, firewall, _data_dir: data_dir })
}

/// Logs and returns what is wrong with the proxy variables. A daemon starts anyway, because it may never need them.
fn check_proxies() -> Option<String> {
    let error = Proxies::from_env().check().err()?;
    tracing::warn!(%error, "cannot use the proxy variables");
    Some(error.to_string())
}

fn node_attributes(config: &config::Agent, policy: &config::Policy) -> BTreeMap<String, String> {
    let mut attributes = config.all_attributes();
    attributes.extend(policy.attributes());
    if let Some(error) = check_proxies() {
        attributes.insert(HTTP_PROXY_ERROR_ATTRIBUTE.to_owned(), error);
    }
    if crate::transfer_program::lacks_connectors() {
        attributes.insert(CONNECT_ATTRIBUTE.to_owned(), "missing".to_owned());
    }
    attributes
}

/// Returns the configured name of the node, or else the hostname with which its data directory was first used. A
/// container may get a new hostname whenever it is replaced.
fn known_node_name(config: &config::Agent) -> Result<Option<String>, Failure> {
    if config.name.is_some() {
        return Ok(config.name.clone());
    }

    let path = config.data_dir.join(NODE_NAME);
    let saved = fault::retry(|| berth_durable::if_exists(fs::read_to_string(&path))).map_err(|error| {
        Failure::other(format!("cannot start the agent: cannot read {}: {error}", path.display()))
    })?;
    Ok(saved.map(|name| name.trim().to_owned()))
}

/// Only logs a failure, because an agent must be able to start on a full disk.
fn save_node_name(config: &config::Agent, name: &str) {
    if let Err(error) = berth_durable::write_private_file(&config.data_dir.join(NODE_NAME), name.as_bytes()) {
        tracing::warn!(%error, "cannot save the node's name; until the next start, it depends on the hostname");
    }
}

/// Returns the resources that the node offers, and the limits on the use of its disk.
fn resource_settings(config: &config::Agent) -> Result<(Capacity, quota::Settings), Failure> {
    let invalid = |reason| Failure::new(Exit::InvalidSpec, None, reason);
    let capacity = Capacity {
        cpu_milli: config.cpu_milli().map_err(invalid)?,
        memory: config.memory_bytes().map_err(invalid)?,
        reserved_cpu_milli: config.reserved_cpu_milli().map_err(invalid)?,
        reserved_memory: config.reserved_memory_bytes().map_err(invalid)?,
        others: config.other_resources().map_err(invalid)?.0,
    };
    let disk = quota::Settings {
        tenant: config.tenant_disk_bytes().map_err(invalid)?,
        reserve: config.disk_reserve_bytes().map_err(invalid)?,
        venv_retention: Some(config.python.retention.get()),
        image_retention: Some(config.image_retention.get()),
        image_bytes_max: Some(config.image_bytes().map_err(invalid)?),
    };
    Ok((capacity, disk))
}

fn network_config(
    config: &config::Agent,
    policy: &config::Policy,
    log: &telemetry::Config,
    node: &str,
    keys: Option<&Credentials>,
    lifetime: TaskLifetime,
    capacity: &Capacity,
) -> Result<network::Config, Failure> {
    // The service proxy authenticates other nodes with certificates. Without one, it listens for them only on
    // the loopback interface, unless the operator has set `insecure`.
    let interface = |is_public| if is_public { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST };
    let may_be_public = keys.is_some() || config.insecure;
    let is_dev = lifetime == TaskLifetime::StopWithAgent;
    let peer_listen = config.proxy_listen.unwrap_or_else(|| (interface(may_be_public), 0).into());
    if !may_be_public && !peer_listen.ip().is_loopback() {
        return Err(Failure::usage(format!(
            "cannot accept other nodes on {peer_listen}: this agent has no certificate; start it with a token from \
             `berth operator join-token agent`, or set `agent.insecure = true`"
        )));
    }

    let publish_ports = policy.without_berth_ports(&policy.publish_ports).into_iter();
    let publish_ports = publish_ports
        .map(|grant| PortGrant { ports: grant.value.0, tenants: grant.tenants.names().cloned() });

    Ok(network::Config {
        node: node.to_owned(),
        data_dir: config.data_dir.canonicalize()?,
        program: std::env::current_exe()?,
        cgroup_root: config.cgroup_root(node),
        keys: keys.map(|keys| std::path::absolute(keys.dir())).transpose()?,
        peer_listen: (!is_dev).then_some(peer_listen),
        advertise: config.proxy_advertise,
        servers: config.servers.clone(),
        publish_address: interface(!is_dev).into(),
        publish_ports: publish_ports.collect(),
        reserved_memory: capacity.reserved_memory_bytes()?,
        firewall: Firewall::new(
            &config.cgroup_root(node),
            blocked_addresses(config),
            policy.cloud_endpoints.clone(),
        ),
        connections_per_tenant: config.proxy_connections,
        log: log.clone(),
        ends_with_agent: is_dev,
    })
}

/// Addresses that tasks must not reach. Unix sockets are omitted, because tasks cannot see them anyway.
fn blocked_addresses(config: &config::Agent) -> Vec<String> {
    let servers = config.servers.iter().filter(|server| !server.starts_with(local_socket::SCHEME)).cloned();
    let listeners = [config.metrics_listen].into_iter().chain(config.proxy_listen);
    servers.chain(listeners.map(|address| address.to_string())).collect()
}

/// Returns the server addresses for an agent, including those that it saved if it has joined a cluster.
pub(crate) fn server_addresses(config: &config::Agent, keys: Option<&Credentials>) -> Vec<String> {
    let saved = keys.map(saved_servers).unwrap_or_default();
    if config.servers == config::Agent::default().servers && !saved.is_empty() {
        return saved;
    }

    // Try the configured servers first, because the saved addresses may predate a move or a restore.
    let fallbacks = saved.into_iter().filter(|server| !config.servers.contains(server));
    config.servers.iter().cloned().chain(fallbacks).collect()
}

async fn serve_metrics(
    address: SocketAddr,
    insecure: bool,
    registry: &Registry,
    health: &Health,
    tasks: &Tasks,
) -> Result<SocketAddr, Failure> {
    let (endpoint, address) = Endpoint::bind(address, insecure, registry.clone(), health.clone())
        .await
        .map_err(|error| startup_error("metrics listener", &error))?;
    tasks.spawn("metrics", OnFailure::StopProcess, endpoint.run(tasks.child_token()));
    Ok(address)
}

/// A cgroup name unique to this process.
pub(crate) fn unique_cgroup_name() -> String {
    let random = IdempotencyKey::random().to_string();
    format!("berth-dev-{}-{}", std::process::id(), &random[..6])
}

/// Unmounts the in-memory secrets directory of the agent with this data directory.
pub(crate) fn unmount_secrets(agent: &Path) {
    berth_executors::secrets::unmount(&agent.join(SECRETS));
}

/// Removes a cgroup named by [`unique_cgroup_name`], once it has no processes. Errors are ignored, because an
/// empty cgroup is harmless.
pub(crate) fn remove_cgroup(name: &str) {
    berth_executors::networks::remove(name);
    let Ok(mounts) = Mounts::read() else { return };
    for mount in mounts.unified.iter().chain(mounts.v1.values()) {
        remove_cgroup_tree(&mount.join(name));
    }
}

/// Removes a cgroup and its descendants, bottom-up. rmdir(2) works on a cgroup without deleting its interface
/// files.
fn remove_cgroup_tree(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup_tree(&entry.path());
        }
    }
    let _ = fs::remove_dir(group);
}

/// Formats a startup error with its chain of causes.
fn startup_error(component: &str, error: &dyn std::error::Error) -> Failure {
    let mut text = format!("cannot start the {component}: {error}");
    let mut cause = error.source();
    while let Some(inner) = cause {
        text.push_str(&format!("\n{inner}"));
        cause = inner.source();
    }
    Failure::other(text)
}

/// Creates and locks an agent's data directory.
fn open_data_dir(path: &Path) -> Result<DataDir, Failure> {
    DataDir::open(path).map_err(|error| {
        let failure = startup_error(AGENT, &error);
        match error {
            datadir::Error::Create { .. } | datadir::Error::Lock { .. } => {
                failure.help("use --data-dir to choose a directory that this user can write to")
            }
            datadir::Error::InUse { .. } => failure,
        }
    })
}
