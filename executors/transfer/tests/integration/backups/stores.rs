//! What a backup keeps, in each store.
//!
//! Each backup writes a *generation*: a manifest that lists the files, whose contents are stored as *objects*
//! named by a hash. `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and
//! keeps three generations, and `RESTORE` restores the latest to `out`. `Paused` holds backups after they
//! have listed their source, until `finish`. `expect(code, text)` checks the exit code and that stderr
//! contains `text`, and `expect_output` checks one of the transfer's named outputs.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{BACKUP, Paused, RESTORE, decompress, describe, ensure_tree, generations, source, specification};
use crate::support::{Azurite, ObjectStore, SeaweedFs, Sshd, Workspace, exit, random_bytes};

const TREE: &str = r#"
    mkdir -p releases/3 pg_tblspc private; echo app > releases/3/app; ln -s releases/3 current
    ln -s /nowhere dangling; mkfifo fifo; echo part > x.berth-part; : > empty
    echo latin > "$(printf 'caf\351')"; echo odd > "$(printf '100%%41 \n\010')"
    echo key > private/key; echo tool > tool; chown -h 12:34 private/key tool current 2> /dev/null || true
    chmod 600 private/key; chmod 700 private; chmod 4755 tool
    touch -h -d '2001-02-03 04:05:06.123456789' private/key private current; touch -d 1969-07-20 tool
"#;

/// Backs up an awkward tree twice, and restores it with and without Berth. `download` copies the location to
/// the directory `copy`.
fn check_location(workspace: &Workspace, location: &str, download: impl Fn() -> Result<()>) -> Result<()> {
    workspace.write("s/large", random_bytes((8 << 20) + 1))?;
    workspace.write("s/changing", "first")?;
    let backup = format!("from s/\nto {location}\ngenerations 1\n");
    let first = workspace
        .run(&format!("{backup}verify read_back"))?
        .expect(exit::OK, "skipped fifo: it is a FIFO")?;

    // `TREE` has seven regular files and two symlinks, and two more files were added above.
    first.expect_output("skipped", 1)?.expect_output("altered", 0)?.expect_output("files", 11)?;

    // The renamed file needs no new object, so only the changed one is copied.
    workspace.sh("printf later > s/changing; mv s/large s/renamed")?;
    let second = workspace.run(&backup)?.expect_output("copied", 1)?.expect_output("deleted", 1)?;
    let name = second.output("generation");
    let listed = generations(workspace, location)?;
    ensure!(listed.len() == 1 && listed[0]["name"] == name && listed[0]["complete"] == true, "{listed:?}");

    let expected = describe(workspace, "s")?;
    let restore = workspace.run(&format!("from {location}\nto out/\nrestore latest\n"))?;
    restore.expect(exit::OK, name)?.expect_output("skipped", 1)?.expect_output("altered", 0)?;
    ensure_tree(workspace, "out", &expected)?;

    download()?;

    // Only the manifest and the objects that it names remain.
    let manifest = format!("copy/generations/{name}.ndjson.zst");
    let mut needed = BTreeSet::from([manifest.clone()]);
    for line in decompress(workspace, &manifest)?.lines() {
        let entry: Value = serde_json::from_str(line)?;
        for piece in entry["pieces"].as_array().into_iter().flatten() {
            let id = piece[0].as_str().context("a piece has no ID")?;
            needed.insert(format!("copy/objects/{}/{id}", &id[..2]));
        }
    }
    let found: BTreeSet<String> = workspace.sh("find copy -type f")?.lines().map(str::to_owned).collect();
    ensure!(found == needed, "{found:?} instead of {needed:?}");

    specification::ensure_restores(workspace, &manifest, None, &expected)
}

fn check_object_store(store: &dyn ObjectStore, scheme: &str) -> Result<()> {
    let workspace = source(TREE)?;
    workspace.connect("lake", &store.connection())?;
    let copy = workspace.path("copy").display().to_string();
    let download = || store.rclone(&["copy", "store:raw/bk", &copy]).map(drop);
    check_location(&workspace, &format!("{scheme}://lake/raw/bk/"), download)?;

    // Objects as the source keep their properties, even through a disk.
    let metadata = if scheme == "az" { "x-ms-meta-owner" } else { "x-amz-meta-owner" };
    store.put("raw/site/index", &["Content-Type: text/html", &format!("{metadata}: ops")], b"<p>")?;
    workspace
        .run(&format!("from {scheme}://lake/raw/site/\nto bk/\ngenerations 1"))?
        .expect(exit::OK, "1 file")?;
    workspace
        .run(&format!("from bk/\nto {scheme}://lake/raw/back/\nrestore latest\nexact true"))?
        .expect(exit::OK, "")?;
    let restored = store.get("raw/back/index")?;
    let found = (restored.header("content-type"), restored.header(metadata), restored.text());
    ensure!(found == ("text/html", "ops", "<p>".to_owned()), "{found:?}");

    check_growing_log(&workspace, &format!("{scheme}://lake/raw/live/"))
}

fn check_growing_log(workspace: &Workspace, location: &str) -> Result<()> {
    let mut log = File::options().append(true).open(workspace.write("live/log", "line\n")?)?;
    let (stop, stopped) = sync_channel::<()>(0);
    let writer = thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
            log.write_all(b"line\n")?;
        }
        anyhow::Ok(())
    });
    let run = workspace.run(&format!("from live/\nto {location}\ngenerations 3\n"));
    drop(stop);
    writer.join().ok().context("the writer panicked")??;
    let bytes: usize = run?.expect(exit::OK, "complete: 1 file")?.output("bytes").parse()?;
    workspace.run(&format!("from {location}\nto live-out/\nrestore latest\n"))?.expect(exit::OK, "")?;
    ensure!(bytes > 0 && workspace.read("live-out/log")? == workspace.read("live/log")?[..bytes]);
    Ok(())
}

#[test]
fn disk_keeps_every_attribute() -> Result<()> {
    let workspace = source(TREE)?;
    check_location(&workspace, "bk", || workspace.sh("cp -r bk copy").map(drop))
}

#[test]
fn azure_keeps_every_attribute() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    check_object_store(azurite.account(), "az")
}

#[test]
fn s3_keeps_every_attribute() -> Result<()> {
    let Some(store) = SeaweedFs::start()? else { return Ok(()) };
    check_object_store(&store, "s3")
}

#[test]
fn sftp_keeps_every_attribute() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = source(TREE)?;
    let home = sshd.home();
    workspace.connect("host", &sshd.connection()?)?;
    let download = || workspace.sh(&format!("cp -r {}/bk copy", home.display())).map(drop);
    check_location(&workspace, "sftp://host/bk/", download)
}

#[test]
fn sftp_source_may_change() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace =
        source("echo 1 > log; echo long > shrunk; echo 1 > gone; ln -s log link; mkdir -m 700 empty")?;
    workspace.connect("host", &sshd.connection()?)?;
    let paused = Paused::start(&workspace, "bk", &["from sftp://host/$DIR/s/\nto bk/\ngenerations 1"])?;
    workspace.sh("echo 2 >> s/log; echo 2 > s/shrunk; rm s/gone")?;
    ensure!(paused.finish(exit::OK)?.contains("1 skipped, 2 altered"));
    workspace.run(RESTORE)?.expect(exit::OK, "3 files")?;
    ensure!(workspace.sh("cd out; cat link shrunk; stat -c %a empty")? == "1\n2\n700\n");
    Ok(())
}

#[test]
fn unchanged_files_are_not_stored_again() -> Result<()> {
    let workspace = source("echo 1 > a; echo 2 > b; touch -d @1700000000 a b")?;
    let stored = || workspace.sh("find bk/objects -type f -printf '%p %i %C@\\n' | sort");
    workspace.run(BACKUP)?.expect_output("copied", 2)?;
    let before = stored()?;
    workspace.run(&format!("{BACKUP}only plan"))?.expect(exit::OK, "0 of 2 files")?;
    workspace.run(BACKUP)?.expect_output("copied", 0)?;
    ensure!(stored()? == before);

    // `a` must be stored again although its size and mtime are the same. A new mode needs no new object.
    workspace.sh("echo 3 > s/a; touch -d @1700000000 s/a; chmod 600 s/b")?;
    workspace.run(BACKUP)?.expect_output("copied", 1)?;
    workspace.run(RESTORE)?.expect(exit::OK, "2 files")?;
    ensure_tree(&workspace, "out", &describe(&workspace, "s")?)
}

#[test]
fn command_can_stop_its_own_background_process() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.run("from pipe:sleep 20 & kill $!; wait $!; echo $?\nto status")?.expect(exit::OK, "1 file")?;

    // A shell reports 128 plus the number of the signal, which is 15 for SIGTERM.
    ensure!(workspace.read("status")? == b"143\n");
    Ok(())
}

#[test]
fn commands_can_be_backed_up_and_restored_to() -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.run("from pipe:echo dump\nto bk/\ngenerations 1")?.expect(exit::OK, "1 file")?;
    workspace.run("from bk/\nto pipe:cat > loaded\nrestore latest")?.expect(exit::OK, "1 file")?;
    ensure!(workspace.read("loaded")? == b"dump\n");
    Ok(())
}
