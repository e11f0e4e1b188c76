//! Tests of an agent in a container on cgroup v2.
//!
//! The workload `runtime` starts the workload `agent` as PID 1 of a new namespace, in the cgroup of a container. Their
//! argument is `host` or `private`, for the cgroup namespace, followed by that cgroup's directory.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};

use berth_executors::cgroups::{self, CgroupLimits, Mode, Mounts};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::{Case, root, wait_for, workloads};

pub(crate) const CASES: &[Case] = &[
    ("tasks_stay_in_a_container_with_the_hosts_cgroup_namespace", || tasks_stay_in_the_container("host")),
    ("tasks_stay_in_a_container_with_a_private_cgroup_namespace", || tasks_stay_in_the_container("private")),
];

const LIMITS: CgroupLimits =
    CgroupLimits { cpu_milli: 1000, cpu_max: None, memory_max: Some(64 << 20), pids_max: 100 };
const NONE: Option<&str> = None;

fn tasks_stay_in_the_container(namespace: &str) {
    let host = cgroups::detect(&root()).unwrap();
    if host.mode() != Mode::V2 {
        println!("       only cgroup v2 needs this; `cargo xtask guest` runs it");
        return;
    }

    let container = host.create(namespace, &LIMITS).unwrap().unified.unwrap();
    assert!(run(&format!("runtime {namespace} {}", container.display())));

    // The agent has left the cgroup of one task behind, with its limit.
    let limit = fs::read_to_string(container.join("berth-node/attempts/task/memory.max")).unwrap();
    assert_eq!(limit.trim(), (64 << 20).to_string());

    for dir in
        ["berth-node/attempts/task", "berth-node/attempts", "berth-node/shims", "berth-node", "berth-main"]
    {
        wait_for("the removal", || fs::remove_dir(container.join(dir)).is_ok());
    }
    wait_for("the removal", || host.remove(namespace).unwrap());
}

fn run(workload: &str) -> bool {
    let command = workloads::command(workload);
    Command::new(&command[0]).arg(&command[1]).status().unwrap().success()
}

pub(crate) fn run_runtime(argument: &str) -> ExitCode {
    unshare(CloneFlags::CLONE_NEWPID).unwrap();
    ExitCode::from(u8::from(!run(&format!("agent {argument}"))))
}

pub(crate) fn run_agent(argument: &str) {
    let (namespace, container) = argument.split_once(' ').unwrap();
    enter(Path::new(container), namespace == "private");

    // An entrypoint may have started other processes. They end with this one.
    let command = workloads::command("sleep");
    assert!(Command::new(&command[0]).arg(&command[1]).spawn().is_ok());

    // The second call stands for an agent that restarts in the same container.
    cgroups::nest_in_container().unwrap();
    cgroups::nest_in_container().unwrap();
    cgroups::detect("berth-node").unwrap().create("task", &LIMITS).unwrap();
}

/// Does what a container runtime does before it starts the entrypoint.
fn enter(container: &Path, has_cgroup_namespace: bool) {
    fs::write(container.join("cgroup.procs"), "0").unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).unwrap();
    if Path::new("/run").exists() {
        mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), NONE).unwrap();
    }

    if has_cgroup_namespace {
        let at = Mounts::read().unwrap().unified.unwrap();
        unshare(CloneFlags::CLONE_NEWCGROUP).unwrap();
        umount2(&at, MntFlags::MNT_DETACH).unwrap();
        mount(Some("cgroup2"), &at, Some("cgroup2"), MsFlags::empty(), NONE).unwrap();
    }
}
