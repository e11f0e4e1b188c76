//! What a backup keeps, and what it says when something is wrong.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

/// Copies within a folder, as the run of a day.
fn says(home: &Path, day: u8, (from, to): (&str, &str), more: &str, wanted: &str) -> Result<()> {
    fs::write(home.join("order"), format!("from {0}/{from}\nto {0}/{to}\n{more}", home.display()))?;
    let mut program = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
    program.arg(home).env("BERTH_NOMINAL", format!("2026-01-0{day}T00:00:00Z"));
    let said = String::from_utf8(program.output()?.stderr)?;
    ensure!(said.contains(wanted), "{more}: {said}");
    Ok(())
}

#[test]
fn an_empty_source_replaces_no_generation() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (home, ends) = (home.path(), ("in/", "backup/"));
    fs::create_dir(home.join("in"))?;
    fs::write(home.join("in/a"), "1")?;
    says(home, 1, ends, "generations 1", "complete:")?;
    says(home, 2, ends, "generations 1\ninclude b", "mirror: 100")?;
    fs::remove_file(home.join("in/a"))?;
    says(home, 1, ends, "generations 1", "mirror: 100")?;
    says(home, 3, ends, "generations 1", "mirror: 100")?;
    says(home, 3, ("backup/", "out/"), "restore latest", "complete: 1 file")?;
    says(home, 3, ends, "generations 1\nmirror 100", "1 deleted")
}

#[test]
fn files_keep_their_permission_bits() -> Result<()> {
    let home = tempfile::tempdir()?;
    let home = home.path();
    fs::create_dir(home.join("in"))?;
    let files = [("key", 1, 0o600, 0o600), ("script", 1, 0o4775, 0o755), ("large", 9 << 20, 0o440, 0o640)];
    for (name, size, mode, _) in files {
        let file = File::create(home.join("in").join(name))?;
        file.set_len(size)?;
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    says(home, 1, ("in/", "backup/"), "generations 1", "complete:")?;
    says(home, 1, ("backup/", "out/"), "restore latest", "complete:")?;
    says(home, 1, ("in/", "a.tar"), "archive pack", "complete:")?;
    says(home, 1, ("a.tar", "unpacked/"), "archive unpack", "complete:")?;
    for (name, _, mode, unpacked) in files {
        let found = |folder| home.join(folder).join(name).metadata().map(|found| found.mode() & 0o7777);
        ensure!((found("out")?, found("unpacked")?) == (mode & 0o777, unpacked), "{name}");
    }
    Ok(())
}

#[test]
fn a_file_that_differs_is_repaired_as_the_message_says() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (home, ends) = (home.path(), ("a", "b"));
    for name in ["a", "b"] {
        fs::write(home.join(name), name)?;
        File::open(home.join(name))?.set_modified(std::time::UNIX_EPOCH)?;
    }
    says(home, 1, ends, "only verify\nseal 0", "at least one file was changed")?;
    says(home, 1, ends, "verify read_back", "delete them at the destination")?;
    fs::remove_file(home.join("b"))?;
    says(home, 1, ends, "verify read_back", "and read back")
}
