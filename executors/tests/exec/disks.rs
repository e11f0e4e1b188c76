//! Tests of tasks whose disk fills up or loses power.
//!
//! A task's *shim*, its supervising process, writes the result to an *exit record*, for which it reserves
//! space in advance. `fixture.start()` returns a stand-in for the agent, and `fixture.script(text)` describes
//! a task that runs a shell script. `Best` is the strongest isolation that the host supports, and `Plain` is
//! none.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::{Executor, Launch};
use berth_shim::OUTPUT_FILE;
use berth_shim::log::{Chunk, Reader, Stream};
use berth_shim::record::{EXIT_FILE, ExitRecord, Outcome, Record};
use berth_test_support::{Capability, skip};
use berth_types::assignment::Volume;
use berth_types::reason::EndReason;
use nix::mount::{MsFlags, mount};

use crate::fixture::{ExecFixture, wait_for};

/// Mounts a small tmpfs on `dir`, visible to this thread and to those that it spawns later. Returns false if
/// that is not permitted.
fn mount_small_disk(dir: &Path, bytes: u64) -> bool {
    if !Capability::Mounts.require() {
        return false;
    }

    let none: Option<&str> = None;
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    let size = format!("size={bytes}");
    mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some(size.as_str())).unwrap();
    true
}

/// Unmounts lazily, because a shim reports its task's result before it has closed all of its files.
fn unmount(dir: &Path) {
    nix::mount::umount2(dir, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

#[test]
fn exit_code_is_recorded_on_full_disk() {
    for isolation in [Best, Plain] {
        let fixture = ExecFixture::new(isolation);
        let launch = fixture.script("head -c 1M /dev/zero > fill; echo lost; exit 7");
        if !mount_small_disk(&launch.dir, 256 << 10) {
            return;
        }
        let end = fixture.start().run_to_completion(&launch);
        assert_eq!(end.reason, EndReason::FailedExit(7));
        // Later output is lost, which the log shows as a gap.
        let mut reader = Reader::new(&launch.dir, Stream::Stdout, 0);
        let lost = u64::try_from("lost\n".len()).unwrap();
        assert_eq!(reader.read(&mut [0; 64]).unwrap(), Chunk::Gap { bytes: lost });
        assert_eq!(reader.read(&mut [0; 64]).unwrap(), Chunk::End);
        let fill = fs::metadata(launch.dir.join("task/work/fill")).unwrap().len();
        assert!(fill < 256 << 10, "the disk was not full");
        unmount(&launch.dir);
    }
}

#[test]
fn exit_record_is_retried_until_space_is_free() {
    let fixture = ExecFixture::new(Plain);
    // The task also deletes the preallocated exit record.
    let launch = fixture.script("rm ../../exit.tmp; head -c 1M /dev/zero > fill; exit 0");
    if !mount_small_disk(&launch.dir, 256 << 10) {
        return;
    }
    let mut agent = fixture.start();
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the shim's error log", || launch.dir.join("shim.log").exists());
    assert!(agent.events.try_recv().is_err(), "no result is reported until it is recorded");
    fs::remove_file(launch.dir.join("task/work/fill")).unwrap();
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::Succeeded);
    unmount(&launch.dir);
}

/// Runs `work` while `dir` is a new file system, and then `inspect` on what a power loss would leave of it. Does that
/// for each kind of file system, with the directory that `prepare` returns.
fn with_power_loss<T>(prepare: impl Fn() -> (T, PathBuf), work: impl Fn(&T), inspect: impl Fn(&Path, &str)) {
    for format in ["mkfs.ext4 -q", "mkfs.ext4 -q -O ^has_journal", "mkfs.xfs -q", "mkfs.btrfs -q"] {
        let (prepared, dir) = prepare();
        let home = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-ec", script]).env("DIR", &dir).current_dir(&home).output().unwrap()
        };

        // This gives the thread its own mount namespace, which ends with the test.
        if !Capability::LoopDevices.require() || !mount_small_disk(&dir, 4 << 10) {
            return;
        }
        unmount(&dir);
        let mounted =
            run(&format!("truncate -s 300M disk; {format} disk; mount -o loop disk $DIR; sync -f $DIR"));
        if !mounted.status.success() {
            skip(format!(
                "cannot create a file system with `{format}`: {}",
                String::from_utf8_lossy(&mounted.stderr)
            ));
            continue;
        }

        work(&prepared);

        // XFS refuses a second file system with the same UUID until the lazy unmount has finished.
        let options = if format.contains("xfs") { "loop,nouuid" } else { "loop" };
        // The copy contains only what the file system has flushed to its device.
        let after = run(&format!("cp disk copy; umount --lazy $DIR; mount -o {options} copy $DIR"));
        assert!(after.status.success(), "{format}: {after:?}");
        inspect(&dir, format);
        unmount(&dir);
    }
}

#[test]
fn reported_result_survives_power_loss() {
    with_power_loss(
        || {
            let fixture = ExecFixture::new(Best);
            let launch = fixture.script("echo a=b > $BERTH_OUTPUT; exit 7");
            let dir = launch.dir.clone();
            ((fixture, launch), dir)
        },
        |(fixture, launch)| {
            assert_eq!(fixture.start().run_to_completion(launch).reason, EndReason::FailedExit(7));
        },
        |dir, format| {
            let record = ExitRecord::read(&dir.join(EXIT_FILE)).unwrap();
            assert_eq!(record.map(|record| record.outcome), Some(Outcome::Exited(7)), "{format}");
            assert_eq!(fs::read(dir.join(OUTPUT_FILE)).unwrap(), b"a=b\n", "{format}");
        },
    );
}

/// Checks that a successful task's file survives a power loss. `launch` describes the task, given the disk, which is
/// the fixture's directory `name`. `file` is relative to that.
fn assert_file_survives(name: &str, file: &str, launch: impl Fn(&ExecFixture, &Path) -> Launch) {
    with_power_loss(
        || {
            let fixture = ExecFixture::new(Best);
            let dir = fixture.path().join(name);
            fs::create_dir_all(&dir).unwrap();
            (fixture, dir)
        },
        |fixture| {
            let launch = launch(fixture, &fixture.path().join(name));
            assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
        },
        |dir, format| {
            let rows = fs::read_to_string(dir.join(file)).unwrap_or_default();
            assert_eq!(rows.lines().count(), 1000, "{format}");
        },
    );
}

#[test]
fn run_directory_survives_power_loss() {
    assert_file_survives("runs", "run-1/rows", |fixture, disk| {
        let run_dir = disk.join("run-1").display().to_string();
        let mut launch = fixture.script(&format!("seq 1000 > {run_dir}/rows"));
        launch.params.run_dir = Some(run_dir);
        launch
    });
}

#[test]
fn volume_survives_power_loss() {
    if !Capability::Sandboxes.require() {
        return;
    }
    assert_file_survives("volumes", "acme.data.1/files/rows", |fixture, _| {
        let mut launch = fixture.script("seq 1000 > /data/rows");
        let dir = "acme.data.1".to_owned();
        launch.params.volumes =
            vec![Volume { dir, path: "/data".to_owned(), read_only: false, exists: false }];
        launch
    });
}
