//! Backups in generations, and restores. Trees are compared with `find` and `sha256sum`.
//!
//! Each backup writes a *generation*: a manifest that lists the files, whose contents are stored as *objects*
//! named by a hash. Small files share an object. A file in `leases/` announces a running backup or a *sweep*, which deletes
//! unreferenced objects. This file has the helpers of the submodules.
//!
//! `workspace.run(spec)` runs `berth-transfer` in a temporary directory (`$DIR`), with one option per line.

mod attributes;
mod damage;
mod dates;
mod format;
mod keys;
mod ownership;
mod policy;
mod retention;
mod sources;
pub(crate) mod specification;
mod stores;

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use berth_transfer_spec::provenance::DATA_DATE;
use serde_json::Value;

use crate::support::{Run, Workspace, exit, wait_for};

const BACKUP: &str = "from s/\nto bk/\ngenerations 3\n";
const RESTORE: &str = "from bk/\nto out/\nrestore latest\n";
const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Returns a spec with [`KEY`] as its key.
fn keyed(workspace: &Workspace, spec: &str) -> Result<String> {
    workspace.write("spec/encryption_key", format!("{KEY}\n"))?;
    Ok(format!("{spec}encryption_key k\n"))
}

/// Creates a workspace, in which `script` has run in the source directory `s`.
fn source(script: &str) -> Result<Workspace> {
    let workspace = Workspace::new()?;
    workspace.sh(&format!("mkdir s; cd s; {script}"))?;
    Ok(workspace)
}

/// Describes everything that a backup keeps of a tree.
pub(crate) fn describe(workspace: &Workspace, dir: &str) -> Result<String> {
    let attributes = "find . -mindepth 1 ! -type p -printf '%p %y %m %U:%G %T@ %l\\n'";
    let contents = "find . -type f -exec sha256sum {} +";
    workspace.sh(&format!("cd {dir}; ({attributes}; {contents}) | LC_ALL=C sort | cat -v"))
}

fn ensure_tree(workspace: &Workspace, dir: &str, expected: &str) -> Result<()> {
    let found = describe(workspace, dir)?;
    ensure!(found == expected, "{dir} has\n{found}instead of\n{expected}");
    Ok(())
}

/// Returns what `berth transfer generations` receives for a location.
fn generations(workspace: &Workspace, location: &str) -> Result<Vec<Value>> {
    let run = workspace.run(&format!("from {location}\nto \nonly generations\nallow_empty true\n"))?;
    Ok(run.expect(exit::OK, "")?.stdout.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
}

/// Returns the text of a manifest or an object that is not encrypted.
fn decompress(workspace: &Workspace, path: &str) -> Result<String> {
    Ok(String::from_utf8(zstd::decode_all(workspace.read(path)?.as_slice())?)?)
}

/// Returns the contents of the objects in `bk`, sorted and separated by spaces.
fn objects(workspace: &Workspace) -> Result<String> {
    let paths = workspace.sh("find bk/objects -type f")?;
    let mut contents = paths.lines().map(|path| decompress(workspace, path)).collect::<Result<Vec<_>>>()?;
    contents.sort();
    Ok(contents.iter().map(|content| content.trim()).collect::<Vec<_>>().join(" "))
}

/// Changes the text of a manifest in `bk` that is not encrypted.
fn edit_manifest(workspace: &Workspace, name: &str, edit: impl FnOnce(&str) -> Result<String>) -> Result<()> {
    let path = format!("bk/generations/{name}.ndjson.zst");
    let text = edit(&decompress(workspace, &path)?)?;
    workspace.write(&path, zstd::encode_all(text.as_bytes(), 0)?).map(drop)
}

/// A transfer in the background, which is killed on drop.
struct Background(Child);

impl Background {
    fn start(workspace: &Workspace, spec: &str) -> Result<Background> {
        Ok(Background(workspace.command(spec)?.stderr(Stdio::piped()).spawn()?))
    }

    fn finish(mut self, code: i32) -> Result<String> {
        let stderr = std::io::read_to_string(self.0.stderr.take().context("stderr is piped")?)?;
        ensure!(self.0.wait()?.code() == Some(code), "expected exit code {code}: {stderr}");
        Ok(stderr)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Backups that have listed their source, and wait for what looks like a deletion of objects on another host.
struct Paused {
    backups: Vec<Background>,
    lease: PathBuf,
}

impl Paused {
    /// Starts backups to `dir`, as the workspace sees their destination.
    fn start(workspace: &Workspace, dir: &str, specs: &[&str]) -> Result<Paused> {
        let lease = workspace.write(format!("{dir}/leases/sweep.elsewhere.1.0"), "\n")?;
        let mut backups = Vec::new();
        for spec in specs {
            backups.push(Background::start(workspace, spec)?);
            wait_for("the backup's lease", || {
                let names = fs::read_dir(lease.parent()?).ok()?.flatten().map(|file| file.file_name());
                let leases = names.filter(|name| name.to_string_lossy().starts_with("backup."));
                (leases.count() == backups.len()).then_some(())
            })?;
        }
        Ok(Paused { backups, lease })
    }

    /// Lets the backups run to their end, and returns their logs.
    fn finish(self, code: i32) -> Result<String> {
        fs::remove_file(self.lease)?;
        self.backups.into_iter().map(|backup| backup.finish(code)).collect()
    }
}

/// Runs a spec as the run for a day in January 2026, with a source that names that day.
fn run_on(workspace: &Workspace, day: u8, spec: &str) -> Result<Run> {
    let date = format!("2026-01-{day:02}T03:00:00Z");
    Run::of(
        workspace
            .command(spec)?
            .env("BERTH_RUN_ID", &date)
            .env("BERTH_LOGICAL_DATE", &date)
            .env(DATA_DATE, &date),
    )
}
