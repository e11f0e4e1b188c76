//! Tests that the tasks of a run, which follow each other in a slot, see no trace of each
//! other. Except for `leaks`, they need only BusyBox, and also run in the cgroup v2 test VM.
//!
//! A *slot* is a reusable sandbox with its cgroups and its *shim*, the process that supervises the tasks. Two
//! tasks with the same shim have thus run in the same slot.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use berth_executors::cgroups;
use berth_executors::exec::IsolationChoice::Best;
use berth_executors::executor::{AttemptResult, Event, Executor, Health, Launch, Recovered};
use berth_shim::log::Stream;
use berth_shim::process::Process;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_test_support::{Capability, require};
use berth_types::model::Isolation;
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::fixture::{Agent, ExecFixture, TIMEOUT, wait_for};

mod leaks;

const USER: u32 = 1_900_000_011;
/// Maximum number of tries to get two tasks to run in the same shim. On a slow host, a shim may exit before
/// the next task arrives.
const MAX_ATTEMPTS: usize = 10;

struct Node {
    agent: Agent,
    fixture: ExecFixture,
}

impl Node {
    fn new() -> Option<Node> {
        Node::of(ExecFixture::new(Best))
    }

    fn of(fixture: ExecFixture) -> Option<Node> {
        // The cgroup v2 guest has no task networks, which these tests do not need.
        if !(Capability::Mounts.require() && Capability::Cgroups.require()) {
            return None;
        }

        let agent = fixture.start();
        let health = agent.executor.health();
        let is_optional = |kind: &Isolation| *kind == Isolation::Network;
        assert!(
            matches!(&health, Health::Ready { missing, .. } if missing.iter().all(is_optional)),
            "{health:?}"
        );
        Some(Node { agent, fixture })
    }

    /// Returns a task that waits until its shim has written the run record, and then runs `script`.
    fn task(&self, script: &str) -> Launch {
        let mut launch =
            self.fixture.script(&format!("until test -e go; do sleep 0.05; done; rm go; {script}"));
        launch.params.user = Some(USER);
        launch
    }

    /// Starts a task and returns its shim.
    fn start(&mut self, launch: &Launch) -> Process {
        self.agent.executor.start(launch.clone());
        self.agent.wait_started(launch);
        let record = || RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap();
        wait_for("the run record", || record().is_some());
        fs::write(launch.dir.join("task/work/go"), "").unwrap();
        record().unwrap().shim
    }

    /// Runs the `first` script, then starts the `second` in the same slot.
    ///
    /// Returns the result of the first task, the launch of the second, and their shim.
    fn start_after(&mut self, first: &str, second: &str) -> (AttemptResult, Launch, Process) {
        let (end, [_, second], shim) = self.start_pair(first, second);
        (end, second, shim)
    }

    fn run(&mut self, script: &str) -> AttemptResult {
        let launch = self.task(script);
        self.start(&launch);
        self.agent.wait_ended(&launch)
    }

    /// Like `start_after`, but returns both launches.
    fn start_pair(&mut self, first: &str, second: &str) -> (AttemptResult, [Launch; 2], Process) {
        for _ in 0..MAX_ATTEMPTS {
            let first = self.task(first);
            let second = self.task(second);
            let shim = self.start(&first);
            let end = self.agent.wait_ended(&first);
            if self.start(&second) == shim {
                return (end, [first, second], shim);
            }
            self.agent.executor.stop(second.attempt, Millis(0));
            self.agent.wait_ended(&second);
        }
        panic!("no shim was reused");
    }

    fn output(&self, launch: &Launch) -> String {
        String::from_utf8(self.fixture.read_log(launch, Stream::Stdout)).unwrap()
    }
}

fn is_gone(shim: Process) -> bool {
    shim.open().map_or(true, |shim| shim.exits_within(std::time::Duration::ZERO))
}

#[test]
fn task_sees_no_files_of_previous_task() {
    let Some(mut node) = Node::new() else { return };
    let first = "echo left; touch /tmp/a /dev/shm/b c; echo a=b > $BERTH_OUTPUT; exit 3";
    let second = "ls /tmp /dev/shm | grep -c '^[ab]$'; ls; echo end";
    let (end, second, _) = node.start_after(first, second);
    assert_eq!((end.reason, end.output), (EndReason::FailedExit(3), b"a=b\n".to_vec()));
    let end = node.agent.wait_ended(&second);
    assert_eq!((end.reason, end.output), (EndReason::Succeeded, Vec::new()));
    assert_eq!(node.output(&second), "0\nend\n");
}

#[test]
fn task_sees_no_ipc_objects_of_previous_task() {
    if !require(Path::new("/usr/bin/perl").exists(), "Perl") {
        return;
    }
    let Some(mut node) = Node::new() else { return };
    // Each command below creates an IPC object exclusively, so it fails if the object already exists.
    // The flags are `IPC_CREAT | IPC_EXCL` with mode 0600, and 7 is an arbitrary key.
    let new = 0o3600;

    // The system call number of `mq_open`. Its flags below, 0302, are `O_CREAT | O_EXCL | O_RDWR`.
    let open_queue = if cfg!(target_arch = "x86_64") { 240 } else { 180 };
    for create in [
        format!("defined shmget(7, 4096, {new})"),
        format!("defined semget(7, 1, {new})"),
        format!("defined msgget(7, {new})"),
        // The per-user limit allows exactly nine message queues of this size.
        format!("9 == grep {{ syscall({open_queue}, $name = qq(queue$_), 0302, 0600, 0) >= 0 }} 1..9"),
    ] {
        let script = format!("perl -e '{create} or die $!'");
        let first = node.run(&script);
        let second = node.run(&script);
        assert_eq!([first.reason, second.reason], [EndReason::Succeeded, EndReason::Succeeded], "{create}");
    }
}

#[test]
fn stop_reaches_task_that_just_started() {
    let Some(mut node) = Node::new() else { return };
    node.run("true");
    let mut launch = node.fixture.script("touch begun; exec sleep 300");
    launch.params.user = Some(USER);
    node.agent.executor.start(launch.clone());
    wait_for("the task to start", || launch.dir.join("task/work/begun").exists());
    node.agent.executor.stop(launch.attempt, Millis(10_000));
    node.agent.wait_started(&launch);
    assert_eq!(node.agent.wait_ended(&launch).reason, EndReason::FailedSignal(15));
}

#[test]
fn each_task_has_its_own_progress() {
    if !require(Path::new("/usr/bin/perl").exists(), "Perl") {
        return;
    }
    let Some(mut node) = Node::new() else { return };
    let report = |done: u32, times: u32| {
        format!(
            r#"perl -MSocket -e 'socket(S, AF_UNIX, SOCK_DGRAM, 0); send(S, q({{"done": {done}}}), 0, sockaddr_un($ENV{{BERTH_SOCK}})) for 1..{times}'"#
        )
    };
    let done = |end: AttemptResult| end.progress.map(|progress| progress.done);
    let (end, second, _) = node.start_after(&report(3, 1), &report(7, 1));
    assert_eq!([end, node.agent.wait_ended(&second)].map(done), [Some(3), Some(7)]);

    // No part of a flood of updates may be left in the socket for the next task.
    let (_, second, _) = node.start_after(&report(5, 1000), "true");
    assert_eq!(done(node.agent.wait_ended(&second)), None);
}

#[test]
fn usage_and_oom_are_per_task() {
    let Some(mut node) = Node::new() else { return };
    let (end, second, _) = node.start_after("dd if=/dev/zero of=/dev/null bs=64M count=1", "true");
    assert!(end.memory_peak >= 64 << 20, "{end:?}");
    let end = node.agent.wait_ended(&second);
    assert!(end.memory_peak < 32 << 20, "{end:?}");

    let busy = "i=0; while test $i -lt 100000; do i=$((i + 1)); done";
    let (first, second, _) = node.start_after(busy, "dd if=/dev/zero of=/dev/null bs=16M count=1");
    let second = node.agent.wait_ended(&second);
    assert!(second.cpu_ms < first.cpu_ms && second.memory_peak >= 16 << 20, "{first:?} {second:?}");

    // A buffer of 400 MiB exceeds the fixture's limit of 256 MiB.
    let (_, greedy, _) = node.start_after("true", "dd if=/dev/zero of=/dev/null bs=400M count=1");
    assert_eq!(node.agent.wait_ended(&greedy).reason, EndReason::OomKilled);
    assert_eq!(node.run("true").reason, EndReason::Succeeded);
}

#[test]
fn tiny_memory_limit_is_not_a_node_failure() {
    let Some(mut node) = Node::new() else { return };
    let mut launch = node.task("true");
    launch.params.limits.memory_max = Some(8 << 10);
    assert_eq!(node.agent.run_to_completion(&launch).reason, EndReason::OomKilled);
}

#[test]
fn task_in_reused_shim_stops_and_dies_with_shim() {
    let Some(mut node) = Node::new() else { return };
    let (_, second, _) = node.start_after("true", "exec sleep 300");
    node.agent.executor.stop(second.attempt, Millis(10_000));
    assert_eq!(node.agent.wait_ended(&second).reason, EndReason::FailedSignal(15));

    let (_, second, shim) = node.start_after("true", "exec sleep 300");
    let task = RunRecord::read(&second.dir.join(RUN_FILE)).unwrap().unwrap().task;
    // Stop the agent first, because it would also kill the task.
    let Node { agent, fixture } = node;
    drop(agent);
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    wait_for("the task to die", || is_gone(task));
    let mut agent = fixture.start();
    let reason = match agent.executor.recover(vec![second.clone()]).unwrap().remove(0) {
        Recovered::Ended { end, .. } => end.reason,
        Recovered::Running { .. } => agent.wait_ended(&second).reason,
    };
    assert_eq!(reason, EndReason::FailedSignal(9));
    wait_for("the removal of its cgroup", || agent.executor.orphans().is_empty() && has_no_cgroups(&fixture));
}

#[test]
fn task_outlives_agent_and_is_not_confused_with_its_predecessor() {
    let Some(mut node) = Node::new() else { return };
    let (_, launches, shim) = node.start_pair("true", "until test -e end; do sleep 0.05; done; exit 7");
    let Node { agent, fixture } = node;
    drop(agent);

    let mut agent = fixture.start();
    let found = agent.executor.recover(launches.to_vec()).unwrap();
    assert!(matches!(found[..], [Recovered::Ended { .. }, Recovered::Running { .. }]), "{found:?}");
    let [first, second] = launches;
    agent.executor.stop(first.attempt, Millis(0));
    agent.executor.remove(first.attempt);
    assert!(agent.executor.orphans().is_empty());

    fs::write(second.dir.join("task/work/end"), "").unwrap();
    assert_eq!(agent.wait_ended(&second).reason, EndReason::FailedExit(7));
    wait_for("the end of the slot", || is_gone(shim) && has_no_cgroups(&fixture));
}

#[test]
fn slots_are_for_one_run_with_one_set_of_limits_and_end_when_idle() {
    let Some(mut node) = Node::new() else { return };
    let mut launches = [(); 5].map(|()| node.task("true"));
    launches[1].params.user = Some(USER + 1);
    launches[2].params.labels.run.0 += 1;
    launches[3].params.labels.tenant = "another".to_owned();
    launches[4].params.limits.pids += 1;

    let shims = HashSet::from(launches.map(|launch| {
        let shim = node.start(&launch);
        assert_eq!(node.agent.wait_ended(&launch).reason, EndReason::Succeeded);
        shim
    }));

    assert_eq!(shims.len(), 5);
    wait_for("the shims to exit", || shims.iter().copied().all(is_gone) && has_no_cgroups(&node.fixture));
}

#[test]
fn restart_removes_idle_slots_of_killed_agent() {
    let Some(mut node) = Node::new() else { return };
    let groups = cgroups::detect(&node.fixture.cgroup_root).unwrap().groups("run.step.0.1");
    groups.paths().for_each(|group| fs::create_dir_all(group).unwrap());

    node.agent.executor.recover(Vec::new()).unwrap();

    assert!(has_no_cgroups(&node.fixture));
}

#[test]
fn burst_of_instant_tasks_needs_few_slots_and_no_mounts() {
    const TASKS: usize = 2_000;
    /// The test fails as soon as there are more, long before they could use up the host's memory.
    const SLOTS_MAX: usize = 200;
    let Some(mut node) = Node::new() else { return };
    let cgroups = cgroups::detect(&node.fixture.cgroup_root).unwrap();
    for _ in 0..TASKS {
        node.agent.executor.start(node.fixture.command(&["true"]));
    }

    let mut ended = 0;
    while ended < TASKS {
        let Event::Ended { end, .. } = node.agent.events.recv_timeout(TIMEOUT).unwrap() else { continue };
        assert_eq!(end.reason, EndReason::Succeeded);
        assert!(cgroups.names().unwrap().len() <= SLOTS_MAX);
        ended += 1;
    }

    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains(&format!("{}.", node.fixture.cgroup_root)), "{mounts}");
}

#[test]
fn death_of_idle_shim_loses_no_task() {
    let Some(mut node) = Node::new() else { return };
    let first = node.task("true");
    let second = node.task("true");
    let shim = node.start(&first);
    node.agent.wait_ended(&first);
    let _ = shim.open().map(|shim| shim.signal(9));
    wait_for("the shim to die", || is_gone(shim));
    node.start(&second);
    assert_eq!(node.agent.wait_ended(&second).reason, EndReason::Succeeded);
}

#[test]
fn slots_are_reused_after_the_fork_server_has_died() {
    let Some(mut node) = Node::new() else { return };
    let first = node.task("exec sleep 300");
    let status = fs::read_to_string(format!("/proc/{}/status", node.start(&first).pid)).unwrap();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    let server = Process::from_pid(parent.trim().parse().unwrap()).unwrap();

    server.open().unwrap().signal(9).unwrap();
    wait_for("the fork server to die", || is_gone(server));
    node.agent.executor.stop(first.attempt, Millis(0));
    node.agent.wait_ended(&first);

    let (_, second, _) = node.start_after("true", "true");
    assert_eq!(node.agent.wait_ended(&second).reason, EndReason::Succeeded);
}

fn has_no_cgroups(fixture: &ExecFixture) -> bool {
    let attempts =
        ExecFixture::cgroup_dirs(&fixture.cgroup_root).into_iter().map(|root| root.join("attempts"));
    !attempts.flat_map(|dir| fs::read_dir(dir).unwrap().flatten()).any(|entry| entry.path().is_dir())
}

#[test]
fn every_task_sees_its_own_limits_and_home() {
    const SCRIPT: &str = r#"
        cd /sys/fs/cgroup
        cat memory.max memory/memory.limit_in_bytes cpu.max cpu/cpu.cfs_quota_us 2>/dev/null | cut -d' ' -f1
        grep -qx $$ cgroup.procs memory/cgroup.procs 2>/dev/null || echo another cgroup
        find . -mindepth 2 -type d
        for name in $(test -d memory && grep -ow 'cpuacct\|cpuset' /proc/self/cgroup); do
            grep -q " - cgroup .*$name" /proc/self/mountinfo || echo the JVM needs $name
        done
        test -r /sys/devices/system/cpu/online || echo no processors
        test ! -e /etc/passwd || grep -q ":$(id -u)::$HOME:" /etc/passwd || echo another home
        echo $LANG"#;

    let Some(mut node) = Node::new() else { return };
    for _ in 0..3 {
        let mut launch = node.fixture.script(SCRIPT);
        launch.params.user = Some(USER);
        launch.params.limits.memory_max = Some(64 << 20);
        launch.params.limits.cpu_max = Some(500);
        assert_eq!(node.agent.run_to_completion(&launch).reason, EndReason::Succeeded);

        // 64 MiB, and half a core as microseconds per period of 100 ms. The other checks print only on
        // failure.
        let printed = node.fixture.read_log(&launch, Stream::Stdout);
        assert_eq!(String::from_utf8_lossy(&printed), "67108864\n50000\nC.UTF-8\n");
    }
}
