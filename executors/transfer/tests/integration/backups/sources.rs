//! Sources that change, cannot be read, or are empty.
//!
//! Each backup writes a snapshot, called a *generation*. `source(script)` fills the directory `s`. `BACKUP`
//! backs it up to `bk` and keeps three generations, and `RESTORE` restores the latest to `out`. `Paused`
//! holds backups after they have listed their source, until `finish`. `expect(code, text)` checks the exit
//! code and that stderr contains `text`, and `expect_output` checks one of the transfer's named outputs.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use berth_test_support::Capability;

use super::{BACKUP, Paused, RESTORE, generations, objects, source};
use crate::support::exit;

#[test]
fn changing_source_is_stored_as_of_its_listing() -> Result<()> {
    let workspace = source("for name in log edited replaced gone same; do echo 1 > $name; done")?;
    let paused = Paused::start(&workspace, "bk", &[BACKUP])?;
    workspace
        .sh("cd s; echo 2 >> log; echo 2 > edited; echo longer > t; mv t replaced; rm gone; echo 1 > new")?;
    let log = paused.finish(exit::OK)?;

    // `gone` is skipped, and `new` was not listed. `log` is cut to its listed size, whereas `edited` and
    // `replaced` are stored with their new contents.
    ensure!(
        log.contains("log: it grew during the backup; 2 bytes were stored, which may be inconsistent"),
        "{log}"
    );
    ensure!(log.contains("1 skipped, 3 altered"), "{log}");
    workspace.run(RESTORE)?.expect(exit::OK, "4 files")?;
    ensure!(workspace.sh("cd out; cat log edited replaced same")? == "1\n2\nlonger\n1\n");
    workspace.run(BACKUP)?.expect_output("altered", 0)?;
    workspace.run(RESTORE)?.expect(exit::OK, "5 files")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn file_that_is_replaced_all_the_time_is_stored_whole() -> Result<()> {
    let workspace = source("printf '<>' > status")?;
    let is_done = AtomicBool::new(false);
    let run = thread::scope(|scope| {
        scope.spawn(|| {
            for length in (0..100).cycle().take_while(|_| !is_done.load(Relaxed)) {
                let next = workspace.write("next", format!("<{}>", "x".repeat(length))).unwrap();
                // An inode number is not reused while the old file has a name.
                fs::hard_link(&next, workspace.path(format!("old-{}", jiff::Timestamp::now()))).unwrap();
                fs::rename(next, workspace.path("s/status")).unwrap();
                thread::sleep(Duration::from_millis(1));
            }
        });
        let run = workspace.run(BACKUP);
        is_done.store(true, Relaxed);
        run
    });
    run?.expect(exit::OK, "complete: 1 file")?;
    workspace.run(RESTORE)?.expect(exit::OK, "")?;
    workspace.sh("grep -x '<x*>' out/status").map(drop)
}

#[test]
fn symlink_that_appears_after_listing_is_not_followed() -> Result<()> {
    let workspace = source("mkdir d ../private; echo 1 | tee a b d/key; echo secret > ../private/key")?;
    let paused = Paused::start(&workspace, "bk", &[BACKUP])?;
    workspace.sh("rm -r s/a s/d; ln -s ../private/key s/a; ln -s ../private s/d")?;
    ensure!(paused.finish(exit::OK)?.contains("2 skipped"));
    ensure!(objects(&workspace)? == "1");
    Ok(())
}

#[test]
fn exact_backup_of_changed_source_writes_no_generation() -> Result<()> {
    let workspace = source("echo 1 > log")?;
    let paused = Paused::start(&workspace, "bk", &[&format!("{BACKUP}exact true")])?;
    workspace.sh("echo 2 >> s/log")?;
    paused.finish(exit::REJECTED)?;
    ensure!(generations(&workspace, "bk/")?.is_empty());
    Ok(())
}

#[test]
fn unreadable_entries_stop_nothing_else_and_excluded_ones_are_not_read() -> Result<()> {
    let workspace = source("mkdir -m 0 lost+found; echo 1 | tee a locked z; chmod 0 locked")?;
    let backup = |options| workspace.run_unprivileged(&format!("from s/\nto bk/\ngenerations 1\n{options}"));
    backup("")?
        .expect(exit::REJECTED, "is incomplete")?
        .expect(exit::REJECTED, "lost+found")?
        .expect_output("skipped", 2)?;
    workspace.run(RESTORE)?.expect(exit::REJECTED, "locked is not in this incomplete generation")?;
    ensure!(workspace.sh("ls out")? == "a\nz\n");

    // Write a complete generation, and then a newer incomplete one. A restore prefers the complete one.
    backup("exclude lost+found/\nexclude locked\nexact true")?.expect(exit::OK, "2 files")?;
    workspace.write("s/a", "2\n")?;
    backup("")?.expect(exit::REJECTED, "is incomplete")?;
    let states: Vec<_> = generations(&workspace, "bk/")?.iter().map(|it| it["complete"] == true).collect();
    ensure!(states == [true, false], "an incomplete generation displaces no complete one: {states:?}");
    workspace.run(RESTORE)?.expect(exit::OK, "is newer but incomplete")?;
    ensure!(workspace.read("out/a")? == b"1\n");
    workspace.sh("chmod 700 s/lost+found").map(drop)
}

#[test]
fn owners_that_cannot_be_restored_are_reported() -> Result<()> {
    if !Capability::OtherUsers.require() {
        return Ok(());
    }
    let workspace = source("echo 1 > a; echo 2 > tool; chmod 4755 tool")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace
        .run_unprivileged(RESTORE)?
        .expect(exit::OK, "a and 1 more: the original owner was not restored")?;
    ensure!(workspace.sh("stat -c %a out/tool")? == "755\n");
    Ok(())
}

#[test]
fn empty_source_replaces_no_generation() -> Result<()> {
    let workspace = source("mkdir d; echo 1 > a")?;
    let backup = |options| workspace.run(&format!("from s/\nto bk/\ngenerations 1\n{options}"));
    backup("")?.expect(exit::OK, "1 file")?;
    backup("include b")?.expect(exit::NOT_FOUND, "allow_empty")?;
    workspace.sh("rm s/a")?;
    backup("")?.expect(exit::NOT_FOUND, "allow_empty")?;
    workspace.run(RESTORE)?.expect(exit::OK, "1 file")?;
    backup("allow_empty true")?.expect(exit::OK, "1 deleted").map(drop)
}

#[test]
fn backup_inside_its_source_must_be_excluded() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.run("from s/\nto s/bk/\ngenerations 1")?.expect(exit::INVALID, "inside the source")?;
    workspace.run("from s/\nto s/bk/\ngenerations 1\nexclude /bk/")?.expect(exit::OK, "1 file").map(drop)
}

#[test]
fn new_destination_is_as_private_as_the_source_directory() -> Result<()> {
    let workspace = source("echo 1 > a; mkdir ../usual")?;
    let usual = workspace.sh("stat -c %a usual")?;

    for (mode, expected) in [("700", "700\n"), ("770", "770\n"), ("755", usual.as_str())] {
        workspace.sh(&format!("rm -rf out new; chmod {mode} s"))?;
        for spec in [BACKUP, RESTORE, "from s/\nto new/copy/"] {
            workspace.run(spec)?.expect(exit::OK, "")?.expect_output("warnings", "")?;
        }
        let into_existing = workspace.run("from s/\nto usual/")?.expect(exit::OK, "")?;
        ensure!(into_existing.stderr.contains("can read its files") == (mode != "755"), "{into_existing:#?}");

        ensure!(workspace.sh("stat -c %a out new/copy")? == format!("{mode}\n{expected}"), "{mode}");
        ensure!(workspace.sh("stat -c %a new usual")? == usual.repeat(2), "{mode}");
    }
    Ok(())
}

#[test]
fn copy_reports_the_lost_attributes_of_a_directory() -> Result<()> {
    let workspace = source("mkdir plain tagged; echo 1 | tee plain/a tagged/a")?;
    rustix::fs::setxattr(workspace.path("s/tagged"), "user.team", b"a", rustix::fs::XattrFlags::empty())?;

    let run = workspace.run("from s/\nto copy/")?;
    run.expect(exit::OK, "altered tagged/")?.expect_output("altered", 1).map(drop)
}

#[test]
fn location_is_closed_to_the_group_of_its_directory() -> Result<()> {
    // The second location is open already, as those of earlier releases are.
    for prepare in ["true", "mkdir -m 2770 ../bk/objects ../bk/generations ../bk/leases"] {
        let workspace = source(&format!("echo 1 > a; chmod 600 a; mkdir -m 2775 ../bk; {prepare}"))?;
        let open = "find bk -mindepth 1 -maxdepth 1 -perm /077 -printf '%f '";
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        ensure!(workspace.sh(open)?.is_empty(), "{prepare}");

        workspace.sh("chmod g+rx bk/objects")?;
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        ensure!(workspace.sh(open)? == "objects ", "the owner may open it");
    }
    Ok(())
}
