//! Compression, deduplication and bundles.
//!
//! `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and keeps three generations, and `RESTORE`
//! restores the latest to `out`. A large file is stored as *pieces*, and small files share *bundles*. Both are
//! *objects*.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{BACKUP, Background, RESTORE, keyed, objects, source};
use crate::support::{Workspace, exit, random_bytes, wait_for};

fn stored_bytes(workspace: &Workspace) -> Result<u64> {
    Ok(workspace.sh("find bk -type f -exec cat {} + | wc -c")?.trim().parse()?)
}

/// Lists the objects with their inode numbers, which change if one is stored again.
fn inodes(workspace: &Workspace) -> Result<BTreeSet<String>> {
    let listed = workspace.sh("find bk/objects -type f ! -name '.*' -printf '%p %i\\n'")?;
    Ok(listed.lines().map(str::to_owned).collect())
}

/// Writes `count` different files of `size` bytes that do not compress.
fn write_files(workspace: &Workspace, count: usize, size: usize) -> Result<()> {
    for (number, content) in random_bytes(count * size).chunks(size).enumerate() {
        workspace.write(format!("s/{number:05}"), content)?;
    }
    Ok(())
}

#[test]
fn dump_is_compressed_and_an_inserted_row_costs_little() -> Result<()> {
    let workspace = source("seq -f '%.0f,customer,2026-01-31,shipped' 1000000 > dump")?;
    let backup = keyed(&workspace, BACKUP)?;
    let size = workspace.read("s/dump")?.len() as u64;
    workspace.run(&backup)?.expect(exit::OK, "")?;
    let before = inodes(&workspace)?;
    ensure!(stored_bytes(&workspace)? < size / 5 && before.len() > 8, "{before:?}");

    workspace.sh("sed -i '10i an inserted row' s/dump")?;
    workspace.run(&backup)?.expect_output("copied", 1)?;
    let added = inodes(&workspace)?.difference(&before).count();
    ensure!((1..=2).contains(&added), "{added} objects were added");

    workspace.run(&keyed(&workspace, RESTORE)?)?.expect(exit::OK, "")?;
    workspace.sh("cmp s/dump out/dump").map(drop)
}

#[test]
fn files_of_every_size_class_are_restored() -> Result<()> {
    let workspace = source("")?;
    for size in [0, 1, (256 << 10) - 1, 256 << 10, 4 << 20, 8 << 20, (8 << 20) + 1, 12 << 20] {
        workspace.write(format!("s/{size}"), random_bytes(size))?;
    }
    workspace.write("s/zeros", vec![0; 21 << 20])?;

    let backup = keyed(&workspace, BACKUP)?;
    workspace.run(&backup)?.expect(exit::OK, "9 files")?;
    workspace.run(&format!("{backup}only verify"))?.expect(exit::OK, "verified: 9 files")?;
    workspace.run(&keyed(&workspace, RESTORE)?)?.expect(exit::OK, "9 files")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn small_files_share_objects_and_a_killed_backup_stores_none_twice() -> Result<()> {
    let workspace = source("")?;
    write_files(&workspace, 1000, 12_000)?;
    let backup = keyed(&workspace, BACKUP)?;

    let slow = Background::start(&workspace, &format!("{backup}max_rate 2000000"))?;
    let before = wait_for("two bundles", || inodes(&workspace).ok().filter(|stored| stored.len() >= 2))?;
    drop(slow);
    ensure!(workspace.sh("ls bk/generations")?.is_empty(), "the backup was not interrupted");

    // An object that the second attempt did not build again would be swept.
    workspace.run(&backup)?.expect(exit::OK, "1000 files")?;
    let after = inodes(&workspace)?;
    ensure!(before.is_subset(&after) && after.len() <= 24, "{before:?} and then {after:?}");

    workspace.run(&keyed(&workspace, RESTORE)?)?.expect(exit::OK, "")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn bundle_is_kept_until_less_than_half_is_in_use() -> Result<()> {
    let workspace = source("for name in a b c d; do printf $name > $name; done")?;
    let backup = |options: &str| workspace.run(&format!("from s/\nto bk/\ngenerations 1\n{options}"));
    backup("")?.expect_output("copied", 4)?;

    // Neither a new time nor reading back moves a file.
    workspace.sh("rm s/a s/b; touch s/c")?;
    for options in ["", "", "verify read_back"] {
        backup(options)?.expect_output("copied", 0)?;
        ensure!(objects(&workspace)? == "abcd");
    }

    workspace.sh("rm s/c")?;
    for _ in 0..2 {
        backup("")?.expect_output("copied", 0)?;
    }
    ensure!(objects(&workspace)? == "d");
    workspace.run(RESTORE)?.expect(exit::OK, "")?;
    workspace.sh("diff -r s out").map(drop)
}

#[test]
fn many_entries_behind_an_open_bundle_do_not_stall_the_backup() -> Result<()> {
    let workspace = source("printf a > a; printf z > z; mkdir m; cd m; seq 17000 | xargs touch")?;
    workspace.run(BACKUP)?.expect(exit::OK, "17002 files")?;
    ensure!(objects(&workspace)? == "a z");
    Ok(())
}
