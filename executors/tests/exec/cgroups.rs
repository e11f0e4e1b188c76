//! Tests the cleanup of cgroups, including orphaned ones and those of other agents.
//!
//! An *orphan* is a task cgroup that belongs to no known attempt. `fixture.start()` returns a stand-in for
//! the agent, and `fixture.script(text)` describes a task that runs a shell script.

use std::fs;
use std::process::Command;

use berth_executors::cgroups;
use berth_executors::exec::IsolationChoice::Best;
use berth_executors::executor::{Executor, Launch};
use berth_shim::log::Stream;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::fixture::{Agent, ExecFixture, has_cgroups, wait_for};

fn start_task(fixture: &ExecFixture, agent: &mut Agent) -> Launch {
    let launch = fixture.script("exec sleep 300");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    launch
}

#[test]
fn cgroup_without_attempt_is_killable_orphan() {
    if has_cgroups().is_none() {
        return;
    }

    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let launch = start_task(&fixture, &mut agent);
    assert_eq!(agent.executor.orphans(), Vec::<String>::new());

    // Put a process in a cgroup that belongs to no attempt.
    let limits = cgroups::CgroupLimits { cpu_milli: 1, cpu_max: None, memory_max: None, pids_max: 9 };
    let groups = cgroups::detect(&fixture.cgroup_root).unwrap().create("leftover", &limits).unwrap();
    let mut process = Command::new("sleep").arg("300").spawn().unwrap();
    for path in groups.paths() {
        fs::write(path.join("cgroup.procs"), process.id().to_string()).unwrap();
    }
    assert_eq!(agent.executor.orphans(), ["leftover"]);

    agent.executor.kill_orphan("leftover");
    process.wait().unwrap();

    // A dead process can remain in a cgroup until its parent reaps it.
    wait_for("the removal", || {
        let orphans = agent.executor.orphans();
        orphans.iter().for_each(|orphan| agent.executor.kill_orphan(orphan));
        orphans.is_empty()
    });
    agent.executor.stop(launch.attempt, Millis(0));
    agent.wait_ended(&launch);
}

#[test]
fn cgroups_of_another_agent_are_not_orphans() {
    if has_cgroups().is_none() {
        return;
    }
    let fixture = ExecFixture::new(Best);
    let mut first = fixture.start();
    assert_eq!(first.executor.orphans(), Vec::<String>::new());
    let launch = start_task(&fixture, &mut first);
    let mut second = fixture.start();
    assert_eq!(second.executor.orphans(), Vec::<String>::new(), "the attempt belongs to the first agent");
    drop(second);
    first.executor.stop(launch.attempt, Millis(0));
    first.wait_ended(&launch);
}

#[test]
fn idle_executor_removes_its_cgroups_on_drop() {
    if has_cgroups().is_none() {
        return;
    }
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let launch = start_task(&fixture, &mut agent);
    let Agent { executor, events: _events } = agent;
    let exists = || !ExecFixture::cgroup_dirs(&fixture.cgroup_root).is_empty();
    drop(executor);
    assert!(exists(), "the task outlives its executor");

    let mut agent = fixture.start();
    agent.executor.recover(vec![launch.clone()]).unwrap();
    agent.executor.stop(launch.attempt, Millis(0));
    agent.wait_ended(&launch);
    agent.executor.remove(launch.attempt);
    wait_for("the removal of the attempt's cgroup", || {
        let names = cgroups::detect(&fixture.cgroup_root).unwrap().names().unwrap();
        names.is_empty()
    });
    drop(agent);
    assert!(!exists());
}

#[test]
fn fork_bombs_of_one_tenant_leave_processes_for_another() {
    if has_cgroups().is_none() {
        return;
    }
    let fixture = ExecFixture::new(Best);
    // Simulate a host with few PIDs.
    drop(cgroups::detect(&fixture.cgroup_root).unwrap());
    for root in
        ExecFixture::cgroup_dirs(&fixture.cgroup_root).iter().filter(|root| root.join("pids.max").exists())
    {
        fs::write(root.join("pids.max"), "80").unwrap();
    }
    let mut agent = fixture.start();
    let launch = |tenant: &str, script: &str| {
        let mut launch = fixture.script(script);
        (launch.params.labels.tenant, launch.params.limits.pids) = (tenant.to_owned(), 1_000);
        launch
    };

    // The bomb forks until that fails, and prints its number of children: 80 / 2 - 2 = 38.
    let bomb = launch(
        "evil",
        "exec perl -e '$| = 1; while (defined($p = fork)) { $p or sleep 300; $n++ } print $n; sleep 300'",
    );
    agent.executor.start(bomb.clone());
    agent.wait_started(&bomb);
    wait_for("a failed fork", || !fixture.read_log(&bomb, Stream::Stdout).is_empty());
    assert_eq!(
        fixture.read_log(&bomb, Stream::Stdout),
        b"38",
        "half of the PIDs, less the task and its init"
    );
    let good = launch("good", "for i in 1 2 3 4 5 6 7 8; do sleep 300 & done");
    assert_eq!(agent.run_to_completion(&good).reason, EndReason::Succeeded);
    agent.executor.stop(bomb.attempt, Millis(0));
    agent.wait_ended(&bomb);
}
