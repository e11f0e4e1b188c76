//! Choosing and deleting generations, also next to backups that are running or have been killed.
//!
//! Each backup writes a *generation*: a manifest that lists the files, whose contents are stored as *objects*
//! named by a hash. `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and
//! keeps three generations, and `RESTORE` restores the latest to `out`. `objects` returns the sorted contents
//! of all objects. It thus shows which generations have survived.
//!
//! `run_on(workspace, day, spec)` acts as the scheduled run for 03:00 UTC on that day of January 2026, so
//! repeating a day is a retry. `Paused` holds backups after they have listed their source, until `finish`.
//! `expect(code, text)` checks the exit code and that stderr contains `text`, and `expect_output` checks one
//! of the transfer's named outputs.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{BACKUP, Background, Paused, RESTORE, edit_manifest, generations, objects, run_on, source};
use crate::support::{Run, Workspace, exit, wait_for};

/// Changes numbers in the trailer of the generation that a backup wrote, to simulate another time.
fn set_times(workspace: &Workspace, backup: &Run, fields: &[(&str, i64)]) -> Result<()> {
    edit_manifest(workspace, backup.output("generation"), |text| {
        let (body, trailer) = text.trim_end().rsplit_once('\n').context("the manifest has one line")?;
        let mut trailer: Value = serde_json::from_str(trailer)?;
        for (field, value) in fields {
            trailer[field] = (*value).into();
        }
        Ok(format!("{body}\n{trailer}\n"))
    })
}

#[test]
fn keeps_newest_generations_and_restores_by_time_or_name() -> Result<()> {
    let workspace = source("echo shared > b")?;
    // `b` gets an object of its own, which outlives this generation.
    let date = "2025-12-31T03:00:00Z";
    Run::of(workspace.command(BACKUP)?.env("BERTH_RUN_ID", date).env("BERTH_TASK_DATA_DATE", date))?
        .expect(exit::OK, "1 file")?;

    for (day, content) in [(1, "1"), (2, "2"), (3, "3"), (5, "retried"), (5, "5")] {
        workspace.write("s/a", content)?;
        run_on(&workspace, day, BACKUP)?.expect(exit::OK, "2 files")?;
    }

    // The two generations of day 5 count as one of the three, so of January only day 1 has expired.
    ensure!(objects(&workspace)? == "2 3 5 retried shared");
    let listed = generations(&workspace, "bk/")?;

    // The oldest is from 2026-01-02 at 03:00 UTC. Its files have 1 + 7 bytes.
    ensure!(listed.len() == 4 && listed[0]["time_ms"] == 1_767_322_800_000_i64, "{listed:?}");
    ensure!(listed[0]["files"] == 2 && listed[0]["bytes"] == 8, "{listed:?}");
    let restore = |selector: &str| workspace.run(&format!("from bk/\nto out/\nrestore {selector}"));
    for (selector, content) in
        [("latest", "5"), ("2026-01-04", "3"), (listed[0]["name"].as_str().unwrap(), "2")]
    {
        restore(selector)?.expect(exit::OK, "2 files")?;
        ensure!(workspace.read("out/a")? == content.as_bytes(), "{selector}");
    }
    restore("2026-01-01")?.expect(exit::NOT_FOUND, "2026-01-02T03-00-00Z")?;
    restore("yesterday")?.expect(exit::INVALID, "not a valid time")?;
    workspace.run("from typo/\nto \nonly generations")?.expect(exit::NOT_FOUND, "it has none").map(drop)
}

#[test]
fn backups_that_share_only_a_logical_date_are_not_retries() -> Result<()> {
    let workspace = source("")?;
    for content in ["1", "2", "3", "4"] {
        workspace.write("s/a", content)?;
        Run::of(workspace.command(BACKUP)?.env("BERTH_LOGICAL_DATE", "2026-01-05T03:00:00Z"))?
            .expect(exit::OK, "")?;
    }
    ensure!(objects(&workspace)? == "2 3 4");
    Ok(())
}

#[test]
fn generation_from_the_future_is_superseded_and_expires() -> Result<()> {
    /// A time in the year 2191.
    const FUTURE_MS: i64 = 7_000_000_000_000;
    let workspace = source("echo 1 > a")?;
    let first = Run::of(workspace.command(BACKUP)?.env("BERTH_TASK_DATA_DATE", "2191-01-01T00:00:00Z"))?;
    let first = first.expect(exit::OK, "")?;
    ensure!(!first.output("generation").starts_with("2191"));
    // The writer's clock is wrong, too.
    let times = [("time_ms", FUTURE_MS), ("finished_ms", FUTURE_MS), ("started_ns", FUTURE_MS * 1_000_000)];
    set_times(&workspace, &first, &times)?;
    for (content, kept) in [("2", "1 2"), ("3", "1 2 3"), ("4", "2 3 4")] {
        workspace.write("s/a", content)?;
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        workspace.run(RESTORE)?.expect(exit::OK, "")?;
        ensure!(workspace.read("out/a")? == content.as_bytes() && objects(&workspace)? == kept, "{content}");
    }
    Ok(())
}

/// Two tasks share a restore. They split the files only if the generation is named. `latest` could mean
/// another one for each task, so the first task then restores everything.
#[test]
fn array_restores_one_generation_although_a_backup_finishes_meanwhile() -> Result<()> {
    for is_named in [false, true] {
        let workspace = source("for n in $(seq 20); do echo old > $n; done")?;
        let backup = workspace.run(BACKUP)?.expect(exit::OK, "")?;
        let selector = if is_named { backup.output("generation") } else { "latest" };
        let restore = |index: u32| {
            workspace.run(&format!("from bk/\nto out/\nrestore {selector}\nexact true\nshare {index}/2"))
        };

        let first = restore(0)?.expect(exit::OK, "")?;
        let is_split = workspace.sh("ls out | wc -l")?.trim() != "20";
        ensure!(is_split == is_named && first.stderr.contains("has no effect") != is_named, "{first:?}");

        workspace.sh("cp -r s expected; for file in s/*; do echo newer > $file; done")?;
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        restore(1)?.expect(exit::OK, "")?;
        workspace.sh("diff -r expected out")?;
    }
    Ok(())
}

#[test]
fn simultaneous_backups_do_not_collide() -> Result<()> {
    let workspace = source("for n in $(seq 50); do echo $n > $n; done")?;
    Paused::start(&workspace, "bk", &[BACKUP; 3])?.finish(exit::OK)?;
    let listed = generations(&workspace, "bk/")?;
    ensure!(listed.len() == 3, "{listed:?}");
    for (index, generation) in listed.iter().enumerate() {
        let name = generation["name"].as_str().unwrap();
        workspace.run(&format!("from bk/\nto {index}/\nrestore {name}"))?.expect(exit::OK, "50 files")?;
        workspace.sh(&format!("diff -r s {index}"))?;
    }
    Ok(())
}

#[test]
fn objects_of_running_backup_stay_and_killed_backup_resumes() -> Result<()> {
    let workspace = source("seq -s - 60000 > a; echo b > b; mkdir ../other; echo other > ../other/c")?;
    // The first file is one piece. The rate limit lets it pass, and holds back the second for days.
    let stalled = Background::start(&workspace, &format!("{BACKUP}series one\nat_once 1\nmax_rate 1"))?;
    let first = || workspace.sh("stat -c '%n %i' bk/objects/*/$(sha256sum < s/a | cut -c 1-64)").ok();
    let stored = wait_for("the first object", first)?;
    workspace.run("from other/\nto bk/\ngenerations 1\nseries one")?.expect(exit::OK, "1 file")?;
    drop(stalled);
    ensure!(generations(&workspace, "bk/")?.len() == 1);

    workspace.write("bk/objects/00/.0123456789abcdef.berth-part", "interrupted")?;
    workspace
        .run("from s/\nto bk/\ngenerations 1\nseries one")?
        .expect(exit::OK, "2 files")?
        .expect_output("copied", 1)?;
    ensure!(first() == Some(stored), "the first object was stored again");
    ensure!(workspace.sh("find bk -type f | wc -l")?.trim() == "5", "two manifests and three objects remain");
    workspace.run(RESTORE)?.expect(exit::OK, "")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn rate_limit_holds_for_a_single_small_file() -> Result<()> {
    for (spec, has_written) in [(BACKUP, "ls bk/objects/*/*"), ("from s/\nto out/\n", "ls out/a")] {
        let workspace = source("seq -s - 60000 > a")?;
        let mut limited = Background::start(&workspace, &format!("{spec}max_rate 1"))?;
        wait_for("the file", || workspace.sh(has_written).ok())?;

        workspace.run("from s/\nto unlimited/\ngenerations 1")?.expect(exit::OK, "")?;
        ensure!(limited.0.try_wait()?.is_none(), "the limit was ignored: {spec}");
    }
    Ok(())
}

#[test]
fn lease_of_another_host_protects_objects_until_it_expires() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup = || workspace.run("from s/\nto bk/\ngenerations 1")?.expect(exit::OK, "");
    backup()?;
    workspace.sh("echo 2 > s/a; echo > bk/leases/backup.elsewhere.1.0")?;
    backup()?;
    ensure!(objects(&workspace)? == "1 2");
    workspace.sh("touch -d '1 hour ago' bk/leases/*")?;
    backup()?;
    ensure!(objects(&workspace)? == "2");
    Ok(())
}

#[test]
fn backup_whose_lease_was_broken_writes_no_generation() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let paused = Paused::start(&workspace, "bk", &[BACKUP])?;
    workspace.sh("rm bk/leases/backup.*")?;
    ensure!(paused.finish(exit::UNAVAILABLE)?.contains("its lease has expired"));
    ensure!(generations(&workspace, "bk/")?.is_empty());
    Ok(())
}

#[test]
fn expires_generations_of_a_command_and_rejects_empty_output() -> Result<()> {
    let workspace = Workspace::new()?;
    let backup = |dump: &str| {
        workspace.write("dump", dump)?;
        workspace.run("from pipe:cat dump\nto bk/\ngenerations 2\nexact true\n")
    };
    for dump in ["1", "2", "3"] {
        backup(dump)?.expect(exit::OK, "1 file")?;
    }
    backup("")?.expect(exit::NOT_FOUND, "printed nothing")?;
    ensure!(objects(&workspace)? == "2 3");
    Ok(())
}
