//! Kills an agent while its tasks are running. The next agent must adopt the same processes and report their
//! real exit codes. If the data directory was wiped in between, it must kill them as orphans. If no agent is
//! restarted, tasks with a disconnect timeout must still stop.
//!
//! The same binary acts as the test, the agent to be killed and the shims. The `drive` loop plays the leader.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]
#![allow(clippy::print_stdout, reason = "the child agent reports on stdout when its tasks are running")]
#![allow(clippy::unwrap_used, reason = "a test program")]

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use berth_agent::clock::Now;
use berth_agent::disk::FsDisk;
use berth_agent::effect::Effect;
use berth_agent::effect::runner::{EffectRunner, Paths};
use berth_agent::executor_events;
use berth_agent::protocol::{
    Assignment, Desired, Fence, FromAgent, Intent, Launch, LeaderMessage, Program, ToAgent,
};
use berth_agent::supervisor::retention::Retention;
use berth_agent::supervisor::session::SessionId;
use berth_agent::supervisor::{Config, Input, Output, Recovery, Supervisor};
use berth_executors::exec::{self, ExecExecutor, IsolationChoice};
use berth_executors::executor::{Event, Executor, Health, Isolation};
use berth_executors::networks::Firewall;
use berth_executors::policy::Policy;
use berth_shim::record::Record as _;
use berth_test_support::{Capability, is_root_without_sandboxes};
use berth_types::command::AttemptUpdate;
use berth_types::fixtures::test_launch;
use berth_types::id::{AttemptHandle, ClusterId, EntryId, JournalId, NodeEpoch};
use berth_types::job_spec::{ExecutorKind, RuntimeOptions, STOP_AFTER_MIN};
use berth_types::model::NodeFacts;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

const TASKS: u64 = 50;
/// The attempt that has a disconnect timeout.
const WITH_DISCONNECT_TIMEOUT: u64 = TASKS + 1;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The first argument that makes this binary act as the agent to be killed.
const AGENT: &str = "agent-to-be-killed";

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if berth_shim::is_shim(&args) {
        return berth_shim::main(&args);
    }
    match args.get(1).and_then(|argument| argument.to_str()) {
        Some("--list") => {}
        Some(AGENT) => {
            let text = |index: usize| args[index].to_str().unwrap();
            run_child_agent(Path::new(&args[2]), text(3), text(4).parse().unwrap());
        }
        Some(_) | None => {
            tasks_survive_agent_kill_with_real_exit_codes();
            println!("tasks_survive_agent_kill_with_real_exit_codes: ok");
            orphans_are_killed_after_a_minute();
            println!("orphans_are_killed_after_a_minute: ok");
            disconnect_timeout_is_enforced_without_agent();
            println!("disconnect_timeout_is_enforced_without_agent: ok");
        }
    }
    ExitCode::SUCCESS
}

/// Starts the tasks, prints a line once all are running, and waits to be killed.
fn run_child_agent(data_dir: &Path, cgroup: &str, tasks: u64) {
    let mut agent = Agent::start(data_dir, cgroup);
    agent.welcome();
    agent.send_desired((1..=tasks).map(|attempt| assignment(attempt, data_dir)).collect());
    agent.drive(|agent| agent.started.len() == usize::try_from(tasks).unwrap());
    println!("running");
    std::thread::sleep(TIMEOUT);
}

/// Runs an agent in a child process and kills it once its tasks are running.
fn start_and_kill_agent(home: &Path, cgroup: &str, tasks: u64) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([AGENT.as_ref(), home.as_os_str(), cgroup.as_ref(), tasks.to_string().as_ref()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "running\n");
    child.kill().unwrap();
    child.wait().unwrap();
}

fn tasks_survive_agent_kill_with_real_exit_codes() {
    let home = tempfile::tempdir().unwrap();
    let cgroup = format!("berth-killed-{}", std::process::id());
    start_and_kill_agent(home.path(), &cgroup, TASKS);
    // Half of the tasks exit while no agent is running, and the rest after the next agent has adopted them.
    let release =
        |number: u64| std::fs::write(marker_dir(home.path()).join(format!("go{number}")), "").unwrap();
    (1..=TASKS / 2).for_each(release);

    let started_at = Instant::now();
    let mut agent = Agent::start(home.path(), &cgroup);
    println!("recovered in {} ms", started_at.elapsed().as_millis());

    (TASKS / 2 + 1..=TASKS).for_each(release);
    agent.welcome();
    agent.send_desired((1..=TASKS).map(|attempt| assignment(attempt, home.path())).collect());
    agent.drive(|agent| agent.results.len() == usize::try_from(TASKS).unwrap());
    assert_eq!(agent.executor().orphans(), Vec::<String>::new());

    for attempt in 1..=TASKS {
        let expected = match i32::try_from(attempt % 7).unwrap() {
            0 => EndReason::Succeeded,
            code => EndReason::FailedExit(code),
        };
        assert_eq!(agent.results[&attempt], expected, "attempt {attempt}");
        let starts =
            std::fs::read_to_string(marker_dir(home.path()).join(format!("lives{attempt}"))).unwrap();
        assert_eq!(starts, "x", "attempt {attempt} was started more than once");
    }

    agent.forget();
    drop(agent);
    remove_cgroups(Path::new("/sys/fs/cgroup"), &cgroup);
}

fn orphans_are_killed_after_a_minute() {
    let home = tempfile::tempdir().unwrap();
    let cgroup = format!("berth-wiped-{}", std::process::id());
    start_and_kill_agent(home.path(), &cgroup, 2);

    // An agent with an empty data directory finds the tasks' cgroups, but has no record of them.
    let wiped = tempfile::tempdir().unwrap();
    let mut agent = Agent::start(wiped.path(), &cgroup);
    let orphans = agent.executor().orphans();
    if lacks_cgroups(&**agent.executor()) {
        Capability::Cgroups.skip();
        return;
    }
    assert_eq!(orphans, ["a1", "a2"]);
    agent.input(Input::Orphans(ExecutorKind::Exec, orphans.clone()));
    assert_eq!(agent.supervisor.stats().orphans, 2);

    // Shift the agent's clock to just before the end of the minute, and then to just after it.
    agent.clock_offset = Millis(59_000);
    let seen = agent.executor().orphans();
    agent.input(Input::Orphans(ExecutorKind::Exec, seen));
    assert_eq!(
        (agent.killed.len(), agent.executor().orphans()),
        (0, orphans.clone()),
        "orphans were killed too early"
    );

    agent.clock_offset = Millis(61_000);
    agent.input(Input::Orphans(ExecutorKind::Exec, orphans.clone()));
    assert_eq!(agent.killed, orphans);

    let deadline = Instant::now() + TIMEOUT;
    loop {
        let left = agent.executor().orphans();
        agent.input(Input::Orphans(ExecutorKind::Exec, left.clone()));
        if left.is_empty() {
            break;
        }
        assert!(Instant::now() < deadline, "{left:?} are still running");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(agent.supervisor.stats().orphans, 0);

    drop(agent);
    remove_cgroups(Path::new("/sys/fs/cgroup"), &cgroup);
}

fn disconnect_timeout_is_enforced_without_agent() {
    let home = tempfile::tempdir().unwrap();
    let cgroup = format!("berth-disconnect-{}", std::process::id());
    start_and_kill_agent(home.path(), &cgroup, WITH_DISCONNECT_TIMEOUT);
    let started_at = Instant::now();
    let record = |attempt: u64| home.path().join(format!("attempts/a{attempt}/exit.rec"));
    while !record(WITH_DISCONNECT_TIMEOUT).exists() {
        assert!(started_at.elapsed() < TIMEOUT, "the task is still running");
        std::thread::sleep(Duration::from_millis(50));
    }
    println!("the task exited {} ms after its agent", started_at.elapsed().as_millis());

    // The timeout is 5 s from the last contact, which was a little before the agent was killed.
    assert!(started_at.elapsed() > Duration::from_secs(3), "the task was stopped too early");
    assert!(!record(1).exists(), "the other tasks keep running");

    (1..WITH_DISCONNECT_TIMEOUT)
        .for_each(|number| std::fs::write(marker_dir(home.path()).join(format!("go{number}")), "").unwrap());
    let mut agent = Agent::start(home.path(), &cgroup);
    agent.welcome();
    agent.send_desired(
        (1..=WITH_DISCONNECT_TIMEOUT).map(|attempt| assignment(attempt, home.path())).collect(),
    );

    agent.drive(|agent| agent.results.len() == usize::try_from(WITH_DISCONNECT_TIMEOUT).unwrap());
    assert_eq!(agent.results[&WITH_DISCONNECT_TIMEOUT], EndReason::NodeLost);

    agent.forget();
    drop(agent);
    remove_cgroups(Path::new("/sys/fs/cgroup"), &cgroup);
}

fn lacks_cgroups(executor: &dyn Executor) -> bool {
    matches!(executor.health(), Health::Ready { missing, .. } if missing.contains(&Isolation::Cgroups))
}

/// Removes this test's cgroups once the last shim has left them.
fn remove_cgroups(dir: &Path, cgroup: &str) {
    berth_executors::networks::remove(cgroup);
    let dirs = |dir: &Path| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|path| path.is_dir() && !path.is_symlink())
            .collect::<Vec<_>>()
    };
    for mount in dirs(dir).into_iter().chain([dir.to_owned()]) {
        let root = mount.join(cgroup);
        let deadline = Instant::now() + TIMEOUT;
        while root.exists() && Instant::now() < deadline {
            for child in dirs(&root).into_iter().flat_map(|child| dirs(&child).into_iter().chain([child])) {
                // The cgroup may still be busy or already removed; the loop retries until the root is gone.
                let _ = std::fs::remove_dir(child);
            }
            if std::fs::remove_dir(&root).is_err() {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        assert!(!root.exists(), "{} is left over", root.display());
    }
}

/// Returns the directory for the tasks' marker files.
fn marker_dir(data_dir: &Path) -> PathBuf {
    let dir = data_dir.join("marks");
    if !dir.exists() {
        std::fs::create_dir(&dir).unwrap();
        std::fs::set_permissions(&dir, Permissions::from_mode(0o777)).unwrap();
    }
    dir
}

/// A task that records its start, waits to be released, and exits with a code derived from its number.
/// It also exits once the test has removed its directory.
fn assignment(attempt: u64, dir: &Path) -> Assignment {
    let script = format!(
        "printf x >> {0}/lives{attempt}; until [ -e {0}/go{attempt} ] || [ ! -d {0} ]; do sleep 0.05; done; exit {1}",
        marker_dir(dir).display(),
        attempt % 7
    );
    let command = ["/bin/sh", "-c", &script].map(str::to_owned).to_vec();
    let launch = Launch {
        env: vec![("PATH".into(), "/usr/bin:/bin".into())],
        runtime: RuntimeOptions {
            api: None,
            timeout: None,
            stop_grace: Millis(100),
            network: None,
            stop: Default::default(),
        },
        disconnect_timeout: (attempt == WITH_DISCONNECT_TIMEOUT).then_some(STOP_AFTER_MIN),
        ..test_launch(Program::Exec { command })
    };
    let (attempt, name) = (AttemptHandle(attempt), format!("a{attempt}"));
    Assignment { attempt, name, intent: Intent::Start(Box::new(launch)) }
}

struct Agent {
    supervisor: Supervisor,
    runner: EffectRunner<FsDisk>,
    events: Receiver<Event>,
    session: SessionId,
    index: u64,
    started: BTreeMap<u64, ()>,
    results: BTreeMap<u64, EndReason>,
    /// Orphans that the agent asked to kill.
    killed: Vec<String>,
    /// Offset added to the agent's boot clock.
    clock_offset: Millis,
    contact: PathBuf,
}

impl Agent {
    fn start(data_dir: &Path, cgroup: &str) -> Agent {
        let (sink, events) = executor_events();
        let executor = exec::Config {
            secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
            shim_program: std::env::current_exe().unwrap(),
            transfer_program: None,
            cgroup_root: cgroup.to_owned(),
            root_dir: data_dir.join("root"),
            volumes: data_dir.join("volumes"),
            python: Default::default(),
            registry: None,
            firewall: Firewall::new(cgroup, Vec::new(), Vec::new()),
            uploads: "/nowhere".into(),
            policy: Policy {
                writable_paths: vec![marker_dir(data_dir).into()],
                no_sandbox: is_root_without_sandboxes(),
                host_network: is_root_without_sandboxes().into(),
                ..Policy::default()
            },
            devices: Default::default(),
            isolation: IsolationChoice::Best,
            end_with: None,
            open_files: None,
            log: Default::default(),
            launchers: 2,
        };
        let mut executor = ExecExecutor::new(executor, sink);

        let paths = Paths { data_dir: data_dir.to_owned(), contact: data_dir.join("contact") };
        let config = Config {
            node: "n1".into(),
            version: "0".into(),
            servers: vec!["leader:1".into()],
            incarnation: 1,
            new_journal_id: JournalId(1),
            boot_id: berth_shim::process::boot_id().unwrap(),
            seed: 1,
            paths: paths.clone(),
            run_dirs: data_dir.join("runs"),
            kinds: [ExecutorKind::Exec].into(),
            facts: NodeFacts::default(),
            no_sandbox: false,
            retention: Retention::default(),
        };

        let opened = Recovery::open(config, FsDisk::new(data_dir.to_owned())).unwrap();
        let found = executor.recover(opened.launches(ExecutorKind::Exec)).unwrap();
        let (supervisor, journal) = opened.resume(found, None, Now::read());
        let runner = EffectRunner::new(journal, vec![Box::new(executor)], paths);

        let session = SessionId(0);
        let index = 1;
        let started = BTreeMap::new();
        let results = BTreeMap::new();
        let killed = Vec::new();
        Agent {
            supervisor,
            runner,
            events,
            session,
            index,
            started,
            results,
            killed,
            clock_offset: Millis(0),
            contact: data_dir.join("contact"),
        }
    }

    fn input(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            let now = Now::read();
            let now = Now { boot: now.boot + self.clock_offset, ..now };
            let mut effects = Vec::new();
            for output in self.supervisor.handle(input, now) {
                match output {
                    Output::Dial { session, .. } => self.session = session,
                    Output::Send { message: FromAgent::Reports { reports, .. }, .. } => {
                        let up_to = reports.last().unwrap().sequence;
                        for report in reports {
                            let attempt = report.attempt.0;
                            match report.update {
                                AttemptUpdate::Started { .. } => drop(self.started.insert(attempt, ())),
                                AttemptUpdate::Ended { reason, .. } => {
                                    drop(self.results.insert(attempt, reason))
                                }
                            }
                        }
                        inputs.push(self.fenced(LeaderMessage::ReportsAck { up_to }));
                    }
                    Output::Send { message: FromAgent::Heartbeat { boot, .. }, .. } => {
                        inputs.push(self.fenced(LeaderMessage::HeartbeatAck {
                            idle_interval: Millis(0),
                            boot,
                            lease: Millis(5_000),
                            maintenance: Millis(0),
                            servers: vec![],
                        }));
                    }
                    Output::Send { .. } | Output::Welcomed { .. } => {}
                    // A forward clock jump makes the session time out.
                    Output::Close { .. } => assert!(self.clock_offset > Millis(0), "the session was closed"),
                    Output::StartChecks(_) | Output::StopChecks(_) | Output::EraseFiles(_) => {}
                    Output::Contact(contact) => std::fs::write(&self.contact, contact.encode()).unwrap(),
                    Output::Effect(effect) => {
                        if let Effect::KillOrphan { name, .. } = &effect {
                            self.killed.push(name.clone());
                        }
                        effects.push(effect);
                    }
                }
            }
            assert_eq!(self.runner.run(effects).unwrap(), []);
        }
    }

    fn executor(&mut self) -> &mut Box<dyn Executor> {
        self.runner.executors().next().unwrap()
    }

    fn fenced(&self, message: LeaderMessage) -> Input {
        let fence = Fence { cluster: ClusterId(1), cluster_epoch: 0, term: 1, epoch: NodeEpoch(1) };
        Input::Message(self.session, ToAgent::Fenced(fence, message))
    }

    fn welcome(&mut self) {
        self.input(Input::Tick);
        self.input(Input::Connected(self.session));
        let reported = 0;
        let said = LeaderMessage::Welcome {
            lease: Millis(5_000),
            heartbeat: Millis(1_000),
            reported,
            maintenance: Millis(0),
            servers: vec![],
        };
        self.input(self.fenced(said));
    }

    fn send_desired(&mut self, set: Vec<Assignment>) {
        self.index += 1;
        let generation = EntryId { term: 1, index: self.index };
        let desired = Desired { generation, full: true, set, ..Desired::default() };
        self.input(self.fenced(LeaderMessage::Desired(desired)));
    }

    fn drive(&mut self, done: impl Fn(&Agent) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !done(self) {
            assert!(Instant::now() < deadline, "{} started, ends: {:?}", self.started.len(), self.results);
            match self.events.recv_timeout(Duration::from_millis(100)) {
                Ok(event) => self.input(Input::Executor(event)),
                Err(_) => self.input(Input::Tick),
            }
        }
    }

    /// Makes the agent forget all attempts, as a leader does after acknowledging their results.
    fn forget(&mut self) {
        self.send_desired(Vec::new());
        assert_eq!(self.supervisor.stats().ended, 0);
    }
}
