//! Damaged objects, and damaged or hostile manifests.
//!
//! Each backup writes a *generation*: a manifest that lists the files, whose contents are stored as *objects*
//! named by their SHA-256 hash. `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and
//! keeps three generations, and `RESTORE` restores the latest to `out`. `objects` returns the sorted contents
//! of all objects. `expect(code, text)` checks a transfer's exit code, and that its stderr contains `text`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{BACKUP, RESTORE, objects, source};
use crate::support::{Workspace, exit};

/// Shell words for the object of the file `s/a`.
const OBJECT_OF_A: &str = "$(find bk/objects -name $(sha256sum < s/a | cut -c 1-64))";

/// Replaces the entries of the only manifest, and gives it a valid checksum.
fn forge(workspace: &Workspace, entries: &[Value]) -> Result<()> {
    let path = workspace.sh("printf %s bk/generations/*")?;
    let original = String::from_utf8(workspace.read(&path)?)?;
    let lines: Vec<Value> = original.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let header = original.lines().take(1).map(str::to_owned);
    let body: String = header.chain(entries.iter().map(Value::to_string)).map(|line| line + "\n").collect();
    workspace.write(&path, &body)?;
    let mut trailer = lines[lines.len() - 1].clone();
    trailer["sha256"] = workspace.sh(&format!("sha256sum {path}"))?[..64].into();
    workspace.write(&path, format!("{body}{trailer}\n")).map(drop)
}

#[test]
fn hostile_manifest_changes_nothing_outside_destination() -> Result<()> {
    let workspace = source("echo 1 > a; mkdir -m 700 ../outside; echo kept > ../outside/file")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;

    let outside = workspace.path("outside").display().to_string();
    let file = |path: &str| json!({ "type": "file", "path": path, "mode": 0o777 });
    let link = json!({ "type": "symlink", "path": "link", "target": outside, "mode": 0o777 });
    let dir = |path: &str| json!({ "type": "directory", "path": path, "mode": 0o777, "mtime_ns": 0 });
    let huge = json!({ "type": "file", "path": "huge", "size": u64::MAX });
    let foreign = json!({ "type": "file", "path": "p", "size": 5, "pieces": ["../../outside/file"] });

    let state = || workspace.sh("find outside -printf '%p %s %m %T@\\n'");
    let before = state()?;
    for entries in [
        vec![file("../outside/file")],
        vec![file("%2e%2e/outside/file")],
        vec![file(&format!("{outside}/file"))],
        vec![file("a/../../outside/new")],
        vec![dir("../outside/")],
        vec![link.clone(), file("link/file")],
        vec![link.clone(), dir("link/"), dir("link/new/")],
        vec![link.clone(), file("link")],
        vec![file("link/file"), link.clone()],
        vec![huge],
        vec![foreign],
    ] {
        forge(&workspace, &entries)?;

        // The second restore finds the symlink of the first.
        for options in ["", "mirror 100"] {
            let run = workspace.run(&format!("{RESTORE}{options}"))?;
            ensure!(matches!(run.code, exit::CONFLICT | exit::REJECTED), "{entries:?}: {run:?}");
            ensure!(state()? == before, "{entries:?}");
        }
        workspace.sh("rm -rf out")?;
    }
    Ok(())
}

#[test]
fn damaged_object_is_named_and_replaced_by_reading_back() -> Result<()> {
    let workspace = source("echo 1 > a; echo 2 > b")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.sh(&format!("echo x > {OBJECT_OF_A}"))?;
    workspace.run(RESTORE)?.expect(exit::REJECTED, "cannot restore a: objects/")?;
    ensure!(workspace.sh("ls -A out")? == "b\n");
    workspace.run(&format!("{BACKUP}only verify"))?.expect(exit::REJECTED, "is damaged")?;
    workspace.run(&format!("{BACKUP}verify read_back"))?.expect(exit::OK, "stored again")?;
    workspace.run(&format!("{RESTORE}verify read_back"))?.expect(exit::OK, "and read back")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn missing_or_truncated_object_is_stored_again() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    for damage in ["rm", "truncate -s 1"] {
        workspace.sh(&format!("{damage} {OBJECT_OF_A}"))?;
        workspace.run(BACKUP)?.expect(exit::OK, "1 copied")?;
        ensure!(workspace.sh(&format!("cat {OBJECT_OF_A}"))? == "1\n");
    }
    Ok(())
}

#[test]
fn damaged_manifest_fails_restore_and_protects_objects() -> Result<()> {
    for damage in ["truncate -s -5", "sed -i s/name-a/name-b/"] {
        let workspace = source("echo 1 > name-a")?;
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        workspace.sh("echo 2 > s/name-a")?;
        let newest = workspace.run(BACKUP)?;
        workspace.sh(&format!("{damage} bk/generations/{}.ndjson", newest.output("generation")))?;
        workspace.run(RESTORE)?.expect(exit::REJECTED, "cannot read the manifest")?;

        // Nobody can tell which objects the damaged manifest needs, so the next backup must delete none.
        workspace.sh("echo 3 > s/name-a")?;
        workspace.run(BACKUP)?.expect(exit::OK, "unreferenced objects were not deleted")?;
        ensure!(objects(&workspace)? == "1 2 3");
    }
    Ok(())
}

#[test]
fn verification_compares_with_source_unless_given_data_version() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup = workspace.run(&format!("{BACKUP}verify read_back"))?;
    let verify = |options: &str| workspace.run(&format!("{BACKUP}only verify\n{options}"));
    verify("")?.expect(exit::OK, "verified: 1 file")?;
    workspace.write("s/a", "2\n")?;
    verify("")?.expect(exit::REJECTED, "a: its content differs")?;
    verify(&format!("data_version {}", backup.output("data_version")))?
        .expect(exit::OK, "verified: 1 file")?;
    verify("data_version 0")?.expect(exit::NOT_FOUND, "has been deleted").map(drop)
}
