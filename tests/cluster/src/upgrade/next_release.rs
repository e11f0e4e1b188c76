//! Builds a simulated next release of `berth`: the current source code plus a new feature level, one new
//! command and one new spec field.
//!
//! It is built from a patched copy of the source, so the real binary contains none of these. The copy shares
//! compiled dependencies with the real build.
//!
//! A feature level is the set of commands and fields that a cluster may use. The tests of rolling upgrades
//! need two binaries that differ in it.

mod additions;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use berth_types::encoding::level;

use crate::harness::programs;
use additions::{ADDITIONS, NUMBERED_ENTRIES, NumberedEntry};

/// The feature level that the binary supports.
pub(crate) const LEVEL: u32 = level::MAX_SUPPORTED + 1;
const NAME: &str = "berth-next";

/// A file, the text to find, and its replacement.
type Edit = (PathBuf, String, String);

/// The path of the binary. The first call builds it, so call this while no other cluster is running.
pub(crate) fn program() -> PathBuf {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| build().expect("cannot build the next release")).clone()
}

fn build() -> Result<PathBuf> {
    let source = Path::new(env!("CARGO_TARGET_TMPDIR")).join(NAME);
    copy(programs::repository(), &source, &edits()?)?;
    let mut build = programs::build(&source);
    build.args(["--offline", "--bin", NAME]);
    ensure!(build.status()?.success(), "the additions do not compile in {}", source.display());
    Ok(programs::output_dir().join(NAME))
}

fn edits() -> Result<Vec<Edit>> {
    let version = format!("[workspace.package]\nversion = \"{}", env!("CARGO_PKG_VERSION"));
    let api_requirement = format!("path = \"proto/api\", version = \"{}", env!("CARGO_PKG_VERSION"));
    let constant = |level| format!("pub const MAX_SUPPORTED: u32 = {level};");
    let release = [
        // A different version and name also stop Cargo from overwriting the real build's files.
        ("Cargo.toml", version.clone(), format!("{version}-next")),
        ("Cargo.toml", api_requirement.clone(), format!("{api_requirement}-next")),
        ("cli/Cargo.toml", "name = \"berth\"".to_owned(), format!("name = \"{NAME}\"")),
        ("cli/Cargo.toml", "default-run = \"berth\"".to_owned(), String::new()),
        ("lib/types/src/encoding/level.rs", constant(level::MAX_SUPPORTED), constant(LEVEL)),
    ];

    let mut all = Vec::from(release);
    for entry in NUMBERED_ENTRIES {
        let source = fs::read_to_string(programs::repository().join(entry.file))?;
        let (old, new) = extend_list(&source, entry).with_context(|| {
            format!("{} no longer contains {:?}; update next_release/additions.rs", entry.file, entry.opening)
        })?;
        all.push((entry.file, old, new));
    }
    for &(file, anchor, code) in ADDITIONS {
        all.push((file, anchor.replace('^', ""), anchor.replace('^', code)));
    }

    Ok(all.into_iter().map(|(file, old, new)| (programs::repository().join(file), old, new)).collect())
}

/// Finds the entry's list in `source`, and returns its text without and with the entry.
fn extend_list(source: &str, entry: &NumberedEntry) -> Option<(String, String)> {
    let start = source.find(entry.opening)?;
    let (list, rest) = source[start..].split_once(entry.closing)?;

    // Retired numbers follow the closing brace, on the same line.
    let lines = list.lines().chain(rest.lines().next());
    let without_comments = lines.filter_map(|line| line.split("//").next());
    let words = without_comments.flat_map(|line| line.split([' ', ':', ';', ',', '[', ']']));
    let next_free = words.filter_map(|word| word.parse::<u32>().ok()).max()? + 1;

    let code = entry.code.replace("NUMBER", &next_free.to_string()).replace("LEVEL", &LEVEL.to_string());
    Some((list.to_owned(), format!("{list}{code}")))
}

/// Copies a directory, applying `edits`. Files that are already up to date are not touched, so that Cargo
/// does not rebuild them.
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
        let path = entry.path();
        let name = entry.file_name();
        let kind = entry.file_type()?;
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
            "{} no longer contains {old:?}; update next_release/additions.rs",
            path.display()
        );
        bytes = text.replacen(old, new, 1).into_bytes();
    }
    Ok(bytes)
}

#[test]
fn every_anchor_exists() {
    let edits = edits().unwrap();
    for (file, ..) in &edits {
        edited(file, &edits).unwrap();
    }
}
