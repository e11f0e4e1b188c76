//! Tests of the containers that Berth's own sandbox runs. The engine only provides the image for the contract.
//!
//! The cluster tests compare ordinary images with `docker run`. These tests cover hostile images, registries and tasks.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use berth_executor_contract::{Harness, Work};
use berth_executors::cgroups::Mounts;
use berth_executors::executor::{
    AttemptResult, Event, EventSink, Executor, Health, Kind, Launch, Program, Recovered, ResolvedImage,
};
use berth_executors::policy::{Policy, RegistryGrant, Tenants};
use berth_executors::runtimes::{self, Runtimes};
use berth_executors::secrets::Secrets;
use berth_executors::{docker, exec, networks};
use berth_shim::log::Stream;
use berth_test_support::Capability;
use berth_types::id::AttemptHandle;
use berth_types::model::ContainerRuntime;
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use tokio::runtime::Runtime;

use crate::fixture::{DockerFixture, TIMEOUT, wait_for};
use crate::images::Logins;
use registry::{Layer, Registry};

mod costs;
mod escapes;
mod layers;
mod loads;
mod output;
mod ports;
mod pulls;
mod registry;
mod tasks;
mod users;

mod contract {
    berth_executor_contract::contract_suite!(match super::Host::new() {
        Some(host) => host,
        None => return,
    });

    #[test]
    fn freezes_thaws_and_kills() {
        if let Some(host) = super::Host::new() {
            berth_executor_contract::freezing::freezes_thaws_and_kills(&host);
        }
    }
}

const RUN_USER: u32 = 1_900_000_021;
/// The size of the cache, and thus of the largest image.
const CACHE_BYTES: u64 = 64 << 20;

/// A host with a registry, on which agents can be started one after another.
struct Host {
    docker: DockerFixture,
    registry: Registry,
    policy: Policy,
}

impl Host {
    fn new() -> Option<Host> {
        if !Capability::Sandboxes.require() {
            return None;
        }
        let docker = DockerFixture::new()?;
        // An agent's data directory is private.
        fs::set_permissions(docker.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();

        let registry = Registry::start();
        registry.push("base", "{}", &[Layer::base()]);
        let policy = Policy { registries: vec![listed(&registry)], ..docker.policy() };
        Some(Host { docker, registry, policy })
    }

    fn cgroup_root(&self) -> String {
        format!("berth-{}", self.docker.agent)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.docker.path().join(name)
    }

    fn runtimes(&self, sink: EventSink) -> Staged {
        let secrets = Secrets::new(self.path("secrets"), Some(Arc::new(Logins)));
        let mut engine = docker::Config { policy: self.policy.clone(), secrets, ..self.docker.config() };
        engine.images.bytes_max = CACHE_BYTES;
        let sandbox = exec::Config {
            secrets: engine.secrets.clone(),
            shim_program: engine.volumes.shim_program.clone(),
            transfer_program: None,
            cgroup_root: self.cgroup_root(),
            isolation: exec::IsolationChoice::Best,
            root_dir: self.path("root"),
            volumes: engine.volumes.dir.clone(),
            python: exec::PythonConfig::default(),
            registry: None,
            firewall: Arc::clone(&engine.firewall),
            uploads: engine.uploads.clone(),
            policy: self.policy.clone(),
            devices: engine.devices.clone(),
            end_with: None,
            open_files: None,
            log: engine.log,
            launchers: 2,
        };
        let kinds = [Kind::Exec, Kind::Container].into();
        let config = runtimes::Config { kinds, sandbox, engine };
        Staged { inner: Runtimes::new(config, sink), runtime: Runtime::new().unwrap() }
    }

    fn start(&self) -> Agent<'_> {
        let (sink, events) = sync_channel(1024);
        Agent { host: self, executor: self.runtimes(sink), events }
    }

    /// Returns a launch that runs a script in an image of the registry.
    fn script(&self, image: &str, script: &str) -> Launch {
        let mut launch = self.docker.script("");
        let command = ["sh", "-ec", script].map(str::to_owned).into();
        launch.params.program = Program::Container { image: self.registry.name(image), command };
        launch.params.user = Some(RUN_USER);
        launch
    }

    fn printed(&self, launch: &Launch, stream: Stream) -> String {
        String::from_utf8(self.docker.read_log(launch, stream)).unwrap()
    }
}

/// Returns the policy entry that lets all tenants pull from a test registry.
fn listed(registry: &Registry) -> RegistryGrant {
    RegistryGrant {
        host: registry.address.parse().unwrap(),
        tenants: Tenants::all(),
        auth_file: None,
        plain_http: true,
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        networks::remove(&self.cgroup_root());
        berth_executors::secrets::unmount(&self.path("secrets"));
        let mounts = Mounts::read().unwrap();
        for mount in mounts.v1.values().chain(&mounts.unified) {
            for child in ["attempts", "shims", ""] {
                let _ = fs::remove_dir(mount.join(self.cgroup_root()).join(child));
            }
        }
    }
}

impl Harness for Host {
    fn executor(&self, sink: EventSink) -> Box<dyn Executor> {
        Box::new(self.runtimes(sink))
    }

    fn program(&self, work: Work) -> Option<Program> {
        self.docker.program(work)
    }

    fn new_attempt(&self) -> (AttemptHandle, PathBuf) {
        self.docker.new_attempt()
    }

    fn log(&self, launch: &Launch) -> Vec<u8> {
        self.docker.log(launch)
    }

    fn outlives_executor(&self) -> bool {
        true
    }
}

/// Pulls the image of an attempt before it starts, as the agent does.
struct Staged {
    inner: Runtimes,
    runtime: Runtime,
}

impl Staged {
    fn pull(&self, launch: &Launch) -> impl Future<Output = Result<ResolvedImage, String>> + use<> {
        let resolver = self.inner.image_resolver().unwrap();
        let mut launch = launch.clone();
        async move {
            let resolved = resolver.resolve(launch.clone()).await.map_err(|failure| failure.message)?;
            launch.params.image_digest = Some(resolved.digest.clone());
            resolver.pull(launch).await.map_err(|failure| failure.message)?;
            Ok(resolved)
        }
    }
}

impl Executor for Staged {
    fn is_executing(&mut self, attempt: AttemptHandle, dir: &Path) -> bool {
        self.inner.is_executing(attempt, dir)
    }

    fn kinds(&self) -> &'static [Kind] {
        self.inner.kinds()
    }

    fn health(&self) -> Health {
        self.inner.health()
    }

    fn recover(&mut self, known: Vec<Launch>) -> std::io::Result<Vec<Recovered>> {
        self.inner.recover(known)
    }

    fn start(&mut self, launch: Launch) {
        if launch.params.program.kind() == Kind::Container {
            assert_eq!(self.runtime.block_on(self.pull(&launch)).unwrap().runtime, ContainerRuntime::Sandbox);
        }
        self.inner.start(launch);
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        self.inner.stop(attempt, grace);
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        self.inner.remove(attempt);
    }
}

struct Agent<'a> {
    host: &'a Host,
    executor: Staged,
    events: Receiver<Event>,
}

impl Agent<'_> {
    fn pull(&self, launch: &Launch) -> Result<ResolvedImage, String> {
        self.executor.runtime.block_on(self.executor.pull(launch))
    }

    /// Runs a task that must succeed, and returns what it printed.
    fn output(&mut self, launch: &Launch) -> String {
        let end = self.run(launch);
        assert_eq!(end.reason, EndReason::Succeeded, "{}", self.host.printed(launch, Stream::Stderr));
        self.host.printed(launch, Stream::Stdout)
    }

    fn run(&mut self, launch: &Launch) -> AttemptResult {
        self.executor.start(launch.clone());
        self.wait_ended(launch)
    }

    /// Starts a task, and returns what it has printed once that ends with `up`.
    fn start_until_up(&mut self, launch: &Launch) -> String {
        self.executor.start(launch.clone());
        let printed = || self.host.printed(launch, Stream::Stdout);
        wait_for("the task", || printed().ends_with("up\n"));
        printed()
    }

    fn kill(&mut self, launch: &Launch) {
        self.executor.stop(launch.attempt, Millis(0));
        self.wait_ended(launch);
    }

    fn wait_ended(&self, launch: &Launch) -> AttemptResult {
        loop {
            if let Event::Ended { attempt, end } = self.events.recv_timeout(TIMEOUT).unwrap() {
                assert_eq!(attempt, launch.attempt, "{end:?}");
                return end;
            }
        }
    }
}
