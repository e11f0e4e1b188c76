//! Tests of the cgroup tree and the limits written to it, with temporary directories in place of mounts.
//!
//! CPU amounts are in thousandths of a core. One core is a `cpu.weight` of 100 (v2), `cpu.shares` of 1,024
//! (v1), or a quota of 100,000 microseconds in a period of the same length.

use std::fs;

use super::*;

/// The `/proc/self/mountinfo` of a host with v1 controllers next to a v2 hierarchy.
const HYBRID: &str = "\
25 1 0:23 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
26 25 0:24 / /sys/fs/cgroup/cpu,cpuacct rw,nosuid shared:4 - cgroup cgroup rw,cpu,cpuacct
27 25 0:25 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
28 25 0:26 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids
29 25 0:27 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd
30 25 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
";

const LIMITS: CgroupLimits =
    CgroupLimits { cpu_milli: 500, cpu_max: None, memory_max: Some(1 << 20), pids_max: 64 };

#[test]
fn detects_mode_from_controller_mounts() {
    let mut mounts = Mounts::parse(HYBRID);
    assert_eq!(mounts.unified, Some("/sys/fs/cgroup/unified".into()));
    assert_eq!(mounts.v1["cpuacct"], mounts.v1["cpu"]);
    assert_eq!(mounts.mode(), Ok(Mode::Hybrid));

    mounts.unified_controllers = ["cpu", "memory", "pids"].map(str::to_owned).into();
    assert_eq!(mounts.mode(), Ok(Mode::V2));

    mounts.unified = None;
    mounts.unified_controllers.clear();
    assert_eq!(mounts.mode(), Ok(Mode::V1));

    mounts.v1.remove("pids");
    assert!(mounts.mode().unwrap_err().contains("pids"));
    assert!(Mounts::default().mode().unwrap_err().contains("no cgroups"));
}

/// Uses a temporary directory as the v2 mount, to capture the values that would be written to the kernel.
fn v2() -> (tempfile::TempDir, Cgroups) {
    let dir = tempfile::tempdir().unwrap();
    let mounts = Mounts { unified: Some(dir.path().into()), ..Mounts::default() };
    let cgroups = Cgroups::new(Mode::V2, &mounts, "a/berth").unwrap();
    (dir, cgroups)
}

#[test]
fn v2_enables_controllers_down_to_task_cgroups() {
    let (dir, _) = v2();
    for path in ["", "a", "a/berth", "a/berth/attempts"] {
        let text = fs::read_to_string(dir.path().join(path).join("cgroup.subtree_control")).unwrap();
        assert_eq!(text, "+cpu +memory +pids", "{path}");
    }
    assert!(!dir.path().join("a/berth/shims/cgroup.subtree_control").exists());
}

#[test]
fn v2_writes_limits_to_cgroup_files() {
    let (dir, cgroups) = v2();
    let groups = cgroups.create("t", &LIMITS).unwrap();
    assert_eq!(groups.unified, Some(dir.path().join("a/berth/attempts/t")));
    let read = |file| fs::read_to_string(groups.unified.as_ref().unwrap().join(file)).unwrap();
    assert_eq!(read("cpu.weight"), "50");
    assert_eq!(read("memory.max"), "1048576");
    assert_eq!(read("memory.swap.max"), "0");
    assert_eq!(read("pids.max"), "64");
}

#[test]
fn tenant_gets_half_of_the_pids_and_the_weight_of_its_tasks_across_restarts() {
    let (dir, _) = v2();
    fs::write(dir.path().join("a/pids.max"), "1000\n").unwrap();
    let mounts = Mounts { unified: Some(dir.path().into()), ..Mounts::default() };
    let restart = || Cgroups::new(Mode::V2, &mounts, "a/berth").unwrap();
    for name in ["one", "two"] {
        let cgroups = restart();
        cgroups.assign_tenant(name, "acme", &LIMITS).unwrap();
        cgroups.create(name, &LIMITS).unwrap();
    }
    let attempts = dir.path().join("a/berth/attempts");
    let read = |file| fs::read_to_string(attempts.join(file)).unwrap();

    // Of 1,000 PIDs, all tasks get three quarters and one tenant half. Its weight is 50 for each task.
    assert_eq!(["pids.max", "@acme/pids.max", "@acme/one/pids.max"].map(read), ["750", "500", "64"]);
    assert_eq!(["@acme/cpu.weight", "@acme/cgroup.subtree_control"].map(read), ["100", "+cpu +memory +pids"]);
    assert_eq!(restart().names().unwrap(), ["one", "two"]);
    assert_eq!(restart().groups("one").unified, Some(attempts.join("@acme/one")));

    let cgroups = restart();
    cgroups.assign_tenant("three", "acme--a", &LIMITS).unwrap();
    cgroups.create("three", &LIMITS).unwrap();

    // A child tenant gets three quarters of its parent's PIDs.
    assert_eq!(["@acme/pids.max", "@acme/@acme--a/pids.max"].map(read), ["500", "375"]);
    assert_eq!(restart().groups("three").unified, Some(attempts.join("@acme/@acme--a/three")));
}

#[test]
fn v1_limits_are_written_in_each_hierarchy() {
    let dir = tempfile::tempdir().unwrap();
    let mut mounts = Mounts::parse(&HYBRID.replace("/sys/fs/cgroup", dir.path().to_str().unwrap()));
    let hybrid = Cgroups::new(mounts.mode().unwrap(), &mounts, "berth").unwrap();
    assert_eq!(hybrid.mode(), Mode::Hybrid);

    let groups = hybrid.create("t", &LIMITS).unwrap();
    assert_eq!(groups.v1.keys().collect::<Vec<_>>(), ["cpu", "memory", "pids"]);
    assert!(groups.unified.is_some());

    let read = |controller: &str, file| fs::read_to_string(groups.v1[controller].join(file)).unwrap();
    assert_eq!(read("cpu", "cpu.shares"), "512");
    assert_eq!(read("memory", "memory.limit_in_bytes"), "1048576");
    assert_eq!(read("memory", "memory.memsw.limit_in_bytes"), "1048576");
    assert_eq!(read("pids", "pids.max"), "64");
    assert_eq!(hybrid.names().unwrap(), ["t"]);

    // Without the unified hierarchy, the same mounts make a pure v1 host.
    mounts.unified = None;
    let v1 = Cgroups::new(mounts.mode().unwrap(), &mounts, "other").unwrap();
    assert_eq!(v1.mode(), Mode::V1);
    let groups = v1.create("t", &LIMITS).unwrap();
    assert_eq!(groups.v1["cpu"], groups.v1["cpuacct"]);
}

#[test]
fn a_cpu_quota_is_written_in_the_format_of_each_version() {
    let dir = tempfile::tempdir().unwrap();
    let read = |file| fs::read_to_string(dir.path().join(file)).unwrap();
    let limits = CgroupLimits { cpu_max: Some(1500), ..LIMITS };
    let mut groups = CgroupSet { unified: Some(dir.path().into()), ..CgroupSet::default() };

    // A limit of 1.5 CPUs is 150,000 microseconds in each period of 100,000.
    fs::write(dir.path().join("cpu.max"), "max 50000\n").unwrap();
    controllers::limit(&groups, &limits).unwrap();
    assert_eq!(read("cpu.max"), "150000 100000");

    groups.v1 = REQUIRED_CONTROLLERS.map(|controller| (controller.to_owned(), dir.path().into())).into();
    controllers::limit(&groups, &limits).unwrap();
    assert_eq!(read("cpu.cfs_quota_us"), "150000");
    assert_eq!(read("cpu.cfs_period_us"), "100000");
}

#[test]
fn v1_cpu_quota_above_that_of_an_ancestor_is_not_written() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cpu.cfs_quota_us"), "50000\n").unwrap();
    fs::write(dir.path().join("cpu.cfs_period_us"), "50000\n").unwrap();

    // The ancestor is limited to one core, and cgroup v1 rejects a higher quota below it.
    for (cpu_max, expected) in [(500, Some(50_000)), (1500, None), (u64::MAX, None)] {
        let task = dir.path().join(format!("attempts/{cpu_max}"));
        fs::create_dir_all(&task).unwrap();
        let v1 = REQUIRED_CONTROLLERS.map(|controller| (controller.to_owned(), task.clone())).into();
        let limits = CgroupLimits { cpu_max: Some(cpu_max), ..LIMITS };
        controllers::limit(&CgroupSet { unified: None, v1 }, &limits).unwrap();
        assert_eq!(controllers::read_limit(&task, "cpu.cfs_quota_us").unwrap(), expected, "{cpu_max}");
    }
}

#[test]
fn every_rejected_limit_is_reported_with_its_errno() {
    for (file, expected) in [
        ("cpu.weight", "cpu"),
        ("memory.max", "memory"),
        ("memory.oom.group", "memory"),
        ("memory.swap.max", "swap"),
        ("io.weight", "io"),
        ("io.bfq.weight", "io"),
        ("pids.max", "pids"),
    ] {
        let dir = tempfile::tempdir().unwrap();

        // Every write to this device fails with `ENOSPC`.
        std::os::unix::fs::symlink("/dev/full", dir.path().join(file)).unwrap();
        let groups = CgroupSet { unified: Some(dir.path().into()), ..CgroupSet::default() };
        let result = controllers::limit(&groups, &LIMITS);
        let Err(Error::Limit { limit, source, .. }) = result else { panic!("{file}: {result:?}") };
        assert_eq!((limit, source.raw_os_error()), (expected, Some(nix::libc::ENOSPC)), "{file}");
    }
}

#[test]
fn rejects_duplicate_cgroup() {
    let (_dir, cgroups) = v2();
    cgroups.create("t", &LIMITS).unwrap();
    assert!(matches!(cgroups.create("t", &LIMITS), Err(Error::Exists { .. })));
}

#[test]
fn removing_missing_cgroup_succeeds() {
    let (_dir, cgroups) = v2();
    assert!(cgroups.remove("never").unwrap());
}
