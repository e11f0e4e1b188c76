//! Tests with unresponsive shims and unkillable processes.
//!
//! Each task is supervised by a *shim*, a process that survives when the agent is dropped. It writes the PIDs
//! to a *run record*, and the result to an *exit record*. `Best` is the strongest isolation that the host
//! supports, and `Plain` is none.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use berth_executors::cgroups::{self, Mounts};
use berth_executors::exec::IsolationChoice::{self, Best, Plain};
use berth_executors::executor::{Executor, Health, Launch, Recovered};
use berth_shim::process::Process;
use berth_shim::record::{EXIT_FILE, ExitRecord, RUN_FILE, Record};
use berth_test_support::skip;
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use nix::sys::signal::Signal;

use crate::exits::{run_record, signal};
use crate::fixture::{Agent, ExecFixture, has_cgroups, wait_for};

/// Returns a process's state from `/proc`: `T` for stopped, `Z` for zombie, or `None` if it no longer exists.
fn state(process: Process) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.pid)).ok()?;
    let now = Process::from_pid(process.pid).ok()?;
    if now != process {
        return None;
    }

    // The state follows the command's name, which is in parentheses and may itself contain some.
    stat[stat.rfind(')')? + 1..].trim_start().chars().next()
}

fn start_task(fixture: &ExecFixture, agent: &mut Agent) -> Launch {
    let launch = fixture.script("exec sleep 300");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    run_record(&launch.dir);
    launch
}

/// Stops a task whose shim is suspended. Returns whether the task died before the shim.
fn stop_with_suspended_shim(isolation: IsolationChoice) -> bool {
    let fixture = ExecFixture::new(isolation);
    let mut agent = fixture.start();
    let launch = start_task(&fixture, &mut agent);
    let run = run_record(&launch.dir);

    signal(run.shim.pid, Signal::SIGSTOP);
    wait_for("the shim to be suspended", || state(run.shim) == Some('T'));

    agent.executor.stop(launch.attempt, Millis(0));
    let mut task_died_first = false;
    wait_for("the shim to die", || {
        let task_is_dead = matches!(state(run.task), Some('Z') | None);
        let shim_is_dead = matches!(state(run.shim), Some('Z') | None);
        task_died_first |= task_is_dead && !shim_is_dead;
        shim_is_dead
    });

    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(9));
    wait_for("the task to die", || matches!(state(run.task), Some('Z') | None));
    assert!(!ExitRecord::read(&launch.dir.join(EXIT_FILE)).unwrap().unwrap().has_survivors);
    task_died_first
}

#[test]
fn suspended_shim_is_killed_after_its_cgroup() {
    if has_cgroups().is_some() {
        assert!(stop_with_suspended_shim(Best), "the cgroup is killed first");
    }
}

#[test]
fn plain_task_dies_with_suspended_shim() {
    stop_with_suspended_shim(Plain);
}

#[test]
fn task_without_run_record_can_be_stopped_after_restart() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let launch = start_task(&fixture, &mut agent);
    drop(agent);
    // Simulate a failed write of the record.
    fs::remove_file(launch.dir.join(RUN_FILE)).unwrap();
    let mut agent = fixture.start();
    let found = agent.executor.recover(vec![launch.clone()]).unwrap();
    assert!(matches!(found[..], [Recovered::Running { .. }]), "{found:?}");
    agent.executor.stop(launch.attempt, Millis::from_secs(60));
    // The run record is missing, so the start time comes from the exit record.
    agent.wait_started(&launch);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(15));
}

#[test]
fn suspended_shim_without_run_record_is_killed() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let launch = start_task(&fixture, &mut agent);
    let run = run_record(&launch.dir);

    drop(agent);
    fs::remove_file(launch.dir.join(RUN_FILE)).unwrap();
    signal(run.shim.pid, Signal::SIGSTOP);

    let mut agent = fixture.start();
    agent.executor.recover(vec![launch.clone()]).unwrap();
    agent.executor.stop(launch.attempt, Millis(0));
    agent.wait_ended(&launch);
    wait_for("the task to die", || matches!(state(run.task), Some('Z') | None));
}

/// A frozen v1 freezer cgroup. Its processes do not react even to SIGKILL, like processes blocked on a hung
/// disk.
struct Freezer(PathBuf);

impl Freezer {
    fn new(name: &str) -> Option<Freezer> {
        has_cgroups()?;
        let mounts = Mounts::read().unwrap();
        if !mounts.v1.contains_key("freezer") {
            skip("needs the freezer of cgroup v1");
            return None;
        }

        let group = mounts.v1["freezer"].join(name);
        fs::create_dir(&group).unwrap();
        Some(Freezer(group))
    }

    fn freeze(&self, pids: &[i32]) {
        for pid in pids {
            fs::write(self.0.join("cgroup.procs"), pid.to_string()).unwrap();
        }
        self.set("FROZEN");
        wait_for("the freeze", || {
            fs::read_to_string(self.0.join("freezer.state")).unwrap().trim() == "FROZEN"
        });
    }

    fn set(&self, state: &str) {
        fs::write(self.0.join("freezer.state"), state).unwrap();
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        self.set("THAWED");
        wait_for("the freezer's removal", || fs::remove_dir(&self.0).is_ok());
    }
}

fn health(agent: &Agent) -> String {
    match agent.executor.health() {
        Health::Ready { detail, .. } => detail,
        Health::Unavailable { reason } => panic!("{reason}"),
    }
}

fn wait_for_health_warning(agent: &Agent) {
    wait_for("the health warning", || health(agent).contains("1 attempt has finished but left processes"));
    let quiet = agent.events.recv_timeout(Duration::from_millis(200));
    assert_eq!(quiet, Err(RecvTimeoutError::Timeout), "no result is reported while processes remain");
}

fn has_survivors(dir: &Path) -> bool {
    ExitRecord::read(&dir.join(EXIT_FILE)).unwrap().unwrap().has_survivors
}

#[test]
fn without_cgroups_result_waits_for_unkillable_processes() {
    let Some(freezer) = Freezer::new(&format!("berth-test-stuck-plain-{}", std::process::id())) else {
        return;
    };

    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let launch =
        fixture.script("setsid sleep 300 & echo $! > pid; until [ -e go ]; do sleep 0.01; done; exit 4");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);

    let pid = launch.dir.join("task/work/pid");
    wait_for("the daemon", || fs::read_to_string(&pid).is_ok_and(|text| text.ends_with('\n')));
    let daemon = Process::from_pid(fs::read_to_string(&pid).unwrap().trim().parse().unwrap()).unwrap();
    freezer.freeze(&[daemon.pid]);

    // The task exits, but its frozen daemon cannot be killed.
    fs::write(launch.dir.join("task/work/go"), "").unwrap();
    wait_for("the exit record", || launch.dir.join(EXIT_FILE).exists());
    assert!(has_survivors(&launch.dir));
    let quiet = |agent: &Agent| agent.events.recv_timeout(Duration::from_millis(200));
    assert_eq!(quiet(&agent), Err(RecvTimeoutError::Timeout), "no result is reported while processes remain");
    drop(agent);

    // A restarted agent sees the same state.
    let mut agent = fixture.start();
    let found = agent.executor.recover(vec![launch.clone()]).unwrap();
    assert!(matches!(found[..], [Recovered::Running { .. }]), "{found:?}");
    assert_eq!(quiet(&agent), Err(RecvTimeoutError::Timeout));
    assert!(state(daemon).is_some());
    freezer.set("THAWED");
    agent.wait_started(&launch);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedExit(4));
    assert_eq!(state(daemon), None);
}

#[test]
fn unkillable_processes_delay_result_and_appear_in_health() {
    let Some(freezer) = Freezer::new(&format!("berth-test-stuck-{}", std::process::id())) else { return };
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let launch = start_task(&fixture, &mut agent);
    let groups = cgroups::detect(&fixture.cgroup_root).unwrap().groups(&launch.name);
    freezer.freeze(&groups.pids().unwrap());
    signal(run_record(&launch.dir).shim.pid, Signal::SIGKILL);
    wait_for_health_warning(&agent);
    assert!(has_survivors(&launch.dir));
    drop(agent);

    // A restarted agent sees the same state.
    let mut agent = fixture.start();
    let found = agent.executor.recover(vec![launch.clone()]).unwrap();
    assert!(matches!(found[..], [Recovered::Running { .. }]), "{found:?}");
    wait_for_health_warning(&agent);
    assert!(groups.is_populated().unwrap());
    freezer.set("THAWED");
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(9));
    assert!(!groups.is_populated().unwrap());
    wait_for("the health warning to clear", || !health(&agent).contains("cannot be killed"));
}
