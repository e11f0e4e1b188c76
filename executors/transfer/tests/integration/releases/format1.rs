//! Backups of format 1 that are damaged, or are continued with other options than they were made with.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::support::{Workspace, exit};

const BACKUP: &str = "from data/tree/\nto backups/tree/\ngenerations 1\n";
const MANIFESTS: &str = "ls backups/tree/generations/*.ndjson";

fn unpack() -> Result<Workspace> {
    super::unpack(&Path::new(super::RELEASES).join("1ebd9e9b/transfers/backups.json"))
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

    let restore = workspace.run("from backups/tree/\nto out/\nrestore latest\n")?;
    restore.expect(exit::REJECTED, "cannot restore private")?;
    ensure!(!workspace.path("out/private").exists());
    Ok(())
}

#[test]
fn key_accepts_no_unencrypted_generation() -> Result<()> {
    let workspace = unpack()?;
    for spec in [BACKUP, "from backups/tree/\nto out/\nrestore latest\n"] {
        workspace.run(&format!("{spec}encryption_key k\n"))?.expect(exit::INVALID, "is not encrypted")?;
    }
    Ok(())
}
