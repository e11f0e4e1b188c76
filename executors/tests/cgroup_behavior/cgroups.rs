//! Tests of cgroups without an executor.
//!
//! Workloads are named by strings: `hog N` touches N MiB, `burn N` spins for N ms, and `daemons N` leaves N
//! detached processes behind. `spin N` keeps N threads busy on one core, and `count FILE` keeps rewriting a
//! file.

use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_executors::cgroups::{self, CgroupLimits, Cgroups, Mode};
use berth_shim::cgroup::CgroupSet;

use crate::{Case, root, wait_for, workloads};

pub(crate) const CASES: &[Case] = &[
    ("limits_reach_the_kernel", limits_reach_the_kernel),
    ("lists_and_kills_members", lists_and_kills_members),
    ("kills_daemonized_processes", kills_daemonized_processes),
    ("freeze_suspends_processes", freeze_suspends_processes),
    ("neighbor_keeps_cpu_share_next_to_hog", neighbor_keeps_cpu_share_next_to_hog),
    ("counts_usage", counts_usage),
    ("counts_oom_kills", counts_oom_kills),
    ("enforces_pids_limit", enforces_pids_limit),
    ("does_not_remove_populated_cgroup", does_not_remove_populated_cgroup),
];

const LIMITS: CgroupLimits =
    CgroupLimits { cpu_milli: 1000, cpu_max: None, memory_max: Some(64 << 20), pids_max: 100 };
const TIMEOUT: Duration = Duration::from_secs(30);

/// The cgroup of one test.
struct TestCgroup {
    cgroups: Cgroups,
    name: &'static str,
    set: CgroupSet,
}

impl TestCgroup {
    fn new(name: &'static str, limits: &CgroupLimits) -> TestCgroup {
        let cgroups = cgroups::detect(&root()).unwrap();
        let set = cgroups.create(name, limits).unwrap();
        TestCgroup { cgroups, name, set }
    }

    /// Runs a workload in the cgroup. The process waits until it has been moved there.
    fn spawn(&self, workload: &str) -> Child {
        let command = workloads::command(workload);
        let mut child = Command::new("/bin/sh")
            .args(["-c", "read go; exec \"$0\" \"$1\"", &command[0], &command[1]])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        for path in self.set.paths() {
            fs::write(path.join("cgroup.procs"), child.id().to_string()).unwrap();
        }
        child.stdin.take().unwrap().write_all(b"go\n").unwrap();
        child
    }

    fn remove(&self) {
        assert!(self.set.kill(TIMEOUT).unwrap());
        wait_for("the removal", || self.cgroups.remove(self.name).unwrap());
        assert!(!self.cgroups.names().unwrap().contains(&self.name.to_owned()));
    }
}

fn limits_reach_the_kernel() {
    let limits =
        CgroupLimits { cpu_milli: 1500, cpu_max: Some(1500), memory_max: Some(32 << 20), pids_max: 7 };
    let group = TestCgroup::new("limits", &limits);
    let read = |controller: &str, file: &str| {
        let dir = group.set.v1.get(controller).or(group.set.unified.as_ref()).unwrap();
        fs::read_to_string(dir.join(file)).unwrap().trim().to_owned()
    };

    // The figures are for 1.5 cores. One core is a weight of 100, 1,024 shares, or a quota of 100,000 us.
    if group.cgroups.mode() == Mode::V2 {
        assert_eq!(read("memory", "memory.max"), (32 << 20).to_string());
        assert_eq!(read("memory", "memory.oom.group"), "1");
        assert_eq!(read("cpu", "cpu.weight"), "150");
        assert_eq!(read("cpu", "cpu.max"), "150000 100000");
        assert_eq!(read("io", "io.weight"), "default 150");
        assert!(group.set.live_usage().io.is_some());
    } else {
        assert_eq!(read("memory", "memory.limit_in_bytes"), (32 << 20).to_string());
        assert_eq!(read("cpu", "cpu.shares"), "1536");
        assert_eq!(read("cpu", "cpu.cfs_quota_us"), "150000");
    }
    assert_eq!(read("pids", "pids.max"), "7");
    group.remove();
}

fn lists_and_kills_members() {
    let group = TestCgroup::new("members", &LIMITS);
    assert!(!group.set.is_populated().unwrap());
    let mut child = group.spawn("sleep");
    assert!(group.set.is_populated().unwrap());
    assert_eq!(group.set.pids().unwrap(), [i32::try_from(child.id()).unwrap()]);
    assert!(group.set.kill(TIMEOUT).unwrap());
    assert!(!child.wait().unwrap().success());
    assert!(!group.set.is_populated().unwrap());
    group.remove();
}

fn kills_daemonized_processes() {
    let group = TestCgroup::new("daemons", &LIMITS);
    assert!(group.spawn("daemons 30").wait().unwrap().success());
    wait_for("the daemons", || group.set.pids().unwrap().len() == 30);
    assert!(group.set.kill(TIMEOUT).unwrap());
    assert!(group.set.pids().unwrap().is_empty());
    group.remove();
}

fn freeze_suspends_processes() {
    let group = TestCgroup::new("frozen", &LIMITS);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("count");
    let read = || fs::read(&file).unwrap_or_default();

    let mut child = group.spawn(&format!("count {}", file.display()));
    wait_for("counting", || !read().is_empty());

    group.set.freeze(true).unwrap();
    wait_for("the freeze", || {
        let before = read();
        std::thread::sleep(Duration::from_millis(50));
        before == read() && !before.is_empty()
    });

    let before = read();
    group.set.freeze(false).unwrap();
    wait_for("the thaw", || read() != before);

    group.set.freeze(true).unwrap();
    assert!(group.set.kill(TIMEOUT).unwrap(), "a frozen cgroup can be killed");
    child.wait().unwrap();
    group.remove();
}

fn counts_usage() {
    let group = TestCgroup::new("usage", &LIMITS);
    assert!(group.spawn("hog 20").wait().unwrap().success());
    assert!(group.spawn("burn 100").wait().unwrap().success());
    let mut child = group.spawn("sleep");
    let usage = group.set.usage();

    // `burn` measures wall time, of which a busy host may grant only a fraction.
    assert!(usage.cpu_us >= 20_000, "{usage:?}");
    // Cgroup v2 has no `memory.peak` before Linux 5.19.
    let has_peak = group
        .set
        .paths()
        .any(|path| path.join("memory.peak").exists() || path.join("memory.max_usage_in_bytes").exists());
    assert!(!has_peak || usage.memory_peak >= 20 << 20, "{usage:?}");
    assert_eq!((usage.pids, usage.oom_kills), (1, 0));
    group.remove();
    child.wait().unwrap();
}

/// A task keeps its CPU share next to a CPU hog. Both cgroups run on one core and are compared with each
/// other, so the host's speed does not matter.
fn neighbor_keeps_cpu_share_next_to_hog() {
    let pair = ["neighbour", "hog"].map(|name| TestCgroup::new(name, &LIMITS));
    let children = [pair[0].spawn("spin 1"), pair[1].spawn("spin 16")];
    let usage = || pair.each_ref().map(|group| group.set.usage());

    // Each process has a main thread besides its spinning ones.
    wait_for("all threads", || usage().map(|usage| usage.pids) == [2, 17]);
    let before = usage();
    let used = || [0, 1].map(|at| usage()[at].cpu_us - before[at].cpu_us);
    wait_for("four seconds of work", || used().iter().sum::<u64>() >= 4_000_000);
    let [neighbor, hog] = used();
    for (group, mut child) in pair.iter().zip(children) {
        group.remove();
        child.wait().unwrap();
    }

    // With equal weights, the neighbor is due half of the time. It must get at least 90% of that.
    assert!(neighbor * 100 >= (neighbor + hog) / 2 * 90, "neighbor: {neighbor} us, hog: {hog} us");
}

fn counts_oom_kills() {
    let group = TestCgroup::new("oom", &LIMITS);
    assert!(!group.spawn("hog 200").wait().unwrap().success());
    assert!(group.set.usage().oom_kills >= 1);
    group.remove();
}

fn enforces_pids_limit() {
    let group = TestCgroup::new("pids", &CgroupLimits { pids_max: 10, ..LIMITS });
    group.spawn("daemons 50").wait().unwrap();
    assert!(group.set.usage().pids <= 10);
    assert!(group.set.kill(TIMEOUT).unwrap());
    group.remove();
}

fn does_not_remove_populated_cgroup() {
    let group = TestCgroup::new("busy", &LIMITS);
    let mut child = group.spawn("sleep");
    assert!(!group.cgroups.remove("busy").unwrap());
    assert!(group.set.kill(TIMEOUT).unwrap());
    child.wait().unwrap();
    group.remove();
}
