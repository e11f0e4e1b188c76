//! The exec executor: attempts as processes of this machine, each with its own shim.
//!
//! ```text
//! start --> launcher threads: control group, order.rec, spawn --\
//! stop, remove, recover ---------------------------------------> watcher thread --> Started, Ended
//!                                  shims' pipes and pidfds -----/
//! ```
//!
//! The disk and the kernel hold the truth about an attempt: `order.rec` and its lock, `run.rec`, `exit.rec`,
//! and the control group. Memory only makes it quick to find. No code of this crate runs between fork and
//! exec, so a shim starts quickly, however large the agent is.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use berth_shim::process::{Process, boot_id};
use berth_shim::record::LogSizes;
use berth_shim::supervisor::fork_server::ForkServer;
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use crate::cgroups::{self, Cgroups};
use crate::devices::Devices;
use crate::executor::{EventSink, Executor, Found, Health, Kind, Launch, Program};
use crate::inspect::Inspector;
use crate::networks;
use crate::policy::Policy;
use crate::secrets::Secrets;

use idle_shims::IdleShims;
use inspect::ExecInspector;
use isolation::Isolation;
use launcher::Launcher;
use request::{Queue, Request, WatcherHandle};
use straggler::Stuck;
use watcher::Watcher;

mod idle_shims;
mod images;
mod inspect;
mod isolation;
mod launcher;
mod lost;
mod recovery;
mod request;
mod straggler;
mod watcher;

/// The most rogues that wait to be killed. Further ones are skipped, and the next check names them again.
const ROGUES_QUEUED: usize = 64;
/// The group that is made to test whether groups can be made.
const TRIAL: &str = "trial";
/// How long the group of a rogue may take to be empty after it was killed.
const KILL_PATIENCE: Duration = Duration::from_secs(5);

/// How much of isolation to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationChoice {
    /// As much as this machine and this user allow.
    Best,
    /// None: plain child processes, as without root.
    Plain,
}

#[derive(Debug, Clone)]
pub struct Config {
    /// The program that is a shim when its first argument is `__shim`: the `berth` binary itself.
    pub shim_program: PathBuf,
    /// The program for copies, if the node has it.
    pub transfer_program: Option<PathBuf>,
    /// The control group of this agent below the mount, such as `berth`. Two agents on one machine need
    /// different ones.
    pub cgroup_root: String,
    pub isolation: IsolationChoice,
    /// An empty directory. Tasks have their root directories there, each unseen by the others.
    pub root_dir: PathBuf,
    pub policy: Policy,
    pub devices: Devices,
    /// Where the directories of volumes are.
    pub volumes: PathBuf,
    /// Where the folders are that came along with specs.
    pub uploads: PathBuf,
    /// Where images are unpacked.
    pub unpacked: PathBuf,
    pub secrets: Secrets,
    /// Addresses of Berth's servers and agents, which tasks do not reach.
    pub guarded: Vec<String>,
    /// Every task is stopped when this process ends; for `berth dev`.
    pub end_with: Option<Process>,
    /// The soft limit of open files for a task; `None` for the limit of this process.
    pub open_files: Option<u64>,
    pub log: LogSizes,
    /// The number of threads that launch. Two for each core are enough.
    pub launchers: usize,
}

/// What the executor's threads share.
#[derive(Debug)]
struct Machine {
    config: Config,
    isolation: Isolation,
    boot_id: String,
    stuck: Stuck,
    /// Starts shims faster than this process could; `None` if it cannot be used.
    nursery: Option<ForkServer>,
    free_shims: IdleShims,
}

impl Machine {
    /// Takes the network of an attempt back, of which nothing runs any more.
    fn give_network_back(&self, name: &str) {
        if let Some(networks) = &self.isolation.networks {
            networks.give_back(name);
        }
    }

    /// The control groups, if there are any that can be used.
    fn cgroups(&self) -> Option<&Cgroups> {
        self.isolation.cgroups.as_ref()
    }
}

/// Runs attempts as processes. See the documentation of the module.
#[derive(Debug)]
pub struct ExecExecutor {
    machine: Arc<Machine>,
    health: Health,
    /// For tasks without and with an image. Each queue has its own launchers, so that only the latter wait while an image
    /// is unpacked.
    launches: [Arc<Queue>; 2],
    watcher: WatcherHandle,
    rogues: SyncSender<String>,
    /// The attempts that this executor knows, until they are removed.
    known: HashMap<AttemptHandle, String>,
    /// The lock on the agent's control group, once this executor holds it.
    ownership: Option<File>,
}

impl ExecExecutor {
    /// Finds out what isolation is possible, and starts the threads. The threads end with the executor; tasks
    /// go on.
    pub fn new(config: Config, sink: EventSink) -> ExecExecutor {
        let isolation = Isolation::probe(&config);
        let boot_id = boot_id();
        let health = match (&boot_id, &isolation.unusable) {
            (Ok(_), Some(reason)) => Health::Unavailable { reason: reason.clone() },
            (Ok(_), None) => {
                Health::Ready { detail: isolation.detail.clone(), missing: isolation.missing.clone() }
            }
            (Err(error), _) => {
                Health::Unavailable { reason: format!("/proc cannot be read ({error}): is it mounted?") }
            }
        };
        let launchers = config.launchers.max(1);
        let nursery = ForkServer::start(&config.shim_program)
            .inspect_err(|error| tracing::warn!(%error, "tasks start more slowly"))
            .ok();
        let launches: [Arc<Queue>; 2] = Default::default();
        let machine = Arc::new(Machine {
            config,
            isolation,
            boot_id: boot_id.unwrap_or_default(),
            stuck: Stuck::default(),
            nursery,
            free_shims: IdleShims::default(),
        });
        let (watcher, handle) = Watcher::new(Arc::clone(&machine), sink);
        spawn("exec-watch", move || watcher.run());
        for number in 0..2 * launchers {
            let (launcher, queue) =
                (Launcher::new(Arc::clone(&machine), handle.clone()), Arc::clone(&launches[number % 2]));
            spawn(&format!("exec-launch-{number}"), move || launcher.run(&queue));
        }
        let (rogues, queue) = sync_channel(ROGUES_QUEUED);
        let rogue_machine = Arc::clone(&machine);
        spawn("exec-rogue", move || rogue_machine.kill_rogues(&queue));
        ExecExecutor {
            machine,
            health,
            launches,
            watcher: handle,
            rogues,
            known: HashMap::new(),
            ownership: None,
        }
    }

    /// Returns true when the agent's control group belongs to this executor alone, so that an unknown group
    /// in it belongs to no agent. The lock is held until the executor ends. A second agent of the same name
    /// on the machine has other attempts, and must not touch those of the first.
    fn owns_groups(&mut self) -> bool {
        if self.ownership.is_none() {
            self.ownership = self.machine.cgroups().and_then(Cgroups::lock);
        }
        self.ownership.is_some()
    }
}

impl Machine {
    /// Kills one rogue after the other, until the executor is gone.
    fn kill_rogues(&self, names: &Receiver<String>) {
        while let Ok(name) = names.recv() {
            match self.kill_rogue(&name) {
                Ok(true) => tracing::warn!(name, "what belonged to no attempt is killed and removed"),
                Ok(false) => tracing::error!(name, "what belongs to no attempt is still there after a kill"),
                Err(error) => tracing::error!(name, %error, "what belongs to no attempt cannot be killed"),
            }
        }
    }

    /// Kills everything in a group and removes the group. May take seconds. Returns false when a process in
    /// it cannot be killed.
    fn kill_rogue(&self, name: &str) -> Result<bool, cgroups::Error> {
        let Some(cgroups) = self.cgroups() else { return Ok(true) };
        let groups = cgroups.groups(name);
        let path = groups.paths().next().map(PathBuf::from).unwrap_or_default();
        match groups.kill(KILL_PATIENCE) {
            Ok(true) => cgroups.remove(name),
            Ok(false) => Ok(false),
            Err(source) => Err(cgroups::Error::Remove { path, source }),
        }
    }
}

impl Executor for ExecExecutor {
    fn kind(&self) -> Kind {
        Kind::Exec
    }

    fn health(&self) -> Health {
        let mut health = self.health.clone();
        if let (Health::Ready { detail, .. }, Some(stuck)) = (&mut health, self.machine.stuck.words()) {
            *detail = format!("{detail}; {stuck}");
        }
        health
    }

    fn offers(&self) -> Vec<(Kind, Health)> {
        let health = self.health();
        let transfer = match (&self.machine.config.transfer_program, &health) {
            (Some(_), Health::Ready { missing, .. }) => {
                Health::Ready { detail: "berth-transfer".to_owned(), missing: missing.clone() }
            }
            (None, Health::Ready { .. }) => Health::Unavailable {
                reason: "the program berth-transfer is not beside berth: run `cargo build -p berth-transfer` with the same profile"
                    .to_owned(),
            },
            (_, Health::Unavailable { .. }) => health.clone(),
        };
        vec![(Kind::Exec, health), (Kind::Transfer, transfer)]
    }

    fn try_out(&mut self) -> Result<(), String> {
        let groups = self.machine.cgroups();
        if let Some(cgroups) = groups {
            let limits =
                cgroups::GroupLimits { cpu_milli: 100, cpu_max: None, memory_max: None, pids_max: 1 };
            let made = cgroups.create(TRIAL, &limits).and_then(|_| cgroups.remove(TRIAL));
            made.map_err(|error| error.to_string())?;
        }
        isolation::try_out(&self.machine.config, groups.and_then(Cgroups::trial_group)).map(drop)
    }

    fn visits(&self) -> Option<Arc<dyn Inspector>> {
        Some(Arc::new(ExecInspector(Arc::clone(&self.machine))))
    }

    fn recover(&mut self, known: Vec<Launch>) -> Vec<Found> {
        for launch in &known {
            self.known.insert(launch.attempt, launch.name.clone());
        }
        images::remove_unused(&self.machine, &known);
        let found = recovery::recover(&self.machine, &self.watcher, known);
        let live = found.iter().filter(|found| matches!(found, Found::Running { .. })).map(Found::attempt);
        let live: Vec<AttemptHandle> = live.collect();
        let names = live.iter().filter_map(|attempt| self.known.get(attempt)).map(String::as_str);
        self.machine.config.secrets.keep(Kind::Exec, &names.collect());
        self.machine.config.devices.keep(Kind::Exec, &live);
        found
    }

    fn start(&mut self, launch: Launch) {
        if self.known.contains_key(&launch.attempt) {
            self.watcher.send(Request::RefuseTwice { attempt: launch.attempt });
            return;
        }
        self.known.insert(launch.attempt, launch.name.clone());
        let has_image = matches!(launch.what.program, Program::Exec { image: Some(_), .. });
        self.launches[usize::from(has_image)].push(self.watcher.expect(launch));
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        self.watcher.send(Request::Stop { attempt, grace });
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        if let Some(name) = self.known.remove(&attempt) {
            self.watcher.send(Request::Remove { name });
        }
    }

    /// The control groups of attempts that this executor does not know. Without control groups no rogue can
    /// be found.
    fn rogues(&mut self) -> Vec<String> {
        if !self.owns_groups() {
            return Vec::new();
        }
        let mut names = match self.machine.cgroups().map_or(Ok(Vec::new()), Cgroups::names) {
            Ok(names) => names,
            Err(error) => {
                tracing::error!(%error, "the control groups cannot be looked at");
                Vec::new()
            }
        };
        let known: HashSet<&String> = self.known.values().collect();
        names.retain(|name| !known.contains(name));
        names
    }

    fn kill_rogue(&mut self, name: &str) {
        if self.rogues.try_send(name.to_owned()).is_err() {
            tracing::debug!(name, "others that belong to no attempt are killed first");
        }
    }
}

impl Drop for ExecExecutor {
    /// Ends the launchers. Removes the empty control groups, but only when no attempt is known, because a
    /// launcher may be about to use them.
    fn drop(&mut self) {
        self.launches.iter().for_each(|queue| queue.close());
        self.machine.free_shims.end_all();
        self.machine.cgroups().inspect(|cgroups| cgroups.remove_spares());
        if self.known.is_empty()
            && self.owns_groups()
            && let Some(cgroups) = self.machine.cgroups()
        {
            cgroups.remove_root();
            networks::remove(&self.machine.config.cgroup_root);
        }
    }
}

/// Starts a thread of the executor. Called only while the executor is made.
fn spawn(name: &str, body: impl FnOnce() + Send + 'static) {
    thread::Builder::new().name(name.to_owned()).spawn(body).expect("threads can be started at start-up");
}
