//! Starts, adopts and configures the proxy process. Every call blocks.
//!
//! The service proxy is a separate process, so that connections survive a restart of the agent. A new agent
//! *adopts* the running proxy if its release and settings are the wanted ones. Otherwise it starts another,
//! which takes over the old one's listeners.
//!
//! `ServiceNetwork` calls `ensure_running` and the `set_` methods about once a second. `Running` remembers
//! what the proxy has been told, so unchanged data is not sent again, and a new proxy receives everything.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use berth_daemon::telemetry::Format;
use berth_executors::cgroups;
use berth_executors::networks::services::route_virtual_ips;
use berth_proxy::{AttemptId, Client, Status, Task};
use berth_shim::process::{Pidfd, Process};
use berth_types::assignment::VirtualIp;
use nix::sys::signal::Signal;
use nix::unistd::geteuid;

use super::error::{Error, NotRunning};
use super::{Config, POLL_INTERVAL, Routes};
use crate::disk::log_failure;
use crate::servers::save_servers;

/// The default port for connections between proxies.
pub const PEER_PORT: u16 = 7074;
/// The subdirectory of the data directory.
pub(crate) const DIR: &str = "proxy";
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The least memory for the proxy's connections, however little the node reserves.
const MEMORY_BYTES_MIN: u64 = 128 << 20;
/// An address that only a default route matches (RFC 5737).
const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), PEER_PORT);

#[derive(Debug)]
pub(super) struct ProxyProcess {
    config: Config,
    dir: PathBuf,
    release: String,
    /// The processes that this agent has started and not yet reaped.
    children: Vec<Child>,
    /// The running proxy, or the reason why there is none.
    running: Result<Running, NotRunning>,
}

/// A proxy process, and what it has been told.
#[derive(Debug)]
struct Running {
    process: Pidfd,
    redirect_port: Option<u16>,
    peer_address: Option<SocketAddr>,
    routes: Option<Arc<Routes>>,
    servers: Vec<String>,
    /// `None` if unknown.
    tasks: Option<BTreeMap<AttemptId, Task>>,
}

impl ProxyProcess {
    pub(super) fn new(config: Config) -> ProxyProcess {
        // The file's time tells apart two builds of one version.
        let modified = fs::metadata(&config.program).map_or(0, |file| file.mtime());
        let release = format!("{}+{modified}", env!("CARGO_PKG_VERSION"));
        let running = Err(NotRunning::NotStarted);
        ProxyProcess { dir: config.data_dir.join(DIR), config, release, children: Vec::new(), running }
    }

    pub(super) fn client(&self) -> Client {
        Client::new(&self.dir)
    }

    fn call<T>(&self, request: impl FnOnce(&Client) -> io::Result<T>) -> Result<T, Error> {
        request(&self.client()).map_err(Error::Unreachable)
    }

    /// Also returns true if that is unknown, because a proxy that is not needed is stopped again.
    pub(super) fn may_have_saved_state(&self) -> bool {
        berth_durable::exists(&self.dir).unwrap_or(true)
    }

    /// Returns the address at which other nodes reach the proxy.
    pub(super) fn peer_address(&self) -> Option<SocketAddr> {
        self.running.as_ref().ok()?.peer_address
    }

    fn running(&mut self) -> Result<&mut Running, NotRunning> {
        self.running.as_mut().map_err(|reason| reason.clone())
    }

    pub(super) fn ensure_running(&mut self) -> Result<(), NotRunning> {
        self.reap_children();
        match &self.running {
            Ok(running) if !running.process.exits_within(Duration::ZERO) => return Ok(()),
            Ok(_) => tracing::warn!("the service proxy has exited; restarting it"),
            Err(_) => {}
        }

        // Try twice. Two agents on one host may both find the default port free, and only one proxy can bind
        // it. The loser's second try sees that the port is taken, and picks another.
        let started = self.adopt_or_start().or_else(|_| self.adopt_or_start());
        self.running = started.map_err(|error| NotRunning::StartFailed(Arc::new(error)));
        self.running().map(drop)
    }

    fn reap_children(&mut self) {
        self.children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    fn adopt_or_start(&mut self) -> io::Result<Running> {
        let found = match self.client().status() {
            Err(error) if Client::is_own_failure(&error) => return Err(error),
            status => status.ok(),
        };
        let wanted = self.proxy_config(found.as_ref())?;
        let status = match found {
            Some(status) if status.config == wanted => status,
            // If the replacement fails, adopt the old proxy. It still forwards traffic and identifies callers
            // by their addresses, so it must keep learning which task has which address.
            Some(old) => self.spawn(&wanted).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot replace the service proxy; it keeps its old release and settings");
                old
            }),
            None => self.spawn(&wanted)?,
        };

        Ok(Running {
            process: Process::from_pid(status.pid.cast_signed())?.open()?,
            redirect_port: status.redirect_address.map(|address| address.port()),
            peer_address: status.peer_address.map(|bound| self.advertised(bound)),
            routes: None,
            servers: Vec::new(),
            tasks: None,
        })
    }

    fn proxy_config(&self, running: Option<&Status>) -> io::Result<berth_proxy::Config> {
        let config = &self.config;
        let has_names = geteuid().is_root()
            && match route_virtual_ips() {
                Ok(()) => true,
                Err(error) if berth_shim::fault::is_node_error(&error) => {
                    return Err(io::Error::other(error));
                }
                Err(error) => {
                    tracing::warn!(%error, "tasks cannot reach services by name");
                    false
                }
            };

        let current = running.and_then(|status| status.config.peer_listen);
        let peer_listen = config.peer_listen.map(|listen| choose_peer_listen(listen, current));

        Ok(berth_proxy::Config {
            dir: self.dir.clone(),
            node: config.node.clone(),
            release: self.release.clone(),
            keys: config.keys.clone(),
            redirect_listen: has_names.then(|| (VirtualIp::PROXY.address(), 0).into()),
            peer_listen,
            publish_address: config.publish_address,
            publish_ports: config.publish_ports.clone(),
            connections_per_tenant: config.connections_per_tenant,
            memory_bytes: (config.reserved_memory / 2).max(MEMORY_BYTES_MIN),
            exit_with_stdin: config.ends_with_agent,
        })
    }

    /// Starts a proxy, which takes over from a running one, and waits until it answers.
    fn spawn(&mut self, wanted: &berth_proxy::Config) -> io::Result<Status> {
        let mut command = Command::new(&self.config.program);
        command.args(wanted.arguments()?).current_dir("/").process_group(0);
        let format = match self.config.log.format {
            Format::Text => "text",
            Format::Json => "json",
        };
        command.env("BERTH_LOG_FILTER", &self.config.log.filter).env("BERTH_LOG_FORMAT", format);

        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        if !self.config.ends_with_agent {
            cgroups::move_to_shims(&self.config.cgroup_root, child.id());
        }

        let started = Instant::now();
        while child.try_wait()?.is_none() && started.elapsed() < START_TIMEOUT {
            if let Ok(status) = self.client().status()
                && status.pid == child.id()
            {
                self.children.push(child);
                return Ok(status);
            }
            thread::sleep(POLL_INTERVAL);
        }

        child.kill()?;
        Err(io::Error::other(format!("it ended with {}; see the agent's log", child.wait()?)))
    }

    /// Returns the address for other nodes. Its IP address is the configured one, or else the one that the proxy is
    /// bound to, or else the one from which this host reaches the servers.
    fn advertised(&self, bound: SocketAddr) -> SocketAddr {
        let detect = || {
            let servers =
                self.config.servers.iter().filter_map(|server| server.to_socket_addrs().ok()).flatten();
            let remote =
                servers.filter(|server| !server.ip().is_loopback() && (server.is_ipv4() || bound.is_ipv6()));
            remote.chain([ELSEWHERE]).find_map(source_toward)
        };

        let listening = if bound.ip().is_unspecified() { None } else { Some(bound.ip()) };
        let ip = self.config.advertise.or(listening).or_else(detect);
        SocketAddr::new(ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), bound.port())
    }

    pub(super) fn set_routes(&mut self, routes: &Arc<Routes>) -> Result<(), Error> {
        if self.running()?.routes.as_ref().is_none_or(|sent| !Arc::ptr_eq(sent, routes)) {
            self.call(|client| client.set_table(routes.table()))?;
            self.running()?.routes = Some(Arc::clone(routes));
        }
        Ok(())
    }

    pub(super) fn set_servers(&mut self, servers: Vec<String>) -> Result<(), Error> {
        if self.running()?.servers != servers {
            save_servers(&self.dir, &servers).map_err(Error::SaveServers)?;
            self.running()?.servers = servers;
        }
        Ok(())
    }

    pub(super) fn set_tasks(&mut self, tasks: Vec<Task>) -> Result<(), Error> {
        let wanted: BTreeMap<AttemptId, Task> =
            tasks.iter().map(|task| (task.attempt, task.clone())).collect();

        // Taking the tasks leaves them unknown if the call fails, so that the next call sends them again.
        let known = self.running()?.tasks.take();
        if known.is_none_or(|known| known != wanted) {
            self.call(|client| client.set_tasks(tasks))?;
        }
        self.running()?.tasks = Some(wanted);
        self.ensure_redirected()
    }

    pub(super) fn add_task(&mut self, task: Task) -> Result<(), Error> {
        if task.address.is_some() {
            self.ensure_redirected()?;
        }

        // If the call fails, the proxy's tasks stay unknown, so `set_tasks` sends all of them again.
        let mut known = self.running()?.tasks.take();
        self.call(|client| client.add_task(task.clone()))?;
        if let Some(known) = &mut known {
            known.insert(task.attempt, task);
        }
        self.running()?.tasks = known;
        Ok(())
    }

    /// Makes the proxy forget an attempt, and kills the proxy if that fails. Otherwise the next task with the
    /// same IP address could be taken for this attempt, and reach its tenant's services.
    pub(super) fn remove_task(&mut self, attempt: AttemptId) {
        let removed = self.call(|client| client.remove_task(attempt));
        let Ok(running) = &mut self.running else { return };
        if let Some(known) = &mut running.tasks {
            known.remove(&attempt);
        }

        if let Err(error) = removed {
            tracing::error!(%error, "cannot remove a task from the service proxy; restarting the proxy");
            self.kill();
        }
    }

    /// Kills the proxy, so that [`ProxyProcess::ensure_running`] starts another.
    pub(super) fn kill(&self) {
        if let Ok(running) = &self.running {
            // This fails only if the process has exited already.
            let _ = running.process.signal(Signal::SIGKILL as i32);
        }
    }

    fn ensure_redirected(&mut self) -> Result<(), Error> {
        if let Some(port) = self.running()?.redirect_port {
            self.config.firewall.redirect(port)?;
        }
        Ok(())
    }

    /// Stops the proxy, and removes its saved routes and its firewall rules.
    pub(super) fn stop(&mut self) {
        self.config.firewall.remove_redirect();
        if let Ok(running) = std::mem::replace(&mut self.running, Err(NotRunning::Stopped)) {
            if self.client().stop().is_err() {
                let _ = running.process.signal(Signal::SIGKILL as i32);
            }
            running.process.exits_within(START_TIMEOUT);
        }
        self.reap_children();
        log_failure(fs::remove_dir_all(&self.dir), "remove", &self.dir);
    }
}

/// Replaces port 0 with [`PEER_PORT`] if that is available. `current` is the setting of the running proxy.
fn choose_peer_listen(configured: SocketAddr, current: Option<SocketAddr>) -> SocketAddr {
    if configured.port() != 0 || current == Some(configured) {
        return configured;
    }

    let default = SocketAddr::new(configured.ip(), PEER_PORT);
    let is_available = current == Some(default) || TcpListener::bind(default).is_ok();
    if is_available { default } else { configured }
}

/// Returns the address from which this host reaches `target`. Connecting a UDP socket sends nothing.
fn source_toward(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
