//! Tests the exec executor, including its shim and init, with real cgroups.
//!
//! Workloads are named by strings: `hog N` touches N MiB, `burn N` spins for N ms, and `daemons N` leaves N
//! detached processes behind. `keep-hog N` runs the hog as a child, and sleeps. Every task is limited to 64
//! MiB.

use std::fs;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use berth_executors::devices::Devices;
use berth_executors::exec::{Config, ExecExecutor, IsolationChoice};
use berth_executors::executor::{AttemptResult, Event, Executor, Health, Isolation, Launch, Limits, Program};
use berth_executors::networks::Firewall;
use berth_executors::policy::Policy;
use berth_executors::{cgroups, networks};
use berth_shim::cgroup::CgroupSet;
use berth_shim::process::boot_id;
use berth_shim::record::LogSizes;
use berth_types::assignment;
use berth_types::fixtures::test_launch;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::{Case, root, wait_for, workloads};

pub(crate) const CASES: &[Case] = &[
    ("runs_tasks_in_cgroups", runs_tasks_in_cgroups),
    ("reports_oom_kill", reports_oom_kill),
    ("kills_daemons_when_task_exits", kills_daemons_when_task_exits),
    ("stop_terminates_task", stop_terminates_task),
];

const TIMEOUT: Duration = Duration::from_secs(60);

struct Fixture {
    executor: ExecExecutor,
    events: Receiver<Event>,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let (sink, events) = sync_channel(100);
        let dir = tempfile::tempdir().unwrap();
        let test_binary = std::env::current_exe().unwrap();
        let config = Config {
            secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
            root_dir: dir.path().join("root"),
            volumes: dir.path().join("volumes"),
            python: Default::default(),
            registry: None,
            firewall: Firewall::new(&root(), Vec::new(), Vec::new()),
            uploads: "/nowhere".into(),
            devices: Devices::default(),
            // Use the host network, because the test VM has no networking tools.
            policy: Policy {
                host_paths: vec![test_binary.clone().into()],
                host_network: true.into(),
                ..Policy::default()
            },
            shim_program: test_binary,
            transfer_program: None,
            cgroup_root: root(),
            isolation: IsolationChoice::Best,
            end_with: None,
            open_files: None,
            log: LogSizes::default(),
            launchers: 1,
        };
        Fixture { executor: ExecExecutor::new(config, sink), events, dir }
    }

    /// Starts a workload as an attempt and waits until it is running.
    fn start(&mut self, workload: &str) -> Launch {
        let launch = Launch {
            attempt: AttemptHandle(1),
            name: "case".to_owned(),
            dir: self.dir.path().to_owned(),
            boot_id: boot_id().unwrap(),
            contact: Default::default(),
            restarts: 0,
            params: assignment::Launch {
                limits: Limits {
                    cpu_milli: Some(500),
                    memory_max: Some(64 << 20),
                    pids: 100,
                    cpu_max: None,
                    disk_max: None,
                },
                ..test_launch(Program::Exec { command: workloads::command(workload) })
            },
        };
        self.executor.start(launch.clone());
        match self.events.recv_timeout(TIMEOUT).unwrap() {
            Event::Started { .. } => launch,
            Event::Ended { end, .. } => panic!("finished without starting: {end:?}"),
        }
    }

    fn end(&mut self) -> AttemptResult {
        match self.events.recv_timeout(TIMEOUT).unwrap() {
            Event::Ended { end, .. } => end,
            other @ Event::Started { .. } => panic!("expected a result: {other:?}"),
        }
    }

    fn cgroup_set(&self) -> CgroupSet {
        cgroups::detect(&root()).unwrap().groups("case")
    }

    fn wait_clean(&self) {
        let cgroups = cgroups::detect(&root()).unwrap();
        wait_for("the cgroup's removal", || !cgroups.names().unwrap().contains(&"case".to_owned()));
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        networks::remove(&root());
    }
}

fn runs_tasks_in_cgroups() {
    let mut fixture = Fixture::new();
    match fixture.executor.health() {
        Health::Ready { detail, missing } => {
            println!("       isolation: {detail}");
            assert!(!missing.contains(&Isolation::Cgroups));
        }
        Health::Unavailable { reason } => panic!("{reason}"),
    }
    fixture.start("burn 200");
    assert!(fixture.cgroup_set().is_populated().unwrap());
    for path in fixture.cgroup_set().paths() {
        assert!(!fs::read_to_string(path.join("cgroup.procs")).unwrap().is_empty(), "{}", path.display());
    }
    let end = fixture.end();
    assert_eq!(end.reason, EndReason::Succeeded);

    // `burn` measures wall time, of which a busy host may grant only a fraction.
    assert!(end.cpu_ms >= 20 && end.memory_peak > 0, "{end:?}");
    fixture.wait_clean();
    let mut fixture = Fixture::new();
    fixture.start("exit 7");
    assert_eq!(fixture.end().reason, EndReason::FailedExit(7));
    fixture.wait_clean();
}

fn reports_oom_kill() {
    // An OOM kill of any process ends the whole task.
    for workload in ["hog 200", "keep-hog 200"] {
        let mut fixture = Fixture::new();
        fixture.start(workload);
        assert_eq!(fixture.end().reason, EndReason::OomKilled);
        fixture.wait_clean();
    }
}

fn kills_daemons_when_task_exits() {
    let mut fixture = Fixture::new();
    fixture.start("daemons 20");
    assert_eq!(fixture.end().reason, EndReason::Succeeded);
    fixture.wait_clean();
}

fn stop_terminates_task() {
    let mut fixture = Fixture::new();
    let launch = fixture.start("sleep");
    fixture.executor.stop(launch.attempt, Millis::from_secs(30));
    assert_eq!(fixture.end().reason, EndReason::FailedSignal(15));
    fixture.wait_clean();
}
