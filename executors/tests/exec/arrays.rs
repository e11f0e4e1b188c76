//! Tasks of an array follow each other in one shim, and none of them notices the one before. The scripts need only BusyBox,
//! so that they run in the guest with cgroup v2 too.

use std::fs;
use std::path::Path;

use berth_executors::cgroups::{self, Mode};
use berth_executors::exec::IsolationChoice::Best;
use berth_executors::executor::{End, Executor, Found, Health, Launch};
use berth_shim::log::Stream;
use berth_shim::process::Process;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};

use crate::fixture::{Agent, ExecFixture, IN_ARRAY, has_cgroups, wait_for};

const USER: u32 = 1_900_000_011;
/// On a slow machine a shim may end before the next task comes.
const TRIES: usize = 10;

struct Array {
    agent: Agent,
    ground: ExecFixture,
}

impl Array {
    fn new() -> Option<Array> {
        IN_ARRAY.set(true);
        let ground = ExecFixture::new(Best);
        let agent = ground.start();
        let has_all = matches!(agent.executor.health(), Health::Ready { missing, .. } if missing.is_empty());
        if !has_all || !Uid::effective().is_root() {
            eprintln!("SKIPPED: shims stay only for root, with sandboxes and control groups");
            return None;
        }
        Some(Array { agent, ground })
    }

    /// A task that runs until its shim has recorded that it runs, and then does this.
    fn task(&self, script: &str) -> Launch {
        let mut launch = self.ground.script(&format!("until test -e go; do sleep 0.05; done; {script}"));
        launch.what.user = Some(USER);
        launch
    }

    /// Returns its shim.
    fn start(&mut self, launch: &Launch) -> Process {
        self.agent.executor.start(launch.clone());
        self.agent.wait_started(launch);
        let record = || RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap();
        wait_for("the run record", || record().is_some());
        fs::write(launch.dir.join("task/work/go"), "").unwrap();
        record().unwrap().shim
    }

    /// Runs the `first` script, and starts the `second` in the same shim.
    fn start_after(&mut self, first: &str, second: &str) -> (End, Launch, Process) {
        for _ in 0..TRIES {
            let (first, second) = (self.task(first), self.task(second));
            let shim = self.start(&first);
            let end = self.agent.wait_ended(&first);
            if self.start(&second) == shim {
                return (end, second, shim);
            }
            self.agent.executor.stop(second.attempt, Millis(0));
            self.agent.wait_ended(&second);
        }
        panic!("no shim has stayed");
    }

    fn output(&self, launch: &Launch) -> String {
        String::from_utf8(self.ground.log_of(launch, Stream::Stdout)).unwrap()
    }
}

fn is_gone(shim: Process) -> bool {
    shim.open().map_or(true, |shim| shim.ends_within(std::time::Duration::ZERO))
}

#[test]
fn a_task_finds_nothing_of_the_one_before() {
    let Some(mut array) = Array::new() else { return };
    let first = "echo left; touch /tmp/a /dev/shm/b c; echo a=b > $BERTH_OUTPUT; setsid sleep 300 & exit 3";
    let second = "ls /tmp /dev/shm | grep -c '^[ab]$'; ls; ls ../../.. | wc -l; grep -l sleep /proc/[0-9]*/comm; \
                  cat /proc/1/net/dev; echo end";
    let (end, second, _) = array.start_after(first, second);
    assert_eq!((end.reason, end.output), (EndReason::FailedExit(3), b"a=b\n".to_vec()));
    let end = array.agent.wait_ended(&second);
    assert_eq!((end.reason, end.output), (EndReason::Succeeded, Vec::new()));
    assert_eq!(array.output(&second), "0\ngo\n1\nend\n");
}

#[test]
fn a_task_finds_no_shared_memory_and_no_queue_of_the_one_before() {
    let Some(mut array) = Array::new().filter(|_| Path::new("/usr/bin/perl").exists()) else { return };
    // Each of these makes an object, and fails if that exists.
    let (new, open_queue) = (0o3600, if cfg!(target_arch = "x86_64") { 240 } else { 180 });
    for make in [
        format!("defined shmget(7, 4096, {new})"),
        format!("defined semget(7, 1, {new})"),
        format!("defined msgget(7, {new})"),
        // A user may have nine such queues.
        format!("9 == grep {{ syscall({open_queue}, $name = qq(queue$_), 0302, 0600, 0) >= 0 }} 1..9"),
    ] {
        let script = format!("perl -e '{make} or die $!'");
        let (first, second, _) = array.start_after(&script, &script);
        let second = array.agent.wait_ended(&second);
        assert_eq!([first.reason, second.reason], [EndReason::Succeeded, EndReason::Succeeded], "{make}");
    }
}

#[test]
fn a_stop_reaches_a_task_that_has_only_just_begun() {
    let Some(mut array) = Array::new() else { return };
    let mut launch = array.ground.script("touch begun; exec sleep 300");
    launch.what.user = Some(USER);
    array.agent.executor.start(launch.clone());
    wait_for("its start", || launch.dir.join("task/work/begun").exists());
    array.agent.executor.stop(launch.attempt, Millis(10_000));
    array.agent.wait_started(&launch);
    assert_eq!(array.agent.wait_ended(&launch).reason, EndReason::FailedSignal(15));
}

#[test]
fn each_task_has_its_own_progress() {
    let Some(mut array) = Array::new().filter(|_| Path::new("/usr/bin/perl").exists()) else { return };
    let say = |done: u32, times: u32| {
        format!(
            r#"perl -MSocket -e 'socket(S, AF_UNIX, SOCK_DGRAM, 0); send(S, q({{"done": {done}}}), 0, sockaddr_un($ENV{{BERTH_SOCK}})) for 1..{times}'"#
        )
    };
    let done = |end: End| end.progress.map(|progress| progress.done);
    let (end, second, _) = array.start_after(&say(3, 1), &say(7, 1));
    assert_eq!([end, array.agent.wait_ended(&second)].map(done), [Some(3), Some(7)]);
    // This one still speaks when its task has ended.
    let (_, second, _) = array.start_after(&format!("{} & {}", say(4, 1_000_000_000), say(5, 100)), "true");
    assert_eq!(done(array.agent.wait_ended(&second)), None);
}

#[test]
fn each_task_has_its_own_peak_and_its_own_lack_of_memory() {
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
fn a_tiny_limit_of_memory_is_no_fault_of_the_node() {
    let Some(mut array) = Array::new() else { return };
    let mut launch = array.task("true");
    launch.what.limits.memory_max = Some(8 << 10);
    assert_eq!(array.agent.end_of(&launch).reason, EndReason::OomKilled);
}

#[test]
fn a_later_task_is_stopped_and_dies_with_its_shim_as_a_first_one() {
    let Some(mut array) = Array::new() else { return };
    let (_, second, _) = array.start_after("true", "exec sleep 300");
    array.agent.executor.stop(second.attempt, Millis(10_000));
    assert_eq!(array.agent.wait_ended(&second).reason, EndReason::FailedSignal(15));

    let (_, second, shim) = array.start_after("true", "exec sleep 300");
    let task = RunRecord::read(&second.dir.join(RUN_FILE)).unwrap().unwrap().task;
    // Without an agent, which would kill the task too.
    let Array { agent, ground } = array;
    drop(agent);
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    wait_for("the death of the task", || is_gone(task));
    let mut agent = ground.start();
    let reason = match agent.executor.recover(vec![second.clone()]).remove(0) {
        Found::Ended { end, .. } => end.reason,
        Found::Running { .. } => agent.wait_ended(&second).reason,
    };
    assert_eq!(reason, EndReason::FailedSignal(9));
    wait_for("the removal of its group", || agent.executor.rogues().is_empty() && has_no_groups(&ground));
}

#[test]
fn a_later_task_outlives_its_agent() {
    let Some(mut array) = Array::new() else { return };
    let (_, second, shim) = array.start_after("true", "until test -e end; do sleep 0.05; done; exit 7");
    let Array { agent, ground } = array;
    drop(agent);
    let mut agent = ground.start();
    assert!(matches!(agent.executor.recover(vec![second.clone()])[..], [Found::Running { .. }]));
    fs::write(second.dir.join("task/work/end"), "").unwrap();
    assert_eq!(agent.wait_ended(&second).reason, EndReason::FailedExit(7));
    assert!(is_gone(shim));
}

#[test]
fn a_shim_serves_no_other_array_and_nothing_waits_for_long() {
    let Some(mut array) = Array::new() else { return };
    let mut launches = [(); 3].map(|()| array.task("true"));
    launches[1].what.user = Some(USER + 1);
    launches[2].what.labels.task = "another".to_owned();
    let shims = launches.map(|launch| {
        let shim = array.start(&launch);
        assert_eq!(array.agent.wait_ended(&launch).reason, EndReason::Succeeded);
        shim
    });
    assert!(shims[0] != shims[1] && shims[0] != shims[2] && shims[1] != shims[2], "{shims:?}");
    wait_for("the end of the shims", || shims.into_iter().all(is_gone) && has_no_groups(&array.ground));
}

#[test]
fn the_next_agent_removes_the_groups_that_a_killed_one_kept_for_further_tasks() {
    let Some(array) = Array::new().filter(|_| has_cgroups() == Some(Mode::Hybrid)) else { return };
    let groups = cgroups::detect(&array.ground.cgroup_root).unwrap().groups("run.step.0.1");
    groups.v1.values().for_each(|group| fs::create_dir_all(group).unwrap());
    let mut next = array.ground.start();
    assert!(has_no_groups(&array.ground) && next.executor.rogues().is_empty());
}

#[test]
fn a_shim_that_dies_while_it_waits_costs_no_task() {
    let Some(mut array) = Array::new() else { return };
    let (first, second) = (array.task("true"), array.task("true"));
    let shim = array.start(&first);
    array.agent.wait_ended(&first);
    let _ = shim.open().map(|shim| shim.signal(9));
    wait_for("its death", || is_gone(shim));
    array.start(&second);
    assert_eq!(array.agent.wait_ended(&second).reason, EndReason::Succeeded);
}

fn has_no_groups(ground: &ExecFixture) -> bool {
    let attempts = ExecFixture::groups(&ground.cgroup_root).into_iter().map(|root| root.join("attempts"));
    !attempts.flat_map(|dir| fs::read_dir(dir).unwrap().flatten()).any(|entry| entry.path().is_dir())
}
