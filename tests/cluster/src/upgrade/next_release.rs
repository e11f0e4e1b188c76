//! A `berth` of the next feature level: this source with one more command and one more field.
//!
//! It is built from a changed copy of the source, so the real program has no trace of either. The copy shares the
//! compiled libraries with the real program, and its own crates are not optimised.

mod additions;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use berth_types::encoding::level;

use crate::harness::programs;
use additions::ADDITIONS;

/// The level that the program knows.
pub(crate) const LEVEL: u32 = level::KNOWN + 1;
const NAME: &str = "berth-next";

/// In a file, a text and what replaces it.
type Edit = (PathBuf, String, String);

/// The path of the program. The first call builds it: make it while no other cluster runs.
pub(crate) fn program() -> PathBuf {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| build().expect("the next release can be built")).clone()
}

fn build() -> Result<PathBuf> {
    let source = Path::new(env!("CARGO_TARGET_TMPDIR")).join(NAME);
    copy(programs::repository(), &source, &edits())?;
    let mut build = programs::build(&source);
    build.args(["--offline", "--bin", NAME]);
    let lock = fs::read_to_string(source.join("Cargo.lock"))?;
    for name in lock.lines().filter_map(|line| line.strip_prefix("name = \"berth-")?.strip_suffix('"')) {
        for setting in ["opt-level=0", "debug=0"] {
            build.args(["--config", &format!("profile.dev.package.berth-{name}.{setting}")]);
        }
    }
    ensure!(build.status()?.success(), "the additions do not compile in {}", source.display());
    Ok(programs::built().join(NAME))
}

fn edits() -> Vec<Edit> {
    let version = format!("[workspace.package]\nversion = \"{}", env!("CARGO_PKG_VERSION"));
    let known = |level| format!("pub const KNOWN: u32 = {level};");
    let release = [
        // Another version and name also keep cargo from replacing the files of the real program.
        ("Cargo.toml", version.clone(), format!("{version}-next")),
        ("cli/Cargo.toml", "name = \"berth\"".to_owned(), format!("name = \"{NAME}\"")),
        ("lib/types/src/encoding/level.rs", known(level::KNOWN), known(LEVEL)),
    ];
    let added = ADDITIONS.iter().map(|&(file, place, text)| {
        let text = text.replace("NEXT", &LEVEL.to_string());
        (file, place.replace('^', ""), place.replace('^', &text))
    });
    let all = release.into_iter().chain(added);
    all.map(|(file, old, new)| (programs::repository().join(file), old, new)).collect()
}

/// Copies a directory with edits. Files that are right already stay untouched, so that cargo does not compile them again.
fn copy(from: &Path, to: &Path, edits: &[Edit]) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(to)? {
        let entry = entry?;
        if !from.join(entry.file_name()).exists() {
            fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path()))?;
        }
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (path, name, kind) = (entry.path(), entry.file_name(), entry.file_type()?);
        if name == ".git" || name == "target" || to.starts_with(&path) {
            continue;
        }
        let target = to.join(name);
        if kind.is_dir() {
            copy(&path, &target, edits)?;
        } else if kind.is_file() {
            let bytes = edited(&path, edits)?;
            if fs::read(&target).ok().as_ref() != Some(&bytes) {
                fs::write(target, bytes)?;
            }
        }
    }
    Ok(())
}

fn edited(path: &Path, edits: &[Edit]) -> Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    for (_, old, new) in edits.iter().filter(|(file, ..)| file == path) {
        let text = String::from_utf8(bytes)?;
        ensure!(
            text.contains(old),
            "{} no longer has {old:?}; mend next_release/additions.rs",
            path.display()
        );
        bytes = text.replacen(old, new, 1).into_bytes();
    }
    Ok(bytes)
}

#[test]
fn every_addition_finds_its_place() {
    let edits = edits();
    for (file, ..) in &edits {
        edited(file, &edits).unwrap();
    }
}
