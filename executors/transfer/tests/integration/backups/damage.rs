//! Damaged objects, and damaged or hostile manifests.
//!
//! Each backup writes a *generation*: a manifest that lists the files, whose contents are stored as *objects*
//! named by a hash. `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and
//! keeps three generations, and `RESTORE` restores the latest to `out`. `objects` returns the sorted contents
//! of all objects. `expect(code, text)` checks a transfer's exit code, and that its stderr contains `text`.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{BACKUP, RESTORE, decompress, edit_manifest, generations, keyed, objects, run_on, source};
use crate::support::{Run, Workspace, exit, random_bytes};

/// Shell words for the object that holds the file `s/a` and nothing else.
const OBJECT_OF_A: &str = "$(find bk/objects -name $(sha256sum < s/a | cut -c 1-64))";

/// A library for `LD_PRELOAD`, with which a file that has the sticky bit fails to be read, as with a bad sector.
const BAD_SECTOR: &str = "
    #include <errno.h>
    #include <sys/stat.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    ssize_t pread64(int fd, void *buffer, size_t length, off_t offset) {
        struct stat found;
        if (fstat(fd, &found) == 0 && found.st_mode & S_ISVTX) { errno = EIO; return -1; }
        return syscall(SYS_pread64, fd, buffer, length, offset);
    }
";

/// Replaces the entries of a manifest, and gives it a valid checksum.
fn forge(workspace: &Workspace, name: &str, entries: &[Value]) -> Result<()> {
    edit_manifest(workspace, name, |original| {
        let header = original.lines().take(1).map(str::to_owned);
        let body: String =
            header.chain(entries.iter().map(Value::to_string)).map(|line| line + "\n").collect();
        workspace.write("body", &body)?;

        let mut trailer: Value = serde_json::from_str(original.lines().last().context("it is empty")?)?;
        trailer["sha256"] = workspace.sh("sha256sum body")?[..64].into();
        Ok(format!("{body}{trailer}\n"))
    })
}

#[test]
fn hostile_manifest_changes_nothing_outside_destination() -> Result<()> {
    let workspace = source("echo 1 > a; mkdir -m 700 ../outside; echo kept > ../outside/file")?;
    let backup = workspace.run(BACKUP)?.expect(exit::OK, "")?;

    let outside = workspace.path("outside").display().to_string();
    let file = |path: &str| json!({ "type": "file", "path": path, "mode": 0o777 });
    let link = json!({ "type": "symlink", "path": "link", "target": outside, "mode": 0o777 });
    let dir = |path: &str| json!({ "type": "directory", "path": path, "mode": 0o777, "mtime_ns": 0 });
    let huge = json!({ "type": "file", "path": "huge", "size": u64::MAX });
    let foreign = json!({ "type": "file", "path": "p", "size": 5, "pieces": [["../../outside/file", 5, 5]] });

    // The object of `a` has two bytes.
    let id = workspace.sh("sha256sum < s/a")?[..64].to_owned();
    let piece = |size: u64| json!({ "type": "file", "path": "p", "size": size, "pieces": [[id, size, 11]] });
    let slice = |offset: u64| {
        let slice = json!({ "offset": offset, "digest": "" });
        json!({ "type": "file", "path": "p", "size": 1, "pieces": [[id, 100, 11]], "slice": slice })
    };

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
        vec![json!({ "type": "special", "path": "p", "note": "x".repeat(2 << 20) })],
        vec![foreign],
        vec![piece(3)],
        vec![piece(u32::MAX.into())],
        vec![slice(2)],
        vec![slice(u64::MAX)],
    ] {
        forge(&workspace, backup.output("generation"), &entries)?;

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
    let workspace = source("seq 60000 > a; echo 2 > b")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.sh(&format!("printf xxxx | dd of={OBJECT_OF_A} bs=1 seek=100 conv=notrunc"))?;
    workspace.run(RESTORE)?.expect(exit::REJECTED, "cannot restore a: objects/")?;
    ensure!(workspace.sh("ls -A out")? == "b\n");
    workspace.run(&format!("{BACKUP}only verify"))?.expect(exit::REJECTED, "is damaged")?;
    workspace.run(&format!("{BACKUP}verify read_back"))?.expect(exit::OK, "stored again")?;
    workspace.run(&format!("{RESTORE}verify read_back"))?.expect(exit::OK, "and read back")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn damaged_swapped_or_forged_object_fails_only_its_own_files() -> Result<()> {
    // `$bundle` has the files `a` and `b`, `$piece` has `c`, and `$other` has `d`.
    let cases = [
        ("printf xxxx | dd of=$bundle bs=1 seek=8 conv=notrunc", "a b"),
        ("rm $bundle", "a b"),
        ("truncate -s -1 $piece", "c"),
        ("echo >> $piece", "c"),
        ("mv $piece t; mv $other $piece; mv t $other", "c d"),
        ("cp forged $bundle", "a b"),
        ("cp bomb $piece", "c"),
        ("truncate -s 1T $piece", "c"),
    ];
    let bomb = zstd::encode_all(std::io::Read::take(std::io::repeat(0), 64 << 20), 1)?;

    for ((damage, affected), has_key) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
        let workspace = source("echo 1 > a; echo 2 > b; : > e")?;
        workspace.write("s/c", random_bytes(300_000))?;
        workspace.write("s/d", random_bytes(400_000))?;
        workspace.write("forged", zstd::encode_all(&b"3\n4\n"[..], 0)?)?;
        workspace.write("bomb", &bomb)?;
        let run =
            |spec: &str| workspace.run(&if has_key { keyed(&workspace, spec)? } else { spec.to_owned() });
        run(BACKUP)?.expect(exit::OK, "")?;
        workspace.sh(&format!("set -- $(ls -Sr bk/objects/*/*); bundle=$1 piece=$2 other=$3; {damage}"))?;

        let restore = run(RESTORE)?.expect(exit::REJECTED, "")?;
        let verify = run(&format!("{BACKUP}only verify\n"))?.expect(exit::REJECTED, "is damaged")?;
        for name in ["a", "b", "c", "d", "e"] {
            let is_affected = affected.contains(name);
            ensure!(
                restore.stderr.contains(&format!("restore {name}: objects/")) == is_affected,
                "{restore:?}"
            );
            ensure!(verify.stderr.contains(&format!(" {name}: objects/")) == is_affected, "{verify:?}");
            let check = if is_affected {
                format!("test ! -e out/{name}")
            } else {
                format!("cmp s/{name} out/{name}")
            };
            workspace.sh(&check).context(damage)?;
        }

        run(&format!("{BACKUP}verify read_back\n"))?.expect(exit::OK, "")?;
        run(RESTORE)?.expect(exit::OK, "")?;
        workspace.sh("diff -r s out")?;
    }
    Ok(())
}

#[test]
fn bad_sector_fails_only_its_own_files_and_is_replaced_by_reading_back() -> Result<()> {
    let workspace = source("seq 60000 > a; echo 2 > b")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.write("sector.c", BAD_SECTOR)?;
    workspace.sh(&format!("cc -std=gnu23 -shared -fPIC -o sector.so sector.c; chmod +t {OBJECT_OF_A}"))?;
    let run = |spec: &str| Run::of(workspace.command(spec)?.env("LD_PRELOAD", workspace.path("sector.so")));

    run(RESTORE)?.expect(exit::REJECTED, "cannot restore a: ")?;
    ensure!(workspace.sh("ls -A out")? == "b\n");
    run(&format!("{BACKUP}only verify"))?.expect(exit::REJECTED, " a: cannot read ")?;
    run(&format!("{BACKUP}verify read_back"))?.expect(exit::OK, "stored again")?;
    run(RESTORE)?.expect(exit::OK, "")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn unreadable_directory_of_objects_fails_only_its_own_files() -> Result<()> {
    let workspace = source("seq 60000 > a; echo 2 > b")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let dir = workspace.sh(&format!("dirname {OBJECT_OF_A}"))?;

    workspace.sh(&format!("chmod 0 {dir}"))?;
    let restore = workspace.run_unprivileged(RESTORE);
    workspace.sh(&format!("chmod 700 {dir}"))?;
    restore?.expect(exit::REJECTED, "a: cannot ")?;
    ensure!(workspace.sh("ls -A out")? == "b\n");
    Ok(())
}

#[test]
fn verification_finds_a_manifest_that_is_wrong_about_an_intact_object() -> Result<()> {
    let workspace = source("echo 1 > a; echo 2 > b")?;
    let backup = workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let name = backup.output("generation");
    let text = decompress(&workspace, &format!("bk/generations/{name}.ndjson.zst"))?;
    let a: Value = serde_json::from_str(text.lines().nth(1).context("it has no entry")?)?;

    for (field, value, cause) in [("/slice/offset", 2, "does not have it"), ("/pieces/0/1", 3, "the length")]
    {
        let mut wrong = a.clone();
        *wrong.pointer_mut(field).context(field)? = value.into();
        forge(&workspace, name, &[wrong])?;
        workspace.run(&format!("{BACKUP}only verify"))?.expect(exit::REJECTED, cause)?;
    }
    Ok(())
}

#[test]
fn missing_or_truncated_object_is_stored_again() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    for damage in ["rm", "truncate -s 1"] {
        workspace.sh(&format!("{damage} {OBJECT_OF_A}"))?;
        workspace.run(BACKUP)?.expect(exit::OK, "1 copied")?;
        ensure!(objects(&workspace)? == "1");
    }
    Ok(())
}

#[test]
fn object_that_a_power_loss_has_zeroed_is_not_reused() -> Result<()> {
    let workspace = source("seq 60000 > a; echo 2 > b")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.sh("rm bk/generations/*; shred -x -n 0 -z bk/objects/*/*")?;

    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.run(RESTORE)?.expect(exit::OK, "2 files")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn damaged_manifest_fails_restore_and_protects_objects() -> Result<()> {
    let damages: [fn(&Workspace, &str) -> Result<()>; 4] = [
        |workspace, name| workspace.sh(&format!("truncate -s -1 bk/generations/{name}.*")).map(drop),
        |workspace, name| edit_manifest(workspace, name, |text| Ok(text[..text.len() - 5].to_owned())),
        |workspace, name| edit_manifest(workspace, name, |text| Ok(text.replace("name-a", "name-b"))),
        // A few kilobytes decompress to a line that exceeds the limit.
        |workspace, name| edit_manifest(workspace, name, |text| Ok(" ".repeat(65 << 20) + text)),
    ];
    for damage in damages {
        let workspace = source("echo 1 > name-a")?;
        workspace.run(BACKUP)?.expect(exit::OK, "")?;
        workspace.sh("echo 2 > s/name-a")?;
        let newest = workspace.run(BACKUP)?;
        damage(&workspace, newest.output("generation"))?;
        ensure!(generations(&workspace, "bk/")?.iter().filter(|it| it["complete"] == true).count() == 1);
        workspace.run(RESTORE)?.expect(exit::REJECTED, "cannot read the manifest")?;

        // Nobody can tell which objects the damaged manifest needs, so the next backup must delete none.
        workspace.sh("echo 3 > s/name-a")?;
        workspace.run(BACKUP)?.expect(exit::OK, "no objects are deleted while it remains")?;
        ensure!(objects(&workspace)? == "1 2 3");
    }
    Ok(())
}

#[test]
fn unreadable_manifest_counts_as_damaged() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let run = |spec: &str| workspace.run_unprivileged(spec);
    let restore = |backup: &Run| run(&format!("from bk/\nto out/\nrestore {}", backup.output("generation")));

    // Within one second, a damaged generation would count as the newest.
    let first = run_on(&workspace, 1, &format!("{BACKUP}series s"))?.expect(exit::OK, "")?;
    workspace.sh("chmod 0 bk/generations/*; echo 2 > s/a")?;

    let second =
        run("from s/\nto bk/\ngenerations 1\nseries s")?.expect(exit::OK, "no objects are deleted")?;
    ensure!(objects(&workspace)? == "1 2");
    run(RESTORE)?.expect(exit::OK, "Permission denied")?;
    restore(&first)?.expect(exit::REJECTED, "Permission denied")?;

    // A restore by name opens no other manifest.
    ensure!(!restore(&second)?.expect(exit::OK, "")?.stderr.contains("Permission denied"));
    workspace.sh("diff -r s out").map(drop)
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

#[test]
fn first_backup_keeps_the_objects_of_manifests_that_were_moved_aside() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.sh("mkdir aside; mv bk/generations/* aside; echo 22 > s/a")?;

    workspace.run(BACKUP)?.expect(exit::OK, "none of their manifests")?;
    workspace.sh("rm bk/generations/*; mv aside/* bk/generations")?;
    workspace.run(RESTORE)?.expect(exit::OK, "")?;
    ensure!(workspace.read("out/a")? == b"1\n");
    Ok(())
}
