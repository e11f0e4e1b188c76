//! What released programs have stored is opened and continued by this build.
//!
//! tests/releases/COMMIT/transfers has the *parts* that tests/releases/record/record_transfers.py has recorded. A part
//! is an archive of backups, copies or database dumps, and a list of *steps*. Each step has a task, the results that
//! the release gave for it, and scripts that change the source and check the destination with the store's own client.

mod format1;
mod forwarder;
mod local_copies;
mod replay;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::Capability;

use crate::support::{Workspace, stdout_of};

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/releases");

#[test]
fn file_backups_are_restored_and_continued() -> Result<()> {
    replay_all("backups")
}

#[test]
fn backups_of_objects_are_restored_and_continued() -> Result<()> {
    replay_all("object-backups")
}

#[test]
fn copies_skip_what_they_have_copied() -> Result<()> {
    replay_all("copies")
}

#[test]
fn loads_continue_at_their_checkpoints() -> Result<()> {
    replay_all("loads")
}

#[test]
fn pollers_and_remote_jobs_repeat_nothing() -> Result<()> {
    replay_all("pollers")
}

fn replay_all(name: &str) -> Result<()> {
    if !Capability::Mounts.require() || !Capability::OtherUsers.require() {
        return Ok(());
    }

    for part in find_parts(name)? {
        replay::run(&part).with_context(|| part.display().to_string())?;
    }
    Ok(())
}

/// Returns the JSON file of a part, for each release that has it.
fn find_parts(name: &str) -> Result<Vec<PathBuf>> {
    let mut parts = Vec::new();
    for release in fs::read_dir(RELEASES)? {
        let part = release?.path().join(format!("transfers/{name}.json"));
        if part.exists() {
            parts.push(part);
        }
    }

    ensure!(!parts.is_empty(), "no release has the part `{name}`");
    Ok(parts)
}

/// Unpacks the archive of a part, with its modes, holes and extended attributes.
fn unpack(part: &Path) -> Result<Workspace> {
    let archive = tempfile::NamedTempFile::new()?;
    zstd::stream::copy_decode(File::open(part.with_extension("tar.zst"))?, archive.as_file())?;

    let workspace = Workspace::new()?;
    let mut tar = Command::new("tar");
    tar.args(["--numeric-owner", "--xattrs", "--xattrs-include=*", "-xpf"]).arg(archive.path());
    stdout_of(tar.current_dir(workspace.dir()))?;
    Ok(workspace)
}
