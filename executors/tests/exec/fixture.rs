//! Test fixture for the exec executor: a temporary directory and a root cgroup. Dropping it removes both, and fails the test
//! if a cgroup is still in use.
//!
//! A *slot* is a sandbox in which the tasks of a run follow each other, and a *preloader* is a Python fork
//! server in it. Setting `REUSED` or `FORKED` runs an unchanged test under those conditions.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use berth_executor_contract::{AttemptDirs, Harness, Work};
use berth_executors::cgroups::{self, Mode, Mounts};
use berth_executors::devices::Devices;
use berth_executors::exec::{Config, ExecExecutor, IsolationChoice, PythonConfig};
use berth_executors::executor::{AttemptResult, Event, EventSink, Executor, Launch, Program};
use berth_executors::networks;
use berth_executors::networks::Firewall;
use berth_executors::policy::Policy;
use berth_executors::secrets::Secrets;
use berth_shim::log::{Chunk, Reader, Stream};
use berth_shim::process::{Process, boot_id};
use berth_shim::record::LogSizes;
use berth_test_support::{Capability, is_root_without_sandboxes};
use berth_types::assignment;
use berth_types::fixtures::test_launch;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::{Python, PythonEntry};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A counter that gives each fixture in a test process unique cgroup names.
static FIXTURES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// If true, the tasks that this test launches follow another one in their slot.
    pub(crate) static REUSED: Cell<bool> = const { Cell::new(false) };
    /// If true, the tasks that this test launches are forked by a Python preloader, and then exec their command.
    pub(crate) static FORKED: Cell<bool> = const { Cell::new(false) };
}

/// Returns a program that runs Python code after preloading modules.
pub(crate) fn python(code: &str, preload: &[&str], args: &[&str]) -> Program {
    let python = Python {
        entry: PythonEntry::Code(code.to_owned()),
        requirements: Vec::new(),
        dependencies: None,
        index: None,
        preload: preload.iter().map(ToString::to_string).collect(),
    };
    Program::Python { python, args: args.iter().map(ToString::to_string).collect() }
}

fn program(command: &[&str]) -> Program {
    if FORKED.get() {
        // Remove the traces of Python before the exec: it ignores SIGPIPE, and its script is an extra file.
        let code = "import os, signal, sys\nsignal.signal(signal.SIGPIPE, signal.SIG_DFL)\n\
                    os.remove(__file__)\nos.execvp(sys.argv[1], sys.argv[1:])";
        return python(code, &["signal"], command);
    }
    Program::Exec { command: command.iter().map(ToString::to_string).collect() }
}

#[derive(Debug)]
pub(crate) struct ExecFixture {
    pub(crate) secrets: Secrets,
    dir: tempfile::TempDir,
    dirs: AttemptDirs,
    pub(crate) cgroup_root: String,
    pub(crate) isolation: IsolationChoice,
    pub(crate) policy: Policy,
    pub(crate) python: PythonConfig,
    pub(crate) end_with: Option<Process>,
    pub(crate) open_files: Option<u64>,
    pub(crate) log: LogSizes,
}

impl ExecFixture {
    pub(crate) fn new(isolation: IsolationChoice) -> ExecFixture {
        let dir = tempfile::tempdir().unwrap();
        let number = FIXTURES.fetch_add(1, Ordering::Relaxed);
        let cgroup_root = format!("berth-test-{}-{number}", std::process::id());
        let dirs = AttemptDirs::new(dir.path().to_owned());
        ExecFixture {
            secrets: Secrets::new("/nowhere".into(), None),
            dir,
            dirs,
            cgroup_root,
            isolation,
            // Use the host network, because the test host may lack the tools to create task networks.
            policy: Policy { host_network: true.into(), ..Policy::default() },
            python: PythonConfig::default(),
            end_with: None,
            open_files: None,
            log: LogSizes::default(),
        }
    }

    /// Creates a fixture under `parent`, with an `attempts` subdirectory like a real agent's.
    pub(crate) fn new_in(parent: &str, isolation: IsolationChoice) -> ExecFixture {
        let mut fixture = ExecFixture::new(isolation);
        fixture.dir = tempfile::tempdir_in(parent).unwrap();
        fixture.dirs = AttemptDirs::new(fixture.dir.path().join("attempts"));
        fixture
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn exec(&self, sink: EventSink) -> ExecExecutor {
        let config = Config {
            secrets: self.secrets.clone(),
            shim_program: env!("CARGO_BIN_EXE_berth-shim").into(),
            transfer_program: None,
            cgroup_root: self.cgroup_root.clone(),
            isolation: self.isolation,
            root_dir: self.dir.path().join("root"),
            volumes: self.dir.path().join("volumes"),
            python: PythonConfig { cache: self.dir.path().join("venvs"), ..self.python.clone() },
            registry: None,
            firewall: Firewall::new(&self.cgroup_root, Vec::new(), self.policy.cloud_endpoints.clone()),
            uploads: self.dir.path().join("uploads"),
            policy: Policy {
                no_sandbox: self.policy.no_sandbox || is_root_without_sandboxes(),
                ..self.policy.clone()
            },
            devices: Devices::default(),
            end_with: self.end_with,
            open_files: self.open_files,
            log: self.log,
            launchers: 4,
        };
        ExecExecutor::new(config, sink)
    }

    pub(crate) fn start(&self) -> Agent {
        let (sink, events) = sync_channel(65_536);
        Agent { executor: self.exec(sink), events }
    }

    /// Returns a launch that runs a shell script.
    pub(crate) fn script(&self, script: &str) -> Launch {
        self.command(&["/bin/sh", "-c", script])
    }

    pub(crate) fn command(&self, command: &[&str]) -> Launch {
        let (attempt, dir) = self.dirs.new_attempt();
        let mut params = self.params(program(command));
        params.env.insert(0, ("PATH".into(), "/usr/local/bin:/usr/bin:/bin".into()));
        Launch {
            attempt,
            name: format!("run.step.0.{attempt}"),
            dir,
            boot_id: boot_id().unwrap(),
            contact: PathBuf::new(),
            restarts: 0,
            params,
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

    /// Returns an agent's existing root cgroups, one per hierarchy.
    pub(crate) fn cgroup_dirs(cgroup_root: &str) -> Vec<PathBuf> {
        let mounts = Mounts::read().unwrap();
        let mut dirs: Vec<PathBuf> =
            mounts.v1.values().chain(&mounts.unified).map(|mount| mount.join(cgroup_root)).collect();
        dirs.sort();
        dirs.dedup();
        dirs.retain(|dir| dir.exists());
        dirs
    }

    /// Removes the agent's parent cgroups in every hierarchy. Panics if one is still in use.
    pub(crate) fn remove_cgroups(cgroup_root: &str) {
        networks::remove(cgroup_root);
        let dirs = ExecFixture::cgroup_dirs(cgroup_root);
        let deadline = Instant::now() + TIMEOUT;
        for dir in dirs.iter().flat_map(|dir| ["attempts", "shims", ""].map(|child| dir.join(child))) {
            while let Err(error) = std::fs::remove_dir(&dir) {
                // An executor that was dropped with no attempts has already removed the cgroups.
                if error.kind() == std::io::ErrorKind::NotFound {
                    break;
                }
                if std::thread::panicking() {
                    return;
                }
                assert!(Instant::now() < deadline, "cannot remove {}: {error}", dir.display());
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}

impl Drop for ExecFixture {
    fn drop(&mut self) {
        ExecFixture::remove_cgroups(&self.cgroup_root);
    }
}

impl Harness for ExecFixture {
    fn executor(&self, sink: EventSink) -> Box<dyn Executor> {
        if !REUSED.replace(false) {
            return Box::new(self.exec(sink));
        }

        // Run one task to leave a used slot behind. Only the events after that go to the test's sink.
        let mut agent = self.start();
        let first = self.command(&["true"]);
        agent.run_to_completion(&first);
        agent.executor.remove(first.attempt);

        let Agent { executor, events } = agent;
        std::thread::spawn(move || events.iter().all(|event| sink.send(event).is_ok()));
        Box::new(executor)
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
                return Some(Program::Exec { command: vec!["no-such-program".to_owned()] });
            }
        };
        Some(program(&["/bin/sh", "-c", &script]))
    }

    fn new_attempt(&self) -> (AttemptHandle, PathBuf) {
        self.dirs.new_attempt()
    }

    fn log(&self, launch: &Launch) -> Vec<u8> {
        self.read_log(launch, Stream::Stdout)
    }

    fn params(&self, program: Program) -> assignment::Launch {
        assignment::Launch { env: Vec::new(), ..test_launch(program) }
    }

    fn outlives_executor(&self) -> bool {
        true
    }
}

/// A stand-in for the agent: an executor and the receiver for its events.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) executor: ExecExecutor,
    pub(crate) events: Receiver<Event>,
}

impl Agent {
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

/// Returns the cgroup mode available to the tests, or prints a skip message and returns `None`.
pub(crate) fn has_cgroups() -> Option<Mode> {
    if !Capability::Cgroups.require() {
        return None;
    }

    let number = FIXTURES.fetch_add(1, Ordering::Relaxed);
    let root = format!("berth-test-probe-{}-{number}", std::process::id());
    let found = cgroups::detect(&root);
    ExecFixture::remove_cgroups(&root);
    Some(found.unwrap().mode())
}

pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
