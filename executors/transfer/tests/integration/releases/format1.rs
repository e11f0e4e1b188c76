//! Backups of format 1 that are damaged, or share their location with newer generations.

use std::path::Path;

use anyhow::{Result, ensure};
use berth_test_support::Capability;
use serde_json::{Value, json};

use crate::backups::{describe, specification};
use crate::support::{Workspace, exit};

const BACKUP: &str = "from data/tree/\nto backups/tree/\ngenerations 1\n";
const MANIFESTS: &str = "ls backups/tree/generations/2*.ndjson";
const RESTORE: &str = "from backups/tree/\nto out/\nrestore latest\n";
const GUARD: &str = "backups/tree/generations/1970-01-01T00-00-00Z-000000000000.ndjson";

fn unpack() -> Result<Workspace> {
    super::unpack(&Path::new(super::RELEASES).join("1ebd9e9b/transfers/backups.json"))
}

/// Returns the path of the object of a file that is one piece in both formats.
fn shared_object(workspace: &Workspace) -> Result<String> {
    let digest = workspace.sh("sha256sum < data/tree/db/one-piece.bin")?;
    Ok(format!("backups/tree/objects/{}/{}", &digest[..2], &digest[..64]))
}

fn ensure_latest_has_source(workspace: &Workspace) -> Result<()> {
    workspace.run(RESTORE)?.expect(exit::OK, "")?;
    workspace.sh("diff -r --no-dereference -x fifo data/tree out").map(drop)
}

#[test]
fn new_backup_changes_no_object() -> Result<()> {
    let workspace = unpack()?;
    let objects = workspace.sh("echo backups/tree/objects/*/*")?;
    let objects = objects.trim();
    let describe_objects = format!("stat -c '%n %i %y' {objects}; sha256sum {objects}");
    let before = workspace.sh(&describe_objects)?;

    let backup = "from data/tree/\nto backups/tree/\ngenerations 9\nverify read_back\n";
    workspace.run(backup)?.expect(exit::OK, "")?.expect_output("deleted", 0)?;
    ensure!(workspace.sh(&describe_objects)? == before);
    ensure_latest_has_source(&workspace)
}

#[test]
fn shared_object_outlives_the_manifests_of_format_1() -> Result<()> {
    let workspace = unpack()?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?.expect_output("deleted", 3)?;

    // A file whose object had another length than the manifest says would be copied again.
    let repeated = workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let manifest = format!("backups/tree/generations/{}.ndjson.zst", repeated.output("generation"));
    repeated.expect_output("copied", 0)?;
    workspace.sh(&format!("cmp data/tree/db/one-piece.bin {}", shared_object(&workspace)?))?;

    workspace.run("from backups/tree/\nto \nonly check\n")?.expect(exit::OK, "verified")?;
    ensure_latest_has_source(&workspace)?;
    specification::ensure_restores(&workspace, &manifest, None, &describe(&workspace, "data/tree")?)
}

#[test]
fn damaged_shared_object_is_stored_again() -> Result<()> {
    for damage in ["truncate -s 1000", "shred --exact -n 1"] {
        for earlier_backups in 0..2 {
            let workspace = unpack()?;
            for _ in 0..earlier_backups {
                workspace.run(BACKUP)?.expect(exit::OK, "")?;
            }

            workspace.sh(&format!("{damage} {}", shared_object(&workspace)?))?;
            workspace.run(&format!("{BACKUP}verify read_back\n"))?.expect(exit::OK, "")?;
            ensure_latest_has_source(&workspace)?;
        }
    }
    Ok(())
}

#[test]
fn unreadable_shared_object_is_not_replaced() -> Result<()> {
    if !Capability::OtherUsers.require() {
        return Ok(());
    }

    let workspace = unpack()?;
    let object = shared_object(&workspace)?;
    workspace.sh(&format!("rm data/tree/private; chmod 000 {object}"))?;

    workspace.run_unprivileged(BACKUP)?.expect(exit::REJECTED, "Permission denied")?;
    workspace.sh(&format!("cmp data/tree/db/one-piece.bin {object}")).map(drop)
}

/// The expected trailer is one with which `berth-transfer` of 1ebd9e9b was seen to skip its sweep.
#[test]
fn guard_is_written_once_and_is_no_generation() -> Result<()> {
    let workspace = unpack()?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let trailer: Value = serde_json::from_str(&workspace.sh(&format!("tail -n 1 {GUARD}"))?)?;
    let expected = json!({
        "type": "trailer", "time_ms": 0, "started_ns": 0, "finished_ms": 0, "sequence": 0, "run": "guard",
        "source": "guard", "files": 0, "bytes": 0, "complete": false, "sha256": "0".repeat(64),
    });
    ensure!(trailer == expected, "{trailer}");

    let describe_guard = format!("stat -c '%i %y' {GUARD}");
    let before = workspace.sh(&describe_guard)?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?.expect_output("deleted", 1)?;
    ensure!(workspace.sh(&describe_guard)? == before);

    let listing = workspace.run("from backups/tree/\nto \nonly generations\n")?.expect(exit::OK, "")?;
    ensure!(listing.stdout.lines().count() == 1, "{}", listing.stdout);
    Ok(())
}

#[test]
fn no_object_is_stored_without_the_guard() -> Result<()> {
    let workspace = unpack()?;
    workspace.sh(&format!("mkdir -p {GUARD}/obstacle"))?;
    let list_objects = "find backups/tree/objects -type f | sort";
    let before = workspace.sh(list_objects)?;

    ensure!(!workspace.command(BACKUP)?.output()?.status.success());
    ensure!(workspace.sh(list_objects)? == before);
    Ok(())
}

#[test]
fn last_generation_outlives_a_narrower_backup() -> Result<()> {
    let workspace = unpack()?;
    let run = workspace.run(&format!("{BACKUP}exclude db/\n"))?;
    run.expect(exit::OK, "is the last with an earlier source or wider filters")?
        .expect_output("deleted", 2)?;

    let name = workspace.sh(&format!("basename $({MANIFESTS}) .ndjson"))?;
    workspace.run(&format!("from backups/tree/\nto out/\nrestore {name}"))?.expect(exit::OK, "")?;
    workspace.sh("diff -r data/tree/db out/db").map(drop)
}

#[test]
fn damaged_manifest_protects_all_objects() -> Result<()> {
    let workspace = unpack()?;
    workspace.sh(&format!("sed -i s/notes.txt/notes.TXT/ $({MANIFESTS})"))?;
    let objects = workspace.sh("find backups/tree/objects -type f")?;

    workspace.run(BACKUP)?.expect(exit::OK, "is damaged")?.expect_output("deleted", 0)?;
    ensure!(objects.lines().all(|object| workspace.path(object).exists()));
    Ok(())
}

#[test]
fn damaged_object_is_not_restored() -> Result<()> {
    let workspace = unpack()?;
    workspace.sh("echo Secret > $(grep -rlx secret backups/tree/objects)")?;

    let restore = workspace.run(RESTORE)?;
    restore.expect(exit::REJECTED, "cannot restore private")?;
    ensure!(!workspace.path("out/private").exists());
    Ok(())
}

#[test]
fn key_accepts_no_unencrypted_generation() -> Result<()> {
    let workspace = unpack()?;
    for spec in [BACKUP, RESTORE] {
        workspace.run(&format!("{spec}encryption_key k\n"))?.expect(exit::INVALID, "is not encrypted")?;
    }
    Ok(())
}
