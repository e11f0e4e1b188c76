//! The exec executor: runs attempts as local processes or containers, each supervised by a shim.
//!
//! ```text
//! start --> launcher threads: slot, order.rec, spawn -----------\
//! stop, remove, recover ---------------------------------------> watcher thread --> Started, Ended
//!                                  shims' pipes and pidfds -----/
//! ```
//!
//! The disk and the kernel are the source of truth for an attempt: `order.rec` and its lock, `run.rec`,
//! `exit.rec` and the cgroup. In-memory state is only an index. This crate runs no code between fork and
//! exec, so spawning a shim is fast regardless of the agent's size.
//!
//! An attempt is one execution of a task. A shim is a supervisor process that outlives the agent. It holds a
//! lock on the launch spec `order.rec`, and records the start in `run.rec` and the result in `exit.rec`. A
//! slot is the cgroups, network, shim and sandbox in which the attempts of one run follow each other.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use berth_shim::cache::Lease;
use berth_shim::cgroup::CgroupSet;
use berth_shim::fault;
use berth_shim::process::{Process, boot_id};
use berth_shim::project::SPARE_COPIES_DIR;
use berth_shim::record::{EXIT_FILE, LaunchSpec, LogSizes, RUN_FILE, Record, RunRecord};
use berth_shim::supervisor::fork_server::ForkServer;
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;
use futures_util::future::BoxFuture;

use crate::cgroups::{self, Cgroups};
use crate::devices::Devices;
use crate::discovery::Registry;
use crate::executor::exit::UnreadableDirs;
use crate::executor::{BoxError, EventSink, Executor, Health, Kind, Launch, PublishedPort, Recovered};
use crate::images::store::UnpackedImage;
use crate::inspect::Inspector;
use crate::networks::{self, Firewall};
use crate::policy::Policy;
use crate::secrets::Secrets;
use crate::{cleanup, container};

use identities::Identities;
use inspect::ExecInspector;
use isolation::Isolation;
use launch_queue::LaunchQueue;
use launcher::Launcher;
pub use python::PythonConfig;
use python::PythonTasks;
use request::{QueuedLaunch, Request, WatcherHandle};
use slots::Slots;
use straggler::StuckCount;
use watcher::Watcher;

mod egress;
mod endpoint;
mod identities;
mod launch_queue;
mod slots;
mod inspect;
mod isolation;
mod launcher;
mod lost;
mod python;
mod read_grants;
mod recovery;
mod references;
mod request;
mod straggler;
mod watcher;

/// Capacity of the queue of orphaned cgroups to kill. Entries that do not fit are dropped, and the next scan
/// finds them again.
const ORPHAN_QUEUE_CAPACITY: usize = 64;
/// The attempt name under which the self-test takes a cgroup and a network.
const SELF_TEST: &str = "trial";
/// Maximum time to wait for an orphaned cgroup to become empty after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for the idle slots to end when the agent stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How many starts a tenant may have in progress, per launcher thread. The start of a short task is in
/// progress until its result is on disk.
const STARTS_PER_LAUNCHER: usize = 4;

/// The reason why the host has failed its self-test.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Cgroup(#[from] cgroups::Error),
    #[error("cannot create a task network: {0}")]
    Network(#[from] networks::Error),
    #[error(transparent)]
    Probe(#[from] isolation::Error),
    #[error("cannot create a sandbox ({0}); check the host's limits on processes and mounts")]
    Sandbox(String),
    /// The isolation is still unknown, for the reason that the message gives.
    #[error("{0}")]
    Inconclusive(String),
    #[error(transparent)]
    Record(io::Error),
}

/// The requested level of isolation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationChoice {
    /// The strongest isolation that this host and user support.
    Best,
    /// No isolation: plain child processes, as for an unprivileged agent.
    Plain,
}

#[derive(Debug, Clone)]
pub struct Config {
    /// The binary that acts as a shim when its first argument is `__shim`: `berth` itself.
    pub shim_program: PathBuf,
    /// The `berth-transfer` binary, if it is installed.
    pub transfer_program: Option<PathBuf>,
    /// The agent's root cgroup relative to the mount point, such as `berth`. It must be unique among the
    /// agents on a host.
    pub cgroup_root: String,
    pub isolation: IsolationChoice,
    /// An empty directory on which each task mounts its own root file system. These mounts are invisible to
    /// other tasks.
    pub root_dir: PathBuf,
    pub policy: Policy,
    pub devices: Devices,
    /// Parent directory of the volumes.
    pub volumes: PathBuf,
    /// Directory that holds the files uploaded with job specs.
    pub uploads: PathBuf,
    pub python: PythonConfig,
    pub secrets: Secrets,
    /// Connects tasks to services. `None` leaves them without names.
    pub registry: Option<Arc<dyn Registry>>,
    pub firewall: Arc<Firewall>,
    /// If set, all tasks are stopped when the given process exits. Used by `berth dev`.
    pub end_with: Option<Process>,
    /// Soft `RLIMIT_NOFILE` for tasks. `None` inherits this process's limit.
    pub open_files: Option<u64>,
    pub log: LogSizes,
    /// Number of launcher threads. Two per core are enough.
    pub launchers: usize,
}

/// State shared by the executor's threads.
#[derive(Debug)]
struct Host {
    config: Config,
    /// Replaced only while it is unusable or the executor is idle, so a launch never sees it change.
    isolation: Mutex<Arc<Isolation>>,
    /// The network of each recovered slot, while the node has no pool of networks to hand them to.
    recovered_networks: Mutex<HashMap<String, PathBuf>>,
    unreadable: UnreadableDirs,
    boot_id: String,
    stuck: StuckCount,
    /// The fork server, which spawns shims faster than this process can. `None` if it is unavailable.
    fork_server: Option<ForkServer>,
    slots: Slots,
    launches: LaunchQueue,
    identities: Identities,
    references: references::References,
    python: PythonTasks,
    /// The containers that have been launched and not yet removed.
    containers: Mutex<HashMap<AttemptHandle, LiveContainer>>,
}

#[derive(Debug)]
struct LiveContainer {
    ports: Vec<PublishedPort>,
    /// Keeps the layers in the cache until the shim has locked them too.
    _layers: Vec<Lease>,
}

impl Host {
    fn containers(&self) -> MutexGuard<'_, HashMap<AttemptHandle, LiveContainer>> {
        lock(&self.containers)
    }

    fn isolation(&self) -> Arc<Isolation> {
        Arc::clone(&lock(&self.isolation))
    }

    /// Remembers an attempt if it is a container.
    fn add_container(&self, spec: &LaunchSpec, image: Option<UnpackedImage>) {
        if let Some(container) = spec.container() {
            let ports = container::ports::published(&container.ports);
            let layers = image.map(|image| image.layers).unwrap_or_default();
            self.containers().insert(AttemptHandle(spec.attempt), LiveContainer { ports, _layers: layers });
        }
    }

    fn published_ports(&self, attempt: AttemptHandle) -> Vec<PublishedPort> {
        self.containers().get(&attempt).map(|container| container.ports.clone()).unwrap_or_default()
    }

    /// Returns the cgroups of the slot that an attempt holds.
    fn groups_of(&self, attempt_name: &str) -> Option<CgroupSet> {
        let cgroups = self.cgroups()?;
        let slot = self.slots.held_by(attempt_name)?;
        Some(cgroups.groups(&slot.name))
    }

    fn end_slot(&self, attempt_name: &str) {
        if let Some(slot) = self.slots.end(attempt_name) {
            self.remove_slot(&slot);
        }
    }

    fn remove_ended_slots(&self) {
        for slot in self.slots.ending() {
            self.remove_slot(&slot);
        }
    }

    /// Removes the cgroups of an ending slot and releases its network, unless it still has processes.
    fn remove_slot(&self, name: &str) {
        match self.cgroups().map_or(Ok(true), |cgroups| cgroups.remove(name)) {
            Ok(true) => self.isolation().networks.iter().for_each(|networks| networks.release(name)),
            // The slot stays among the ending ones, whose removal is repeated.
            Ok(false) => return,
            Err(error) if fault::is_node_error(&error) => {
                return tracing::debug!(name, %error, "cannot remove cgroup");
            }
            Err(error) => tracing::error!(name, %error, "cannot remove cgroup"),
        }
        self.slots.forget(name);
    }

    /// Returns the agent's cgroup manager, or `None` if cgroups are unavailable.
    fn cgroups(&self) -> Option<Arc<Cgroups>> {
        self.isolation().cgroups.clone()
    }
}

/// Why the sandbox can run no image, as a clause that follows "because".
#[derive(Debug, Clone)]
pub(crate) enum Obstacle {
    /// The host lacks or denies a feature, so containers go to the Docker engine.
    Lacking(String),
    /// A probe has met a node error, so no runtime can be chosen until another probe has a result.
    Unknown(String),
}

impl Obstacle {
    pub(crate) fn new(reason: String, is_node_error: bool) -> Obstacle {
        if is_node_error { Obstacle::Unknown(reason) } else { Obstacle::Lacking(reason) }
    }
}

/// Runs attempts as local processes.
#[derive(Debug)]
pub struct ExecExecutor {
    host: Arc<Host>,
    /// Why the boot ID is unknown. Without it, no attempt can be started or recovered.
    boot_error: Option<String>,
    watcher: WatcherHandle,
    orphans: SyncSender<String>,
    /// Names of all attempts that have not been removed yet.
    known: HashMap<AttemptHandle, String>,
    /// The lock on the agent's root cgroup, once acquired.
    ownership: Option<File>,
}

impl ExecExecutor {
    /// Probes the available isolation and starts the threads. Dropping the executor stops the threads but not
    /// the tasks.
    pub fn new(config: Config, sink: EventSink) -> ExecExecutor {
        let isolation = Isolation::probe(&config);
        let boot_id = fault::retry(boot_id);
        let boot_error = boot_id
            .as_ref()
            .err()
            .map(|error| format!("cannot read /proc: {error}; check that it is mounted"));

        let launchers = config.launchers.max(1);
        let fork_server = fault::retry_briefly(|| ForkServer::start(&config.shim_program))
            .inspect_err(
                |error| tracing::warn!(%error, "cannot start the fork server; tasks will start more slowly"),
            )
            .ok();
        let host = Arc::new(Host {
            python: PythonTasks::new(config.python.clone(), config.policy.search_path()),
            identities: Identities::new(&config.policy, config.transfer_program.clone()),
            references: references::References::default(),
            config,
            isolation: Mutex::new(Arc::new(isolation)),
            recovered_networks: Mutex::default(),
            unreadable: UnreadableDirs::default(),
            boot_id: boot_id.unwrap_or_default(),
            stuck: StuckCount::default(),
            fork_server,
            slots: Slots::default(),
            launches: LaunchQueue::new(launchers * STARTS_PER_LAUNCHER),
            containers: Mutex::default(),
        });

        let (watcher, handle) = Watcher::new(Arc::clone(&host), sink);
        spawn("exec-watch", move || watcher.run());
        for number in 0..launchers {
            let launcher = Launcher::new(Arc::clone(&host), handle.clone());
            spawn(&format!("exec-launch-{number}"), move || launcher.run());
        }

        if !host.config.policy.identities.is_empty() {
            let host = Arc::downgrade(&host);
            spawn("exec-tokens", move || identities::renew_tokens(&host));
        }

        let (orphans, queue) = sync_channel(ORPHAN_QUEUE_CAPACITY);
        let orphan_host = Arc::clone(&host);
        spawn("exec-orphans", move || orphan_host.kill_orphans(&queue));

        ExecExecutor { host, boot_error, watcher: handle, orphans, known: HashMap::new(), ownership: None }
    }

    /// Returns true if the host lacks a feature that this executor would use.
    pub(crate) fn is_degraded(&self) -> bool {
        self.host.isolation().is_degraded(&self.host.config)
    }

    /// Returns true if no attempt and no slot depends on the current isolation.
    pub(crate) fn is_idle(&self) -> bool {
        self.known.is_empty() && self.host.slots.names().is_empty()
    }

    /// Prepares for running images. Returns why that is impossible.
    pub(crate) fn container_obstacle(&self) -> Option<Obstacle> {
        let isolation = self.host.isolation();
        if !nix::unistd::geteuid().is_root() {
            return Some(Obstacle::Lacking("the agent does not run as root".to_owned()));
        }
        if let Health::Unavailable { reason } = self.health() {
            return Some(Obstacle::new(format!("it is unavailable: {reason}"), isolation.is_inconclusive));
        }
        if !isolation.sandbox || isolation.cgroups.is_none() {
            return Some(Obstacle::Lacking(format!(
                "the host lacks namespaces or cgroups ({})",
                isolation.detail
            )));
        }

        let error = launcher::install_init(&self.host.config).err()?;
        let reason = format!("the init for containers cannot be written: {error}");
        Some(Obstacle::new(reason, fault::is_node_error(&error)))
    }

    /// Like [`Executor::start`], for a `container` task.
    pub(crate) fn start_container(&mut self, launch: Launch, image: UnpackedImage) {
        self.enqueue(launch, Some(image));
    }

    fn enqueue(&mut self, launch: Launch, image: Option<UnpackedImage>) {
        if self.known.contains_key(&launch.attempt) {
            self.watcher.send(Request::RejectDuplicate { attempt: launch.attempt });
            return;
        }

        self.known.insert(launch.attempt, launch.name.clone());
        self.host.launches.push(QueuedLaunch { image, ..self.watcher.expect(launch) });
    }

    /// Returns `true` if this executor has exclusive ownership of the root cgroup, so that any unknown cgroup
    /// in it is an orphan. The lock is held until the executor is dropped. It stops a second agent with the
    /// same name on this host from touching the first agent's attempts.
    fn owns_cgroups(&mut self) -> bool {
        if self.ownership.is_none()
            && let Some(cgroups) = self.host.cgroups()
        {
            match fault::retry_briefly(|| cgroups.lock()) {
                Ok(ownership) => self.ownership = ownership,
                // Nothing is removed without the lock, and the next sweep asks again.
                Err(error) => tracing::warn!(%error, "cannot lock the node's cgroups"),
            }
        }
        self.ownership.is_some()
    }

    /// Removes what the idle slots of a previous agent process have left. Their shims have exited with it.
    fn remove_unused_slots(&mut self) {
        for name in self.orphans() {
            self.host.remove_slot(&name);
        }

        let spare_copies = self.host.config.root_dir.with_file_name(SPARE_COPIES_DIR);
        cleanup::remove_dir_all(&spare_copies);
    }
}

impl Host {
    /// Probes a host again that is unusable, or that is degraded and idle.
    fn probe_again(&self) {
        let previous = self.isolation();
        let isolation = Isolation::probe_again(&self.config, &previous);
        if !isolation.replaces(&previous) {
            return;
        }

        if let (None, Some(networks)) = (&previous.networks, &isolation.networks) {
            let slots = self.slots.names();
            let mut used = std::mem::take(&mut *lock(&self.recovered_networks));
            used.retain(|slot, _| slots.contains(slot));
            networks.recover(used);
        }

        if isolation.unusable.is_none() {
            tracing::info!(isolation = isolation.detail, "the node can run tasks with this isolation now");
        }
        *lock(&self.isolation) = Arc::new(isolation);
    }

    /// Settles whether this host has cgroups, without which recovery would overlook an attempt's processes.
    fn find_cgroups(&self) -> io::Result<()> {
        if !self.isolation().is_inconclusive || self.config.isolation == IsolationChoice::Plain {
            return Ok(());
        }

        fault::retry(|| match self.cgroups() {
            Some(_) => Ok(()),
            None => {
                self.probe_again();
                self.isolation().cgroup_error.map_or(Ok(()), Err)
            }
        })
        .map_err(|errno| fault::with_context("cannot find the node's cgroups", errno.into()))
    }

    /// Creates and removes a cgroup, a network and a sandbox, if tasks on this host get them.
    fn self_test(&self) -> Result<(), Error> {
        self.unreadable.read_again(recovery::shim_state).map_err(Error::Record)?;

        if self.isolation().unusable.is_some() {
            self.probe_again();
        }
        let isolation = self.isolation();
        match &isolation.unusable {
            Some(reason) if isolation.is_inconclusive => return Err(Error::Inconclusive(reason.clone())),
            // The host is in order, but lacks a feature. The executor's health says which.
            Some(_) => return Ok(()),
            None => {}
        }

        if let Some(cgroups) = self.cgroups() {
            let limits =
                cgroups::CgroupLimits { cpu_milli: 100, cpu_max: None, memory_max: None, pids_max: 1 };
            // An earlier self-test may have failed to remove it.
            cgroups.remove(SELF_TEST)?;
            cgroups.create(SELF_TEST, &limits)?;
            cgroups.remove(SELF_TEST)?;
        }

        if let Some(networks) = &isolation.networks {
            networks.acquire(SELF_TEST, "", None)?;
            networks.release(SELF_TEST);
        }

        let probe_cgroup = self.cgroups().and_then(|cgroups| cgroups.probe_cgroup());
        let (probe, failed_call) = isolation::run_probe(&self.config, probe_cgroup)?;
        if isolation.sandbox && !probe.sandbox {
            return Err(Error::Sandbox(failed_call));
        }
        Ok(())
    }

    /// Kills the processes of orphaned cgroups, one cgroup at a time, until the executor is dropped.
    fn kill_orphans(&self, names: &Receiver<String>) {
        while let Ok(name) = names.recv() {
            match self.kill_orphan(&name) {
                Ok(true) => tracing::warn!(name, "killed orphaned processes and removed their cgroup"),
                Ok(false) => tracing::error!(name, "orphaned processes survived SIGKILL"),
                Err(error) => tracing::error!(name, %error, "cannot kill orphaned processes"),
            }
        }
    }

    /// Kills all processes in a cgroup and removes it, which can take seconds. Returns `false` if a process
    /// survives.
    fn kill_orphan(&self, name: &str) -> Result<bool, cgroups::Error> {
        let Some(cgroups) = self.cgroups() else { return Ok(true) };
        let groups = cgroups.groups(name);
        let path = groups.paths().next().map(PathBuf::from).unwrap_or_default();

        match groups.kill(KILL_TIMEOUT) {
            Ok(true) => cgroups.remove(name),
            Ok(false) => Ok(false),
            Err(source) => Err(cgroups::Error::Remove { path, source }),
        }
    }
}

impl Executor for ExecExecutor {
    fn kinds(&self) -> &'static [Kind] {
        &[Kind::Exec]
    }

    fn health(&self) -> Health {
        let isolation = self.host.isolation();
        if let Some(reason) = self.boot_error.as_ref().or(isolation.unusable.as_ref()) {
            return Health::Unavailable { reason: reason.clone() };
        }

        let detail = match self.host.stuck.describe().or_else(|| self.host.launches.describe_slow_starts()) {
            Some(problem) => format!("{}; {problem}", isolation.detail),
            None => isolation.detail.clone(),
        };
        Health::Ready { detail, missing: isolation.missing.clone() }
    }

    fn offered_kinds(&self) -> Vec<(Kind, Health)> {
        let health = self.health();
        let transfer = match (&self.host.config.transfer_program, &health) {
            (None, Health::Ready { .. }) => Health::Unavailable {
                reason: "berth-transfer not found next to the berth binary; run `cargo build --bin berth-transfer` with \
            the same build profile"
                    .to_owned(),
            },
            (Some(_), Health::Ready { .. }) | (_, Health::Unavailable { .. }) => health.clone(),
        };
        vec![(Kind::Exec, health), (Kind::Transfer, transfer)]
    }

    fn self_test(&mut self) -> Result<(), BoxError> {
        // The host's own test probes it again if it is unusable.
        if self.host.isolation().unusable.is_none() && self.is_degraded() && self.is_idle() {
            self.host.probe_again();
        }
        Ok(self.host.self_test()?)
    }

    fn needs_self_test(&self) -> bool {
        self.host.isolation().unusable.is_some() || !self.host.unreadable.is_empty()
    }

    fn inspector(&self) -> Option<Arc<dyn Inspector>> {
        Some(Arc::new(ExecInspector(Arc::clone(&self.host))))
    }

    fn wait_for_tokens(&self, launch: &Launch) -> Option<BoxFuture<'static, ()>> {
        let tokens = identities::wait_for_tokens(&self.host, launch);
        if !launch.params.has_references {
            return tokens;
        }

        let host = Arc::clone(&self.host);
        let launch = launch.clone();
        Some(Box::pin(async move {
            references::stage(&host, &launch).await;
            if let Some(tokens) = tokens {
                tokens.await;
            }
        }))
    }

    fn recover(&mut self, known: Vec<Launch>) -> io::Result<Vec<Recovered>> {
        if let Some(reason) = &self.boot_error {
            return Err(io::Error::other(reason.clone()));
        }

        for launch in &known {
            self.known.insert(launch.attempt, launch.name.clone());
        }
        if !known.is_empty() {
            self.host.find_cgroups()?;
        }
        let found = recovery::recover(&self.host, &self.watcher, known)?;
        self.remove_unused_slots();

        // Release the secrets and devices of the attempts that ended while no agent was running.
        let running =
            found.iter().filter(|found| matches!(found, Recovered::Running { .. })).map(Recovered::attempt);
        let live: Vec<AttemptHandle> = running.collect();
        let names = live.iter().filter_map(|attempt| self.known.get(attempt)).map(String::as_str);
        self.host.config.secrets.retain(Kind::Exec, &names.collect());
        self.host.config.devices.retain(Kind::Exec, &live);
        Ok(found)
    }

    fn start(&mut self, launch: Launch) {
        self.enqueue(launch, None);
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        self.host.launches.stop(attempt);
        self.watcher.send(Request::Stop { attempt, grace });
    }

    fn is_executing(&mut self, _attempt: AttemptHandle, dir: &Path) -> bool {
        let is_at_rest = || -> io::Result<bool> {
            let run = RunRecord::find(&dir.join(RUN_FILE))?;
            Ok(run.map_or(Ok(false), |run| run.cgroups.is_frozen())?
                || berth_durable::exists(dir.join(EXIT_FILE))?)
        };
        // A replacement may start soon, so an attempt that is not known to be at rest must be stopped.
        !fault::retry_briefly(is_at_rest).unwrap_or(false)
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        self.host.containers().remove(&attempt);
        self.known.remove(&attempt);
    }

    /// Lists the cgroups of unknown slots. Orphans cannot be detected without cgroups.
    fn orphans(&mut self) -> Vec<String> {
        if !self.owns_cgroups() {
            return Vec::new();
        }

        // A launcher may create a slot between this snapshot and the listing below. A slot is named after its
        // first attempt, so adding the attempts' names keeps it from being taken for an orphan.
        let mut known = self.host.slots.names();
        known.extend(self.known.values().cloned());

        let mut names = match self.host.cgroups().map_or(Ok(Vec::new()), |cgroups| cgroups.names()) {
            Ok(names) => names,
            Err(error) => {
                tracing::error!(%error, "cannot list cgroups");
                Vec::new()
            }
        };
        names.retain(|name| !known.contains(name));
        names
    }

    fn kill_orphan(&mut self, name: &str) {
        if self.orphans.try_send(name.to_owned()).is_err() {
            tracing::debug!(name, "cannot queue orphaned cgroup for cleanup: the queue is full");
        }
    }
}

impl Drop for ExecExecutor {
    /// Stops the launcher threads. Also removes the empty root cgroups, but only if there are no attempts,
    /// because otherwise a launcher may be about to use them.
    fn drop(&mut self) {
        self.host.launches.close();

        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        for shim in self.host.slots.end_all_idle() {
            shim.exits_within(deadline.saturating_duration_since(Instant::now()));
        }
        for slot in self.host.slots.ending() {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if let Some(cgroups) = self.host.cgroups()
                && let Err(error) = cgroups.groups(&slot).kill(remaining)
            {
                // The next agent process finds the slot as an orphan.
                tracing::debug!(%slot, %error, "cannot kill the processes of a slot");
            }
        }
        self.host.remove_ended_slots();

        if self.known.is_empty()
            && self.owns_cgroups()
            && let Some(cgroups) = self.host.cgroups()
        {
            cgroups.remove_root();
            self.host.config.firewall.release();
            networks::remove_pool(&self.host.config.cgroup_root);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spawns an executor thread. Called only during construction.
fn spawn(name: &str, body: impl FnOnce() + Send + 'static) {
    thread::Builder::new().name(name.to_owned()).spawn(body).expect("cannot spawn an executor thread");
}
