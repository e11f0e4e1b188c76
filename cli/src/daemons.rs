//! Turns the configuration of this program into that of a server or an agent. No other module does.
//!
//! Both run as tasks of the given group, and end when the group's token is cancelled.

mod executors;
pub(crate) mod join;
pub(crate) mod web_ui;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_agent::disk::quota;
use berth_agent::disk::retention::Retention;
use berth_agent::inventory::{Capacity, SharedDir};
use berth_agent::runtime::{self, Parts, SecretClient, executor_events};
use berth_client::{JoinedServer, Keys, RequestKey};
use berth_daemon::datadir::{self, DataDir};
use berth_daemon::metrics::{Endpoint, Health, Registry, Status};
use berth_daemon::open_files;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_executors::cgroups::Mounts;
use berth_executors::secrets::Secrets;
use berth_proto::bearer::{self, Bearer};
use berth_raft::node::FOUNDED;
use berth_scheduler::config::{self as scheduler, Birth, KEYS};
use berth_scheduler::leader;
use berth_scheduler::raft_log::rate_limit::Pace;
use berth_scheduler::server::Server;
use berth_shim::process::Process;
use berth_tls::Dialer;
use berth_types::id::ClusterId;
use tokio_util::sync::CancellationToken;

use self::executors::Maker;
use crate::args::global::TOKEN_VARIABLE;
use crate::config;
use crate::daemons::join::JoinToken;
use crate::failure::Failure;
use crate::failure::exit::Exit;

/// How often an agent asks where the servers are, and looks whether its certificate is old.
const LOOK_AT_KEYS_EVERY: Duration = Duration::from_secs(60);
/// Where the agent keeps the secrets of its tasks in memory, in its data directory.
const SECRETS: &str = "secrets";
/// The name of the agent's part in its health report.
const AGENT: &str = "agent";

/// A server that has started and answers requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartedServer {
    /// The address for clients and agents, with the real port.
    pub(crate) clients: SocketAddr,
    /// The address of `/metrics`.
    pub(crate) metrics: SocketAddr,
}

/// An agent that has opened its data directory and connects to its servers.
#[derive(Debug)]
pub(crate) struct StartedAgent {
    pub(crate) name: String,
    /// The address of `/metrics`.
    pub(crate) metrics: SocketAddr,
    /// Warnings for people about missing isolation of tasks on this machine, one line each.
    pub(crate) missing: Vec<String>,
    // Held until the end, because it locks the directory.
    _data_dir: DataDir,
}

/// What happens to tasks when their agent ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TasksOfAgent {
    /// The tasks continue. The agent finds them at its next start.
    Outlive,
    /// The tasks are stopped. After a kill -9 of the agent, their shims stop them within 10 s.
    EndWithIt,
}

/// Starts a server. Returns once the server listens.
pub(crate) async fn start_server(config: &config::Server, tasks: &Tasks) -> Result<StartedServer, Failure> {
    open_files::raise()?;
    let (registry, health) = (Registry::new(), Health::new());
    let listen = config.metrics_listen;
    let metrics = match serve_metrics(
        listen,
        config.metrics_public || config.insecure,
        &registry,
        &health,
        tasks,
    )
    .await
    {
        Ok(metrics) => metrics,
        Err(failure) => return Err(in_use(&config.data_dir).unwrap_or(failure)),
    };
    let keys = config.data_dir.join(KEYS);
    let known = config.data_dir.join(FOUNDED).exists().then_some(config.id);
    let address = config.peer_listen.to_string();
    let joined = join::server(&keys, &address, known, config.join.as_deref()).await?;
    let settings = scheduler::Config {
        data_dir: config.data_dir.clone(),
        listen: config.listen,
        socket: Some(config.socket.clone()),
        advertise: config.advertise.clone(),
        peer_listen: config.peer_listen,
        insecure: config.insecure,
        make_keys: config.make_keys,
        birth: birth(config, joined)?,
        leader: leader::Config::default(),
        raft: config.raft().map_err(|why| Failure::usage(format!("server.election_timeout: {why}")))?,
        pace: Pace::default(),
        channels: config.channels.clone(),
        providers: config.providers.clone(),
        page_url: config.page_url.clone(),
        logs: config.logs().map_err(|(key, why)| Failure::usage(format!("{key}: {why}")))?,
    };
    let server =
        Server::start(settings, tasks, &registry, &health).await.map_err(|error| cannot("server", &error))?;
    let clients = server.address();
    tasks.spawn("server", OnFailure::StopProcess, server.ended());
    Ok(StartedServer { clients, metrics })
}

/// A second start of the same server also fails at its ports. The error about the data directory is more
/// helpful, so look for it first.
fn in_use(data_dir: &Path) -> Option<Failure> {
    if !data_dir.is_dir() {
        return None;
    }
    let error =
        DataDir::open(data_dir).err().filter(|error| matches!(error, datadir::Error::InUse { .. }))?;
    Some(cannot("server", &error))
}

fn birth(config: &config::Server, joined: Option<JoinedServer>) -> Result<Birth, Failure> {
    if let Some(JoinedServer { cluster_id, id, members }) = joined {
        let cluster = cluster_id
            .parse()
            .map_err(|error| Failure::other(format!("`{cluster_id}` is not the id of a cluster: {error}")))?;
        return Ok(Birth::Join { id, cluster, members });
    }
    let members = config::members(config).map_err(|why| Failure::new(Exit::InvalidSpec, None, why))?;
    let (id, cluster) = (config.id, config.cluster.clone());
    Ok(match config.join.as_ref().filter(|join| JoinToken::parse(join).is_none()) {
        Some(joined) => {
            let cluster: ClusterId = joined.parse().map_err(|error| {
                Failure::new(
                    Exit::InvalidSpec,
                    None,
                    format!("`{joined}` is not the id of a cluster: {error}"),
                )
            })?;
            Birth::Join { id, cluster, members }
        }
        None if config.members.is_empty() => Birth::Alone { cluster },
        None => Birth::Together { cluster, id, members },
    })
}

/// Starts an agent. Returns once the agent is set up, even if no server answers.
pub(crate) async fn start_agent(
    (config, policy): (&config::Agent, &config::Policy),
    lifetime: TasksOfAgent,
    tasks: &Tasks,
) -> Result<StartedAgent, Failure> {
    let (registry, health) = (Registry::new(), Health::new());
    // Open the directory first. A second start then reports that the directory is in use, not a port.
    let data_dir = DataDir::open(&config.data_dir).map_err(|error| cannot(AGENT, &error))?;
    let listen = config.metrics_listen;
    let metrics =
        serve_metrics(listen, config.metrics_public || config.insecure, &registry, &health, tasks).await?;
    let name = match &config.name {
        Some(name) => name.clone(),
        None => host_name()?,
    };
    let keys = join::agent(&data_dir.path().join(KEYS), &name, config.join.as_deref()).await?;
    let (servers, dialer) = way(config, keys.as_ref())?;
    if let Some((keys, _)) = keys {
        tasks.spawn(
            "keys",
            OnFailure::Log,
            renew_keys(keys, data_dir.path().join(KEYS), name.clone(), tasks.token()),
        );
    }
    let config = &config::Agent { servers: servers.clone(), ..config.clone() };
    let wrong = |why| Failure::new(Exit::InvalidSpec, None, why);
    let capacity = Capacity {
        cpu_milli: config.cpu_milli().map_err(wrong)?,
        memory: config.memory_bytes().map_err(wrong)?,
        reserved_cpu_milli: config.reserved_cpu_milli().map_err(wrong)?,
        reserved_memory: config.reserved_memory_bytes().map_err(wrong)?,
        others: config.other_resources().map_err(wrong)?.0,
    };
    let disk = quota::Settings {
        tenant: config.tenant_disk_bytes().map_err(wrong)?,
        reserve: config.disk_reserve_bytes().map_err(wrong)?,
    };
    let line = SecretClient::new(tokio::runtime::Handle::current());
    let settings = runtime::Config {
        capacity,
        attributes: config.all_attributes().into_iter().chain(policy.attributes()).collect(),
        shared_dir: config
            .shared_dir
            .clone()
            .map(|path| SharedDir { path, name: config.shared_name.clone() }),
        retention: Retention {
            keep: config.keep_logs.millis(),
            keep_failed: config.keep_failed_logs.millis(),
            ..Retention::default()
        },
        // `berth dev` serves one person.
        disk: (lifetime != TasksOfAgent::EndWithIt).then_some(disk),
        stop_tasks_at_end: lifetime == TasksOfAgent::EndWithIt,
        bearer: Bearer::new(token(config)?.as_deref()).map_err(|error| of_token(error.to_string()))?,
        dialer,
        secrets: Some(line.clone()),
        ..runtime::Config::new(name.clone(), servers, data_dir.path())
    };
    let (sink, events) = executor_events();
    let secrets = std::path::absolute(data_dir.path().join(SECRETS))?;
    let secrets = Secrets::new(secrets, Some(Arc::new(line)));
    let journal = runtime::identity(data_dir.path()).map_err(|error| cannot(AGENT, &error))?;
    let end_with = match lifetime {
        TasksOfAgent::EndWithIt => Some(Process::this()?),
        TasksOfAgent::Outlive => None,
    };
    let maker = Maker::new((config, policy), &name, (journal, secrets, end_with), sink)?;
    let executors = maker.make_all(config);
    let missing = executors::missing(&executors);
    let retired = Box::new(move |kind| Some(maker.make(kind)));
    let parts = Parts { executors, retired, events, registry };
    // The start blocks: it reads files and looks for earlier attempts.
    tokio::task::block_in_place(|| runtime::start(settings, parts, tasks))
        .map_err(|error| cannot(AGENT, &error))?;
    health.report(AGENT, Status::Ready);
    Ok(StartedAgent { name, metrics, missing, _data_dir: data_dir })
}

/// Where an agent finds its servers, and how it connects to them. An agent that has joined knows its servers.
fn way(
    config: &config::Agent,
    joined: Option<&(Arc<Keys>, Vec<String>)>,
) -> Result<(Vec<String>, Dialer), Failure> {
    let is_told = config.servers != config::Agent::default().servers;
    if let Some((keys, known)) = joined {
        // The server of its own machine knows an agent in any case. The others are for the time when that is down.
        let told = if is_told { config.servers.clone() } else { Vec::new() };
        let known = known.iter().filter(|server| !told.contains(server)).cloned();
        let servers = told.iter().cloned().chain(known).collect();
        return Ok((servers, Dialer::trusting(keys.fingerprint(), Some(keys))?));
    }
    let token = token(config)?;
    let dialer = match token.as_deref().and_then(|token| bearer::parts(token).1) {
        Some(authority) => {
            let authority =
                authority.parse().map_err(|_| of_token("it is damaged after the dot".to_owned()))?;
            Dialer::trusting(authority, None)?
        }
        None => Dialer::Plain,
    };
    Ok((config.servers.clone(), dialer))
}

/// Renews the certificate of an agent before it ends.
async fn renew_keys(keys: Arc<Keys>, dir: PathBuf, node: String, stop: CancellationToken) {
    loop {
        if let Err(failure) = join::renew(&keys, &dir, &node).await {
            tracing::warn!(reason = failure.in_short(), "the agent's certificate cannot be renewed now");
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOOK_AT_KEYS_EVERY) => {}
        }
    }
}

fn of_token(why: String) -> Failure {
    Failure::new(Exit::InvalidSpec, None, format!("the agent's token: {why}"))
}

/// The token in a file, which only this user may read, or else that of `BERTH_TOKEN`.
fn token(config: &config::Agent) -> Result<Option<String>, Failure> {
    let Some(path) = &config.token_file else {
        return Ok(std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.is_empty()));
    };
    let at = |error: std::io::Error| of_token(format!("{}: {error}", path.display()));
    if fs::metadata(path).map_err(at)?.permissions().mode() & 0o077 != 0 {
        let why = format!("others can read {}", path.display());
        return Err(of_token(why).help(format!("chmod 600 {}", path.display())));
    }
    Ok(Some(fs::read_to_string(path).map_err(at)?.trim().to_owned()))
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
        .map_err(|error| cannot("metrics listener", &error))?;
    tasks.spawn("metrics", OnFailure::StopProcess, endpoint.run(tasks.child_token()));
    Ok(address)
}

/// The host's name up to the first dot. Characters that a node's name may not have are replaced by `-`.
fn host_name() -> Result<String, Failure> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname")?;
    let first = name.trim().split('.').next().unwrap_or_default();
    let fits = |c: char| if c.is_ascii_alphanumeric() || c == '-' || c == '_' { c } else { '-' };
    Ok(first.chars().map(fits).collect())
}

/// A control group for this process only.
pub(crate) fn cgroup_of_this_process() -> String {
    let random = RequestKey::random().to_string();
    format!("berth-dev-{}-{}", std::process::id(), &random[..6])
}

/// Gives back the memory in which an agent in this directory has kept secrets.
pub(crate) fn forget_secrets(agent: &Path) {
    berth_executors::secrets::unmount(&agent.join(SECRETS));
}

/// Removes the control group that [`cgroup_of_this_process`] named, once no process runs in it. Ignores
/// errors, because an empty group does no harm.
pub(crate) fn remove_cgroup(name: &str) {
    berth_executors::networks::remove(name);
    let Ok(mounts) = Mounts::read() else { return };
    for mount in mounts.unified.iter().chain(mounts.v1.values()) {
        remove_groups(&mount.join(name));
    }
}

/// Removes a control group after the groups below it. A group is removed like an empty directory; the files
/// in it need not be deleted.
fn remove_groups(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_groups(&entry.path());
        }
    }
    let _ = fs::remove_dir(group);
}

/// Describes an error with all its causes.
fn cannot(what: &str, error: &dyn std::error::Error) -> Failure {
    let mut text = format!("the {what} cannot start: {error}");
    let mut cause = error.source();
    while let Some(inner) = cause {
        text.push_str(&format!("\n{inner}"));
        cause = inner.source();
    }
    Failure::other(text)
}
