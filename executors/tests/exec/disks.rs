//! Tasks on a disk that is full, or that loses power.

use std::fs;
use std::path::Path;
use std::process::Command;

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::Executor;
use berth_shim::OUTPUT_FILE;
use berth_shim::log::{Chunk, Reader, Stream};
use berth_shim::record::{EXIT_FILE, ExitRecord, Outcome, Record};
use berth_types::reason::EndReason;
use nix::mount::{MsFlags, mount};

use crate::fixture::{ExecFixture, wait_for};

/// Mounts a small disk on a directory, for this thread and those that it starts from now on. Returns false
/// when that is not allowed.
fn mount_small_disk(dir: &Path, bytes: u64) -> bool {
    let none: Option<&str> = None;
    let own = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS);
    let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    let size = format!("size={bytes}");
    let mounted = own
        .and_then(|()| mount(none, "/", none, private, none))
        .and_then(|()| mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some(size.as_str())));
    if let Err(error) = mounted {
        eprintln!("SKIPPED: no disk to fill can be mounted here: {error}");
    }
    mounted.is_ok()
}

#[test]
fn a_task_that_fills_the_disk_keeps_its_true_exit() {
    for isolation in [Best, Plain] {
        let ground = ExecFixture::new(isolation);
        let launch = ground.script("head -c 1M /dev/zero > fill; echo lost; exit 7");
        if !mount_small_disk(&launch.dir, 256 << 10) {
            return;
        }
        let end = ground.start().end_of(&launch);
        assert_eq!(end.reason, EndReason::FailedExit(7));
        // The output after that is lost, and the log shows it.
        let mut reader = Reader::new(&launch.dir, Stream::Stdout, 0);
        let lost = u64::try_from("lost\n".len()).unwrap();
        assert_eq!(reader.read(&mut [0; 64]).unwrap(), Chunk::Gap { bytes: lost });
        assert_eq!(reader.read(&mut [0; 64]).unwrap(), Chunk::End);
        let fill = fs::metadata(launch.dir.join("task/work/fill")).unwrap().len();
        assert!(fill < 256 << 10, "the disk was not full");
        nix::mount::umount(&launch.dir).unwrap();
    }
}

#[test]
fn an_end_that_the_disk_does_not_take_is_recorded_when_there_is_room_again() {
    let ground = ExecFixture::new(Plain);
    // The task also removes the file that reserves space for the record.
    let launch = ground.script("rm ../../exit.tmp; head -c 1M /dev/zero > fill; exit 0");
    if !mount_small_disk(&launch.dir, 256 << 10) {
        return;
    }
    let mut agent = ground.start();
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the shim's complaint", || launch.dir.join("shim.log").exists());
    assert!(agent.events.try_recv().is_err(), "it is not over while its end is not recorded");
    fs::remove_file(launch.dir.join("task/work/fill")).unwrap();
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::Succeeded);
    nix::mount::umount(&launch.dir).unwrap();
}

#[test]
fn an_end_that_was_reported_outlives_a_loss_of_power() {
    let formats = ["mkfs.ext4 -q", "mkfs.ext4 -q -O ^has_journal", "mkfs.xfs -q", "mkfs.btrfs -q"];
    for format in formats {
        let (ground, home) = (ExecFixture::new(Best), tempfile::tempdir().unwrap());
        let launch = ground.script("echo a=b > $BERTH_OUTPUT; exit 7");
        let run = |script: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-ec", script]).env("DIR", &launch.dir).current_dir(&home).output().unwrap()
        };
        // It gives this thread mounts of its own, which end with the test.
        if !mount_small_disk(&launch.dir, 4 << 10) {
            return;
        }
        nix::mount::umount(&launch.dir).unwrap();
        let made =
            run(&format!("truncate -s 300M disk; {format} disk; mount -o loop disk $DIR; sync -f $DIR"));
        if !made.status.success() {
            eprintln!("SKIPPED: no disk of `{format}`: {}", String::from_utf8_lossy(&made.stderr));
            continue;
        }
        assert_eq!(ground.start().end_of(&launch).reason, EndReason::FailedExit(7));
        // The copy has only what the file system has written to its disk.
        let after = run("cp disk copy; umount $DIR; mount -o loop copy $DIR");
        assert!(after.status.success(), "{format}: {after:?}");
        let (record, output) =
            (ExitRecord::read(&launch.dir.join(EXIT_FILE)), fs::read(launch.dir.join(OUTPUT_FILE)));
        nix::mount::umount(&launch.dir).unwrap();
        assert_eq!(record.unwrap().map(|record| record.outcome), Some(Outcome::Exited(7)), "{format}");
        assert_eq!(output.unwrap(), b"a=b\n", "{format}");
    }
}
