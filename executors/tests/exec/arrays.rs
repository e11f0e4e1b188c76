//! Tests that the tasks of an array, which run one after another in the same shim, see no trace of each
//! other. The scripts need only BusyBox, so they also run in the cgroup v2 test VM.

use std::fs;
use std::path::Path;

use berth_executors::cgroups::{self, Mode};
use berth_executors::exec::IsolationChoice::Best;
use berth_executors::executor::{AttemptResult, Executor, Health, Launch, Recovered};
use berth_shim::log::Stream;
use berth_shim::process::Process;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_test_support::{require, skip};
use berth_types::model::Isolation;
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};

use crate::fixture::{Agent, ExecFixture, IN_ARRAY, SHARED, has_cgroups, wait_for};

mod shared;

const USER: u32 = 1_900_000_011;
/// Maximum number of tries to get two tasks to run in the same shim. On a slow host, a shim may exit before
/// the next task arrives.
const MAX_ATTEMPTS: usize = 10;

struct Array {
    agent: Agent,
    fixture: ExecFixture,
}

impl Array {
    fn new() -> Option<Array> {
        IN_ARRAY.set(true);
        let fixture = ExecFixture::new(Best);
        let agent = fixture.start();
        // The cgroup v2 guest has no task networks, which these tests do not need.
        let is_isolated = match agent.executor.health() {
            Health::Ready { missing, .. } => missing.iter().all(|kind| *kind == Isolation::Network),
            Health::Unavailable { .. } => false,
        };
        if !is_isolated || !Uid::effective().is_root() {
            skip("needs root, sandboxes and cgroups");
            return None;
        }
        Some(Array { agent, fixture })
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

    /// Runs the `first` script, then starts the `second` in the same shim.
    fn start_after(&mut self, first: &str, second: &str) -> (AttemptResult, Launch, Process) {
        for _ in 0..MAX_ATTEMPTS {
            let first = self.task(first);
            let second = self.task(second);
            let shim = self.start(&first);
            let end = self.agent.wait_ended(&first);
            if self.start(&second) == shim {
                return (end, second, shim);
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
fn task_sees_no_files_or_processes_of_previous_task() {
    let Some(mut array) = Array::new() else { return };
    let first = "echo left; touch /tmp/a /dev/shm/b c; echo a=b > $BERTH_OUTPUT; setsid sleep 300 & exit 3";
    let second = "ls /tmp /dev/shm | grep -c '^[ab]$'; ls; ls ../../.. | wc -l; grep -l sleep /proc/[0-9]*/comm; \
                  cat /proc/1/net/dev; echo end";
    let (end, second, _) = array.start_after(first, second);
    assert_eq!((end.reason, end.output), (EndReason::FailedExit(3), b"a=b\n".to_vec()));
    let end = array.agent.wait_ended(&second);
    assert_eq!((end.reason, end.output), (EndReason::Succeeded, Vec::new()));
    assert_eq!(array.output(&second), "0\n1\nend\n");
}

#[test]
fn task_sees_no_ipc_objects_of_previous_task() {
    let Some(mut array) = Array::new().filter(|_| require(Path::new("/usr/bin/perl").exists(), "Perl"))
    else {
        return;
    };
    // Each command below creates an IPC object exclusively, so it fails if the object already exists.
    let new = 0o3600;
    let open_queue = if cfg!(target_arch = "x86_64") { 240 } else { 180 };
    for create in [
        format!("defined shmget(7, 4096, {new})"),
        format!("defined semget(7, 1, {new})"),
        format!("defined msgget(7, {new})"),
        // The per-user limit allows exactly nine message queues of this size.
        format!("9 == grep {{ syscall({open_queue}, $name = qq(queue$_), 0302, 0600, 0) >= 0 }} 1..9"),
    ] {
        let script = format!("perl -e '{create} or die $!'");
        let (first, second, _) = array.start_after(&script, &script);
        let second = array.agent.wait_ended(&second);
        assert_eq!([first.reason, second.reason], [EndReason::Succeeded, EndReason::Succeeded], "{create}");
    }
}

#[test]
fn stop_reaches_task_that_just_started() {
    let Some(mut array) = Array::new() else { return };
    let mut launch = array.fixture.script("touch begun; exec sleep 300");
    launch.params.user = Some(USER);
    array.agent.executor.start(launch.clone());
    wait_for("the task to start", || launch.dir.join("task/work/begun").exists());
    array.agent.executor.stop(launch.attempt, Millis(10_000));
    array.agent.wait_started(&launch);
    assert_eq!(array.agent.wait_ended(&launch).reason, EndReason::FailedSignal(15));
}

#[test]
fn each_task_has_its_own_progress() {
    let Some(mut array) = Array::new().filter(|_| require(Path::new("/usr/bin/perl").exists(), "Perl"))
    else {
        return;
    };
    let report = |done: u32, times: u32| {
        format!(
            r#"perl -MSocket -e 'socket(S, AF_UNIX, SOCK_DGRAM, 0); send(S, q({{"done": {done}}}), 0, sockaddr_un($ENV{{BERTH_SOCK}})) for 1..{times}'"#
        )
    };
    let done = |end: AttemptResult| end.progress.map(|progress| progress.done);
    let (end, second, _) = array.start_after(&report(3, 1), &report(7, 1));
    assert_eq!([end, array.agent.wait_ended(&second)].map(done), [Some(3), Some(7)]);
    // The first task leaves a background process that is still sending progress reports when the task exits.
    let (_, second, _) =
        array.start_after(&format!("{} & {}", report(4, 1_000_000_000), report(5, 100)), "true");
    assert_eq!(done(array.agent.wait_ended(&second)), None);
}

#[test]
fn peak_memory_and_oom_are_per_task() {
    let Some(mut array) = Array::new() else { return };
    let (end, second, _) = array.start_after("dd if=/dev/zero of=/dev/null bs=64M count=1", "true");
    assert!(end.memory_peak >= 64 << 20, "{end:?}");
    let end = array.agent.wait_ended(&second);
    assert!(end.memory_peak < 32 << 20, "{end:?}");

    let (end, second, _) = array.start_after("dd if=/dev/zero of=/dev/null bs=400M count=1", "true");
    assert_eq!(end.reason, EndReason::OomKilled);
    assert_eq!(array.agent.wait_ended(&second).reason, EndReason::Succeeded);
}

#[test]
fn tiny_memory_limit_is_not_a_node_failure() {
    let Some(mut array) = Array::new() else { return };
    let mut launch = array.task("true");
    launch.params.limits.memory_max = Some(8 << 10);
    assert_eq!(array.agent.run_to_completion(&launch).reason, EndReason::OomKilled);
}

#[test]
fn task_in_reused_shim_stops_and_dies_with_shim() {
    let Some(mut array) = Array::new() else { return };
    let (_, second, _) = array.start_after("true", "exec sleep 300");
    array.agent.executor.stop(second.attempt, Millis(10_000));
    assert_eq!(array.agent.wait_ended(&second).reason, EndReason::FailedSignal(15));

    let (_, second, shim) = array.start_after("true", "exec sleep 300");
    let task = RunRecord::read(&second.dir.join(RUN_FILE)).unwrap().unwrap().task;
    // Stop the agent first, because it would also kill the task.
    let Array { agent, fixture } = array;
    drop(agent);
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    wait_for("the task to die", || is_gone(task));
    let mut agent = fixture.start();
    let reason = match agent.executor.recover(vec![second.clone()]).remove(0) {
        Recovered::Ended { end, .. } => end.reason,
        Recovered::Running { .. } => agent.wait_ended(&second).reason,
    };
    assert_eq!(reason, EndReason::FailedSignal(9));
    wait_for("the removal of its cgroup", || agent.executor.orphans().is_empty() && has_no_cgroups(&fixture));
}

#[test]
fn task_in_reused_shim_outlives_agent() {
    let Some(mut array) = Array::new() else { return };
    let (_, second, shim) = array.start_after("true", "until test -e end; do sleep 0.05; done; exit 7");
    let Array { agent, fixture } = array;
    drop(agent);
    let mut agent = fixture.start();
    assert!(matches!(agent.executor.recover(vec![second.clone()])[..], [Recovered::Running { .. }]));
    fs::write(second.dir.join("task/work/end"), "").unwrap();
    assert_eq!(agent.wait_ended(&second).reason, EndReason::FailedExit(7));
    assert!(is_gone(shim));
}

#[test]
fn shims_are_not_shared_across_arrays_and_exit_when_idle() {
    let Some(mut array) = Array::new() else { return };
    let mut launches = [(); 3].map(|()| array.task("true"));
    launches[1].params.user = Some(USER + 1);
    launches[2].params.labels.task = "another".to_owned();
    let shims = launches.map(|launch| {
        let shim = array.start(&launch);
        assert_eq!(array.agent.wait_ended(&launch).reason, EndReason::Succeeded);
        shim
    });
    assert!(shims[0] != shims[1] && shims[0] != shims[2] && shims[1] != shims[2], "{shims:?}");
    wait_for("the shims to exit", || shims.into_iter().all(is_gone) && has_no_cgroups(&array.fixture));
}

#[test]
fn restart_removes_pooled_cgroups_of_killed_agent() {
    let Some(array) = Array::new().filter(|_| require(has_cgroups() == Some(Mode::Hybrid), "cgroup v1"))
    else {
        return;
    };
    let groups = cgroups::detect(&array.fixture.cgroup_root).unwrap().groups("run.step.0.1");
    groups.v1.values().for_each(|group| fs::create_dir_all(group).unwrap());
    let mut next = array.fixture.start();
    assert!(has_no_cgroups(&array.fixture) && next.executor.orphans().is_empty());
}

#[test]
fn death_of_idle_shim_loses_no_task() {
    let Some(mut array) = Array::new() else { return };
    let first = array.task("true");
    let second = array.task("true");
    let shim = array.start(&first);
    array.agent.wait_ended(&first);
    let _ = shim.open().map(|shim| shim.signal(9));
    wait_for("the shim to die", || is_gone(shim));
    array.start(&second);
    assert_eq!(array.agent.wait_ended(&second).reason, EndReason::Succeeded);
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

    for (is_array, is_shared) in [(false, false), (true, false), (true, true)] {
        SHARED.set(is_shared);
        let Some(mut array) = Array::new() else { return };
        IN_ARRAY.set(is_array);

        for _ in 0..3 {
            let mut launch = array.fixture.script(SCRIPT);
            launch.params.user = Some(USER);
            launch.params.limits.memory_max = Some(64 << 20);
            launch.params.limits.cpu_max = Some(500);
            assert_eq!(array.agent.run_to_completion(&launch).reason, EndReason::Succeeded);

            let printed = array.fixture.read_log(&launch, Stream::Stdout);
            assert_eq!(String::from_utf8_lossy(&printed), "67108864\n50000\nC.UTF-8\n");
        }
    }
}
