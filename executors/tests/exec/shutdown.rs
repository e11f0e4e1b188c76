//! Emulates the host's shutdown: the agent stops, and then shims and tasks receive signals.
//!
//! A *shim* is the process that supervises a task. A task that a shutdown interrupts must end as `NodeLost`,
//! even if it exits with 0, and in whichever order the signals arrive. The three scripts are named after
//! their reaction to SIGTERM. `Best` is the strongest isolation that the host supports, and `Plain` is none.

use std::fs;

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::{Executor, Launch, Recovered};
use berth_shim::log::Stream;
use berth_shim::record::RunRecord;
use berth_shim::supervisor::shutdown::SHUTDOWN_FILE;
use berth_test_support::Capability;
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use nix::sys::signal::Signal::{SIGKILL, SIGTERM};

use crate::exits::{run_record, signal};
use crate::fixture::{ExecFixture, wait_for};

const DIES: &str = "echo up; exec sleep 600";
/// The child prints the line, because until it has dropped the inherited trap, it would swallow the signal.
const EXITS_CLEANLY: &str = "trap 'exit 0' TERM; sh -c 'echo up; exec sleep 600' & wait";
const IGNORES: &str = "trap '' TERM; echo up; exec sleep 600";

fn parent_of(pid: i32) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find(|line| line.starts_with("PPid:")).map(str::to_owned)
}

/// Checks what the next agent reports about a script that was disturbed while no agent ran.
fn check(script: &str, expected: &EndReason, disturb: impl Fn(&Launch, &RunRecord)) {
    for isolation in [Best, Plain] {
        let fixture = ExecFixture::new(isolation);
        let mut agent = fixture.start();
        let mut launch = fixture.script(script);
        launch.params.runtime.stop_grace = Millis::from_secs(600);
        agent.executor.start(launch.clone());
        let run = run_record(&launch.dir);
        wait_for("the task", || !fixture.read_log(&launch, Stream::Stdout).is_empty());

        // The shim's parent exits with the agent, so a new parent shows that the agent is gone.
        let fork_server = parent_of(run.shim.pid);
        drop(agent);
        wait_for("the agent to stop", || parent_of(run.shim.pid) != fork_server);
        disturb(&launch, &run);

        let mut agent = fixture.start();
        let end = match agent.executor.recover(vec![launch.clone()]).unwrap().remove(0) {
            Recovered::Ended { end, .. } => end,
            Recovered::Running { .. } => agent.wait_ended(&launch),
        };
        assert_eq!(&end.reason, expected, "{script}");
    }
}

#[test]
fn task_is_stopped_and_lost_if_its_shim_is_signaled_first() {
    for script in [DIES, EXITS_CLEANLY] {
        check(script, &EndReason::NodeLost, |_, run| signal(run.shim.pid, SIGTERM));
    }
}

#[test]
fn task_is_lost_if_it_exits_before_its_shim_is_signaled() {
    for script in [DIES, EXITS_CLEANLY] {
        check(script, &EndReason::NodeLost, |_, run| {
            signal(run.task.pid, SIGTERM);
            wait_for("the task to be reaped", || parent_of(run.task.pid).is_none());
            signal(run.shim.pid, SIGTERM);
        });
    }
}

#[test]
fn task_is_lost_if_its_init_and_then_its_shim_are_signaled_before_the_agent() {
    if !Capability::Sandboxes.require() {
        return;
    }
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let launch = fixture.script(EXITS_CLEANLY);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    let run = run_record(&launch.dir);
    wait_for("the task", || !fixture.read_log(&launch, Stream::Stdout).is_empty());

    signal(run.task.pid, SIGTERM);
    wait_for("the init to be reaped", || parent_of(run.task.pid).is_none());
    signal(run.shim.pid, SIGTERM);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::NodeLost);
}

#[test]
fn task_is_lost_if_the_shutdown_ends_with_sigkill() {
    check(IGNORES, &EndReason::NodeLost, |launch, run| {
        signal(run.shim.pid, SIGTERM);
        wait_for("the shim to notice", || launch.dir.join(SHUTDOWN_FILE).exists());
        signal(run.shim.pid, SIGKILL);
    });
}

#[test]
fn signal_to_the_task_alone_remains_its_own_result() {
    for (script, expected) in [(DIES, EndReason::FailedSignal(15)), (EXITS_CLEANLY, EndReason::Succeeded)] {
        check(script, &expected, |_, run| signal(run.task.pid, SIGTERM));
    }
}
