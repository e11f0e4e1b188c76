//! The executors of an agent, as its configuration wants them.

use std::thread;

use berth_agent::journal;
use berth_daemon::open_files;
use berth_executors::devices::Devices;
use berth_executors::docker::{self, DisconnectConfig, DockerExecutor, ImageConfig, VolumeConfig};
use berth_executors::exec::{self, ExecExecutor, IsolationChoice};
use berth_executors::executor::{self, EventSink, Executor};
use berth_executors::fake::{FakeExecutor, World};
use berth_executors::secrets::Secrets;
use berth_shim::process::Process;
use berth_shim::record::LogSizes;
use berth_types::id::JournalId;
use berth_types::job_spec::ExecutorKind;

use crate::failure::Failure;
use crate::session::local_socket;
use crate::{config, transfer_program};

/// Threads that start tasks, for each core.
const LAUNCHERS_PER_CORE: usize = 2;
/// The directory for the leashes of containers, in the agent's data directory.
const LEASHES: &str = "leashes";
/// The empty directory in which tasks have their root directories, in the agent's data directory.
const ROOT: &str = "root";
/// Where volumes are shown to containers' users while the containers start.
const PLACES: &str = "places";
/// Which images the agent has pulled, in its data directory.
const IMAGES: &str = "images";
/// The unpacked images of `exec` tasks, in the agent's data directory.
const UNPACKED: &str = "unpacked";
/// Which attempt has which device, in the agent's data directory.
const DEVICES: &str = "devices";

/// Makes executors. An executor without its engine exists too, and reports that the engine is missing.
pub(super) struct Maker {
    exec: exec::Config,
    docker: docker::Config,
    sink: EventSink,
}

impl Maker {
    /// `journal` is the id of the agent's journal. Tasks end with the process `end_with`, if there is one.
    pub(super) fn new(
        (config, policy): (&config::Agent, &config::Policy),
        name: &str,
        (journal, secrets, end_with): (JournalId, Secrets, Option<Process>),
        sink: EventSink,
    ) -> Result<Maker, Failure> {
        let exec = exec_config((config, policy), name, end_with, secrets.clone())?;
        Ok(Maker { exec, docker: docker_config((config, policy, secrets), name, journal)?, sink })
    }

    /// Makes the executors that the configuration names.
    pub(super) fn make_all(&self, config: &config::Agent) -> Vec<Box<dyn Executor>> {
        let kind = |word: &String| match word.as_str() {
            "docker" => ExecutorKind::Docker,
            "fake" => ExecutorKind::Fake,
            // The configuration was checked, so no other word is possible.
            _ => ExecutorKind::Exec,
        };
        config.executors.iter().map(|word| self.make(kind(word))).collect()
    }

    pub(super) fn make(&self, kind: ExecutorKind) -> Box<dyn Executor> {
        let sink = self.sink.clone();
        match kind {
            ExecutorKind::Exec | ExecutorKind::Transfer => {
                Box::new(ExecExecutor::new(self.exec.clone(), sink))
            }
            ExecutorKind::Docker => Box::new(DockerExecutor::new(self.docker.clone(), sink)),
            ExecutorKind::Fake => Box::new(FakeExecutor::real_time(World::real_time(), sink)),
        }
    }
}

fn devices(config: &config::Agent) -> Devices {
    // The configuration was checked.
    let all = config.other_resources().map(|(_, devices)| devices).unwrap_or_default();
    Devices { dir: config.data_dir.join(DEVICES), all }
}

fn docker_config(
    (config, policy, secrets): (&config::Agent, &config::Policy, Secrets),
    name: &str,
    journal: JournalId,
) -> Result<docker::Config, Failure> {
    let leashes =
        DisconnectConfig { shim_program: std::env::current_exe()?, dir: config.data_dir.join(LEASHES) };
    Ok(docker::Config {
        secrets,
        leashes: Some(leashes),
        host: config.docker_socket.clone(),
        logins: config.registry_logins.clone(),
        images: ImageConfig {
            dir: Some(config.data_dir.join(IMAGES)),
            keep: config.keep_images.get(),
            // The configuration was checked.
            bytes_max: config.image_bytes().unwrap_or(u64::MAX),
        },
        policy: policy.clone(),
        devices: devices(config),
        volumes: VolumeConfig {
            shim_program: std::env::current_exe()?,
            dir: std::path::absolute(config.data_dir.join(journal::VOLUMES))?,
            places: std::path::absolute(config.data_dir.join(PLACES))?,
        },
        uploads: std::path::absolute(config.data_dir.join(journal::UPLOADS))?,
        agent: journal.to_string(),
        node: name.to_owned(),
        log: LogSizes::default(),
        sweep_every: docker::SWEEP_EVERY,
    })
}

fn exec_config(
    (config, policy): (&config::Agent, &config::Policy),
    name: &str,
    end_with: Option<Process>,
    secrets: Secrets,
) -> Result<exec::Config, Failure> {
    let root_dir = std::path::absolute(config.data_dir.join(ROOT))?;
    let cores = thread::available_parallelism().map_or(1, usize::from);
    Ok(exec::Config {
        secrets,
        transfer_program: transfer_program::program(),
        shim_program: std::env::current_exe()?,
        cgroup_root: config.cgroup.clone().unwrap_or_else(|| format!("berth-{name}")),
        isolation: IsolationChoice::Best,
        root_dir,
        policy: policy.clone(),
        devices: devices(config),
        volumes: std::path::absolute(config.data_dir.join(journal::VOLUMES))?,
        uploads: std::path::absolute(config.data_dir.join(journal::UPLOADS))?,
        unpacked: std::path::absolute(config.data_dir.join(UNPACKED))?,
        guarded: guarded(config),
        end_with,
        // Only this program needs the raised limit. Its tasks get the limit with which it was started.
        open_files: Some(open_files::raise()?),
        log: LogSizes::default(),
        launchers: cores * LAUNCHERS_PER_CORE,
    })
}

/// The addresses that tasks do not reach. They do not see sockets in any case.
fn guarded(config: &config::Agent) -> Vec<String> {
    let servers = config.servers.iter().filter(|server| !server.starts_with(local_socket::SCHEME)).cloned();
    servers.chain([config.metrics_listen.to_string()]).collect()
}

/// What is missing for the isolation of `exec` tasks; empty if nothing is.
pub(super) fn missing(executors: &[Box<dyn Executor>]) -> Vec<String> {
    let exec = executors.iter().filter(|executor| executor.kind() == executor::Kind::Exec);
    let missing = exec.filter_map(|exec| match exec.health() {
        executor::Health::Ready { missing, .. } if missing.is_empty() => None,
        executor::Health::Ready { detail, .. } => Some(detail),
        executor::Health::Unavailable { reason } => Some(format!("exec tasks cannot run: {reason}")),
    });
    missing.collect()
}
