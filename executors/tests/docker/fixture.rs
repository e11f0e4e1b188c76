//! Test fixture for the Docker executor: a temporary directory and unique labels on a real engine. Dropping it removes its containers.
//!
//! `BERTH_TEST_DOCKER_HOST` names the engine. If it is unset, the tests are skipped with a message, or fail
//! if `CI=true`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use berth_executor_contract::{AttemptDirs, Harness, Work};
use berth_executors::docker::{
    Config, DisconnectConfig, DockerExecutor, ImageConfig, SWEEP_INTERVAL, VolumeConfig,
};
use berth_executors::executor::{AttemptResult, Event, EventSink, Executor, Health, Launch, Limits, Program};
use berth_executors::networks::Firewall;
use berth_executors::policy::Policy;
use berth_shim::log::{Chunk, Reader, Stream};
use berth_shim::process::boot_id;
use berth_shim::record::LogSizes;
use berth_test_support::require_variable;
use berth_types::assignment;
use berth_types::fixtures::test_launch;
use berth_types::id::AttemptHandle;
use berth_types::reason::FailureSource;
use bollard::query_parameters::{ListContainersOptions, RemoveContainerOptions};
use bollard::{API_DEFAULT_VERSION, Docker};

/// Maximum time that a test waits for a condition. It is generous because a shared Docker engine takes a
/// third of a second per container.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// A counter that gives each fixture in a test process unique container labels.
static FIXTURES: AtomicU64 = AtomicU64::new(0);

#[derive(Debug)]
pub(crate) struct DockerFixture {
    dir: tempfile::TempDir,
    dirs: AttemptDirs,
    pub(crate) agent: String,
    pub(crate) host: String,
    pub(crate) image: String,
}

impl DockerFixture {
    /// Creates a fixture, or returns `None` if no Docker engine is configured for the tests.
    pub(crate) fn new() -> Option<DockerFixture> {
        let host = require_variable("BERTH_TEST_DOCKER_HOST")?.display().to_string();
        let image =
            std::env::var("BERTH_TEST_DOCKER_IMAGE").unwrap_or_else(|_| "berth-test:local".to_owned());
        let dir = tempfile::tempdir().unwrap();
        let number = FIXTURES.fetch_add(1, Ordering::Relaxed);
        let agent = format!("test-{}-{number}", std::process::id());
        let dirs = AttemptDirs::new(dir.path().to_owned());
        Some(DockerFixture { dir, dirs, agent, host, image })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a policy that grants only the images of the tests.
    pub(crate) fn policy(&self) -> Policy {
        let images = [self.image.as_str(), "berth-test"].map(|name| name.to_owned().into());
        Policy { images: images.into(), ..Policy::default() }
    }

    pub(crate) fn config(&self) -> Config {
        Config {
            registry: None,
            firewall: Firewall::new(&self.agent, Vec::new(), Vec::new()),
            secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
            host: Some(self.host.clone()),
            agent: self.agent.clone(),
            node: self.agent.clone(),
            images: ImageConfig {
                dir: Some(self.dir.path().join("images")),
                retention: Duration::from_secs(3600),
                bytes_max: u64::MAX,
            },
            layers: self.dir.path().join("layers"),
            policy: self.policy(),
            devices: Default::default(),
            volumes: VolumeConfig {
                shim_program: env!("CARGO_BIN_EXE_berth-shim").into(),
                dir: self.dir.path().join("volumes"),
                staging_dir: self.dir.path().join("places"),
            },
            trash: "/nowhere".into(),
            uploads: "/nowhere".into(),
            disconnect_timeouts: Some(DisconnectConfig {
                shim_program: env!("CARGO_BIN_EXE_berth-shim").into(),
                dir: self.dir.path().join("disconnect-timeouts"),
            }),
            log: LogSizes::default(),
            sweep_interval: SWEEP_INTERVAL,
        }
    }

    pub(crate) fn docker(&self, sink: EventSink) -> DockerExecutor {
        connect(self.config(), sink)
    }

    pub(crate) fn start(&self) -> Agent {
        Agent::new(self.config())
    }

    /// Returns a launch that runs a shell script.
    pub(crate) fn script(&self, script: &str) -> Launch {
        self.command(&["sh", "-c", script])
    }

    pub(crate) fn command(&self, command: &[&str]) -> Launch {
        let (attempt, dir) = self.dirs.new_attempt();
        Launch {
            attempt,
            name: format!("run.step.0.{attempt}"),
            dir,
            boot_id: boot_id().unwrap(),
            contact: PathBuf::new(),
            restarts: 0,
            params: assignment::Launch {
                limits: Limits {
                    cpu_milli: Some(100),
                    memory_max: Some(64 << 20),
                    pids: 64,
                    cpu_max: None,
                    disk_max: None,
                },
                ..test_launch(Program::Container {
                    image: self.image.clone(),
                    command: command.iter().map(ToString::to_string).collect(),
                })
            },
        }
    }

    pub(crate) fn read_log(&self, launch: &Launch, stream: Stream) -> Vec<u8> {
        let mut reader = Reader::new(&launch.dir, stream, 0);
        let mut all = Vec::new();
        let mut buffer = vec![0; 65_536];
        loop {
            match reader.read(&mut buffer).unwrap() {
                Chunk::Data { bytes, .. } => all.extend_from_slice(&buffer[..bytes]),
                Chunk::Gap { .. } => {}
                Chunk::Wait | Chunk::End => return all,
            }
        }
    }

    pub(crate) fn container(&self, launch: &Launch) -> String {
        format!("berth-{}-{}", self.agent, launch.name)
    }

    /// Calls the engine directly, without the executor.
    pub(crate) fn engine<T>(&self, call: impl AsyncFnOnce(Docker) -> T) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client = Docker::connect_with_unix(&self.host, 60, API_DEFAULT_VERSION).unwrap();
            call(client.negotiate_version().await.unwrap()).await
        })
    }

    /// Returns the names of this fixture's containers.
    pub(crate) fn containers(&self) -> Vec<String> {
        let filters = [("label".to_owned(), vec![format!("berth.agent={}", self.agent)])].into();
        let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
        let listed = self.engine(async |docker| docker.list_containers(Some(options)).await.unwrap());

        // The engine puts a slash before each name.
        let names = listed.into_iter().filter_map(|one| Some(one.names?.first()?[1..].to_owned()));
        names.collect()
    }
}

impl Drop for DockerFixture {
    fn drop(&mut self) {
        for name in self.containers() {
            let options = RemoveContainerOptions { force: true, ..Default::default() };
            // The engine may already be removing a container.
            let _ = self.engine(async |docker| docker.remove_container(&name, Some(options)).await);
        }
        berth_executors::networks::remove(&self.agent);
    }
}

impl Harness for DockerFixture {
    fn executor(&self, sink: EventSink) -> Box<dyn Executor> {
        Box::new(self.docker(sink))
    }

    fn program(&self, work: Work) -> Option<Program> {
        let script = match work {
            Work::Exit(code) => format!("exit {code}"),
            Work::KillItself => "kill -9 $$".to_owned(),
            Work::Sleep => "exec sleep 300".to_owned(),
            Work::IgnoreTerm => "trap '' TERM; echo ready; while :; do sleep 300; done".to_owned(),
            Work::Output(text) => format!("printf '%s' '{text}' > \"$BERTH_OUTPUT\""),
            Work::Print(text) => format!("echo '{text}'"),
            Work::Script(script) => script.to_owned(),
            Work::Missing => {
                let command = vec!["no-such-program".to_owned()];
                return Some(Program::Container { image: self.image.clone(), command });
            }
        };
        let command = vec!["/bin/sh".to_owned(), "-c".to_owned(), script];
        Some(Program::Container { image: self.image.clone(), command })
    }

    fn new_attempt(&self) -> (AttemptHandle, PathBuf) {
        self.dirs.new_attempt()
    }

    fn log(&self, launch: &Launch) -> Vec<u8> {
        self.read_log(launch, Stream::Stdout)
    }

    fn outlives_executor(&self) -> bool {
        true
    }

    fn timeout(&self) -> Duration {
        TIMEOUT
    }
}

/// A stand-in for the agent: an executor and the receiver for its events.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) executor: DockerExecutor,
    pub(crate) events: Receiver<Event>,
}

impl Agent {
    pub(crate) fn new(config: Config) -> Agent {
        let (sink, events) = sync_channel(1024);
        Agent { executor: connect(config, sink), events }
    }

    /// Starts an attempt that must fail to start, and returns the cause.
    pub(crate) fn rejection(&mut self, launch: &Launch) -> String {
        self.executor.start(launch.clone());
        let end = self.wait_ended(launch);
        assert_ne!(end.fault, FailureSource::Node, "{end:?}");
        end.reason.text().to_owned()
    }

    pub(crate) fn wait_started(&self, launch: &Launch) {
        match self.events.recv_timeout(TIMEOUT).unwrap() {
            Event::Started { attempt, .. } => assert_eq!(attempt, launch.attempt),
            other @ Event::Ended { .. } => panic!("expected a start, not {other:?}"),
        }
    }

    pub(crate) fn wait_ended(&self, launch: &Launch) -> AttemptResult {
        match self.events.recv_timeout(TIMEOUT).unwrap() {
            Event::Ended { attempt, end } => {
                assert_eq!(attempt, launch.attempt);
                end
            }
            other @ Event::Started { .. } => panic!("expected a result, not {other:?}"),
        }
    }

    /// Starts an attempt and waits for its result.
    pub(crate) fn run_to_completion(&mut self, launch: &Launch) -> AttemptResult {
        self.executor.start(launch.clone());
        self.wait_started(launch);
        self.wait_ended(launch)
    }
}

pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Creates an executor and waits for its first engine health check.
pub(crate) fn connect(config: Config, sink: EventSink) -> DockerExecutor {
    let executor = DockerExecutor::new(config, sink);
    wait_for(
        "the first engine health check",
        || !matches!(executor.health(), Health::Unavailable { reason } if reason.contains("has not responded yet")),
    );
    executor
}
