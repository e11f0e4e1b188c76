//! Tests of reading and killing cgroups, with temporary directories in place of the kernel's files.
//!
//! `kill(timeout)` returns whether the cgroup has become empty. Without `cgroup.kill`, it freezes the cgroup
//! so that nothing can fork, signals each process, and thaws it so that the signals take effect.

use std::io::{Read, Write};

use super::*;

fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

#[test]
fn reads_v2_counters() {
    let dir = tree(&[
        ("memory.current", "10\n"),
        ("memory.peak", "20\n"),
        ("cpu.stat", "usage_usec 30\nuser_usec 1\n"),
        ("pids.current", "4\n"),
        ("memory.events", "low 0\nhigh 0\nmax 9\noom 2\noom_kill 1\noom_group_kill 0\n"),
    ]);
    let cgroups = CgroupSet { unified: Some(dir.path().into()), v1: BTreeMap::new() };
    assert_eq!(cgroups.usage(), Usage { memory: 10, memory_peak: 20, cpu_us: 30, pids: 4, oom_kills: 1 });
}

#[test]
fn v1_oom_count_includes_only_kills() {
    let dir = tree(&[("memory.oom_control", "oom_kill_disable 0\nunder_oom 1\noom_kill 3\n")]);
    let cgroups = CgroupSet { unified: None, v1: [("memory".to_owned(), dir.path().into())].into() };
    assert_eq!(cgroups.usage().oom_kills, 3);
}

#[test]
fn removed_cgroup_is_empty() {
    let cgroups = CgroupSet { unified: Some("/nonexistent/group".into()), v1: BTreeMap::new() };
    assert!(!cgroups.is_populated().unwrap());
    assert!(cgroups.pids().unwrap().is_empty());
    assert!(cgroups.kill(Duration::ZERO).unwrap());
}

#[test]
fn kill_writes_cgroup_kill_and_times_out() {
    let dir = tree(&[("cgroup.events", "populated 1\nfrozen 0\n"), ("cgroup.kill", "")]);
    let cgroups = CgroupSet { unified: Some(dir.path().into()), v1: BTreeMap::new() };
    assert!(!cgroups.kill(Duration::from_millis(5)).unwrap());
    assert_eq!(fs::read_to_string(dir.path().join("cgroup.kill")).unwrap(), "1");
}

/// A fake cgroup whose files are FIFOs. Each access by the code under test blocks until the test serves it,
/// so the test controls their order.
struct ScriptedCgroup(tempfile::TempDir);

impl ScriptedCgroup {
    fn new(files: &[&str]) -> ScriptedCgroup {
        let dir = tempfile::tempdir().unwrap();
        for file in files {
            nix::unistd::mkfifo(&dir.path().join(file), nix::sys::stat::Mode::S_IRWXU).unwrap();
        }
        // A real cgroup does not allow creating files. Use a dangling symlink to get the same failure here.
        std::os::unix::fs::symlink("/nonexistent/kill", dir.path().join("cgroup.kill")).unwrap();
        ScriptedCgroup(dir)
    }

    fn v1(&self) -> CgroupSet {
        let group = || self.0.path().to_owned();
        let v1 = ["freezer", "pids"].map(|controller| (controller.to_owned(), group()));
        CgroupSet { unified: None, v1: v1.into() }
    }

    /// Serves the next access, which must be a read of `file`.
    fn expect_read(&self, file: &str, text: &str) {
        self.accept(file, fs::File::options().write(true)).write_all(text.as_bytes()).unwrap();
    }

    /// Serves the next access, which must be a write to `file`, and returns the data.
    fn expect_write(&self, file: &str) -> String {
        io::read_to_string(self.accept(file, fs::File::options().read(true))).unwrap()
    }

    /// Waits until the code under test opens a file, and then replaces its FIFO for the next access. A child that another
    /// test has forked holds the old one open until it calls `exec`, and would take the place of the code under test.
    fn accept(&self, file: &str, options: &fs::OpenOptions) -> fs::File {
        let path = self.0.path().join(file);
        let opened = options.open(&path).unwrap();
        let next = path.with_extension("next");
        nix::unistd::mkfifo(&next, nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::rename(next, path).unwrap();
        opened
    }
}

fn spawn_sleeper() -> (std::process::Child, String) {
    let child = std::process::Command::new("/bin/sleep").arg("300").spawn().unwrap();
    let pid = child.id().to_string();
    (child, pid)
}

#[test]
fn v1_kill_freezes_signals_and_thaws() {
    let kernel = ScriptedCgroup::new(&["freezer.state", "cgroup.procs"]);
    let cgroups = kernel.v1();
    let (mut sleeper, pid) = spawn_sleeper();
    let killing = thread::spawn(move || cgroups.kill(Duration::ZERO));
    kernel.expect_read("cgroup.procs", &pid);
    assert_eq!(kernel.expect_write("freezer.state"), "FROZEN");
    assert!(sleeper.try_wait().unwrap().is_none(), "nothing is killed before the freeze");
    kernel.expect_read("cgroup.procs", &pid);
    assert_eq!(kernel.expect_write("freezer.state"), "THAWED");
    // All signals were sent before the thaw.
    assert!(!sleeper.wait().unwrap().success());
    kernel.expect_read("cgroup.procs", "");
    assert!(killing.join().unwrap().unwrap());
}

#[test]
fn v2_without_cgroup_kill_freezes_signals_and_thaws() {
    let kernel = ScriptedCgroup::new(&["cgroup.freeze", "cgroup.procs", "cgroup.events"]);
    let cgroups = CgroupSet { unified: Some(kernel.0.path().to_owned()), v1: BTreeMap::new() };
    let (mut sleeper, pid) = spawn_sleeper();
    let killing = thread::spawn(move || cgroups.kill(Duration::ZERO));

    kernel.expect_read("cgroup.events", "populated 1\n");
    assert_eq!(kernel.expect_write("cgroup.freeze"), "1");
    kernel.expect_read("cgroup.procs", &pid);
    assert_eq!(kernel.expect_write("cgroup.freeze"), "0");
    assert!(!sleeper.wait().unwrap().success());

    kernel.expect_read("cgroup.events", "populated 1\n");
    assert!(!killing.join().unwrap().unwrap(), "the cgroup is still reported as populated");
}

#[test]
fn read_error_does_not_leave_cgroup_frozen() {
    let kernel = ScriptedCgroup::new(&["freezer.state", "cgroup.procs"]);
    let cgroups = kernel.v1();
    let killing = thread::spawn(move || cgroups.kill(Duration::ZERO));

    // Report a PID that cannot exist. Then put a directory in the file's place, so that the next read fails.
    kernel.expect_read("cgroup.procs", "1000000000");
    let members = kernel.0.path().join("cgroup.procs");
    fs::remove_file(&members).unwrap();
    fs::create_dir(&members).unwrap();
    // The two writes happen back to back, so keep the FIFO open to receive both.
    let mut state =
        fs::File::options().read(true).write(true).open(kernel.0.path().join("freezer.state")).unwrap();
    let mut written = [0; "FROZENTHAWED".len()];
    state.read_exact(&mut written).unwrap();
    assert_eq!(&written, b"FROZENTHAWED");
    assert!(killing.join().unwrap().is_err());
}

#[test]
fn sums_io_of_all_devices() {
    let text =
        "8:0 rbytes=4096 wbytes=10 rios=1 wios=1 dbytes=0 dios=0\n252:16 rbytes=4 wbytes=0 rios=1 wios=0\n";
    assert_eq!(io_bytes(text), (4_100, 10));
    assert_eq!(io_bytes(""), (0, 0));
}
