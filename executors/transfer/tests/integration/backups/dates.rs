//! The date of a generation, and the generation that the attempts of a restore use.

use anyhow::{Result, ensure};
use jiff::{Timestamp, ToSpan as _};
use serde_json::Value;

use super::{BACKUP, Background, RESTORE, edit_manifest, run_on, source};
use crate::support::{Azurite, ObjectStore as _, Run, Workspace, exit, wait_for};

/// Runs a spec as the run for a time, with a source that does not name it.
fn run_as_of(workspace: &Workspace, time: Timestamp, spec: &str) -> Result<Run> {
    let time = time.to_string();
    Run::of(workspace.command(spec)?.env("BERTH_RUN_ID", &time).env("BERTH_LOGICAL_DATE", &time))
}

/// Pretends that a backup has started and finished at other times.
fn set_times(workspace: &Workspace, backup: &Run, started: Timestamp, finished: Timestamp) -> Result<()> {
    edit_manifest(workspace, backup.output("generation"), |text| {
        let (body, trailer) = text.trim_end().rsplit_once('\n').unwrap_or_default();
        let mut trailer: Value = serde_json::from_str(trailer)?;
        trailer["time_ms"] = started.as_millisecond().into();
        trailer["finished_ms"] = finished.as_millisecond().into();
        Ok(format!("{body}\n{trailer}\n"))
    })
}

fn restored(workspace: &Workspace, selector: &str) -> Result<String> {
    workspace.run(&format!("from bk/\nto out/\nrestore {selector}"))?.expect(exit::OK, "")?;
    workspace.sh("cat out/a")
}

#[test]
fn run_for_an_earlier_date_neither_replaces_nor_stands_for_that_day() -> Result<()> {
    let workspace = source("echo monday > a")?;
    let spec = "from s/\nto bk/\ngenerations 1\nkeep_daily 7";
    let monday: Timestamp = "2026-01-05T03:00:00Z".parse()?;
    let on_time = run_as_of(&workspace, monday, spec)?.expect(exit::OK, "")?;
    set_times(&workspace, &on_time, monday, monday + 1.minute())?;

    workspace.write("s/a", "today\n")?;
    run_as_of(&workspace, Timestamp::now(), spec)?.expect(exit::OK, "")?;
    workspace.write("s/a", "later today\n")?;
    run_as_of(&workspace, monday + 1.hour(), spec)?.expect(exit::OK, "")?.expect_output("warnings", "")?;

    ensure!(restored(&workspace, "2026-01-05")? == "monday\n");
    ensure!(restored(&workspace, "latest")? == "later today\n");

    // The run's generation is still found by its date.
    let verify = format!("{spec}\nonly verify");
    run_as_of(&workspace, monday + 1.hour(), &verify)?.expect(exit::OK, "verified")?;
    run_as_of(&workspace, monday, &verify)?.expect(exit::REJECTED, on_time.output("generation")).map(drop)
}

#[test]
fn time_selects_only_data_that_was_read_by_then() -> Result<()> {
    let workspace = source("echo sunday > a")?;
    let midnight: Timestamp = "2026-01-06T00:00:00Z".parse()?;
    let sunday = workspace.run(BACKUP)?;
    set_times(&workspace, &sunday, midnight - 25.hours(), midnight - 23.hours())?;
    workspace.run("from bk/\nto out/\nrestore 2026-01-04")?.expect(exit::NOT_FOUND, "read after")?;

    workspace.write("s/a", "monday\n")?;
    let monday = workspace.run(BACKUP)?;
    set_times(&workspace, &monday, midnight - 1.hour(), midnight + 1.hour())?;
    ensure!(restored(&workspace, "2026-01-05")? == "sunday\n");
    workspace
        .run("from bk/\nto out/\nrestore 2026-01-05\nexact true")?
        .expect(exit::REJECTED, "read after")?;
    ensure!(restored(&workspace, "2026-01-06")? == "monday\n");
    Ok(())
}

#[test]
fn time_in_whole_seconds_covers_that_second() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let noon: Timestamp = "2026-01-05T12:00:00Z".parse()?;
    let backup = workspace.run(BACKUP)?;
    set_times(&workspace, &backup, noon, noon + 500.milliseconds())?;

    ensure!(restored(&workspace, "2026-01-05T12:00:00Z")? == "1\n");
    let earlier = "from bk/\nto out/\nrestore 2026-01-05T12:00:00.250Z";
    workspace.run(earlier)?.expect(exit::NOT_FOUND, "read after").map(drop)
}

#[test]
fn source_that_names_the_date_has_it_whenever_it_is_read() -> Result<()> {
    let workspace = source("")?;
    for day in [6, 5] {
        workspace.write("s/a", format!("{day}"))?;
        run_on(&workspace, day, BACKUP)?.expect_output("warnings", "")?;
    }
    ensure!(restored(&workspace, "2026-01-05")? == "5" && restored(&workspace, "latest")? == "6");
    Ok(())
}

/// `a` passes the rate limit, which then holds back `b` for hours.
const OLD_FILES: &str = "echo old > a; seq 20000 > b; seq 30000 > c";
const NEW_FILES: &str = "rm s/*; echo new > s/z";

/// Kills a restore of `latest` once `has_begun` says that it has written a file.
fn interrupt(workspace: &Workspace, spec: &str, run: Option<&str>, has_begun: &str) -> Result<()> {
    let mut command = workspace.command(&format!("{spec}at_once 1\nmax_rate 1"))?;
    let _restore = Background(command.envs(run.map(|run| ("BERTH_RUN_ID", run))).spawn()?);
    wait_for("the first file", || workspace.sh(has_begun).ok()).map(drop)
}

#[test]
fn retry_of_a_restore_keeps_its_generation() -> Result<()> {
    for (run, options) in [(None, ""), (Some("1"), "mirror 100\nverify read_back\n")] {
        let workspace = source(OLD_FILES)?;
        let spec = format!("{RESTORE}{options}");
        let old = workspace.run(BACKUP)?;
        interrupt(&workspace, &spec, run, "ls out/*")?;

        workspace.sh(&format!("cp -r s expected; {NEW_FILES}"))?;
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        let retry = Run::of(workspace.command(&spec)?.envs(run.map(|run| ("BERTH_RUN_ID", run))))?;
        retry.expect(exit::OK, "")?.expect_output("generation", old.output("generation"))?;
        workspace.sh("diff -r expected out")?;

        workspace.run(&format!("{RESTORE}mirror 100"))?.expect(exit::OK, "")?;
        workspace.sh("diff -r s out")?;
    }
    Ok(())
}

#[test]
fn another_run_does_not_continue_an_interrupted_restore() -> Result<()> {
    let workspace = source(OLD_FILES)?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    interrupt(&workspace, RESTORE, Some("1"), "ls out/*")?;

    workspace.sh(NEW_FILES)?;
    let new = workspace.run(BACKUP)?;
    let next = Run::of(workspace.command(RESTORE)?.env("BERTH_RUN_ID", "2"))?;
    next.expect(exit::OK, "")?.expect_output("generation", new.output("generation"))?;
    ensure!(!workspace.sh("ls -A out")?.contains("berth-restore"));
    Ok(())
}

#[test]
fn retry_fails_if_its_generation_has_expired_unless_it_mirrors() -> Result<()> {
    let workspace = source(OLD_FILES)?;
    let backup = "from s/\nto bk/\ngenerations 1";
    workspace.run(backup)?.expect(exit::OK, "")?;
    interrupt(&workspace, RESTORE, None, "ls out/*")?;

    workspace.sh(NEW_FILES)?;
    workspace.run(backup)?.expect_output("deleted", 1)?;
    workspace.run(RESTORE)?.expect(exit::NOT_FOUND, "has expired")?;
    ensure!(!workspace.path("out/z").exists());

    workspace.run(&format!("{RESTORE}mirror 100"))?.expect(exit::OK, "")?;
    workspace.sh("diff -r -x '*.berth-part*' s out").map(drop)
}

#[test]
fn retry_of_a_restore_to_an_object_store_keeps_its_generation() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let account = azurite.account();
    account.create("raw")?;
    let workspace = source(OLD_FILES)?;
    workspace.connect("lake", &account.connection())?;
    let listing = || account.rclone(&["lsf", "-R", "--files-only", "store:raw/out"]);

    let spec = "from bk/\nto az://lake/raw/out/\nrestore latest\n";
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let stalled = Background::start(&workspace, &format!("{spec}at_once 1\nmax_rate 1"))?;
    wait_for("the first file", || listing().ok()?.lines().any(|name| !name.starts_with('.')).then_some(()))?;
    drop(stalled);

    workspace.sh(NEW_FILES)?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.run(spec)?.expect(exit::OK, "")?;
    ensure!(listing()? == "a\nb\nc\n");
    Ok(())
}
