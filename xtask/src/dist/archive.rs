//! Files on their way into packages.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::command::{command, quiet};

/// Modes that do not depend on the umask of whoever packs.
pub(super) const MODES: &str = "u+rw,go=rX";

/// Writes a file, and the folders above it.
pub(super) fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// Copies a file or a folder. A relative `from` is in the repository.
pub(super) fn copy(from: impl AsRef<Path>, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().context("a file is in a folder")?)?;
    quiet(command("cp", &["-RT"]).args([from.as_ref(), to])).map(drop)
}

/// Packs entries of a folder as root's. The name of the archive says how it is compressed.
pub(super) fn pack(folder: &Path, entries: &[&str], archive: &Path) -> Result<()> {
    let options = ["--sort=name", "--numeric-owner", "--owner=0", "--group=0", "--mode", MODES, "-caf"];
    quiet(command("tar", &options).arg(archive).args(entries).current_dir(folder)).map(drop)
}

pub(super) fn sha256(file: &Path) -> Result<String> {
    Ok(quiet(command("sha256sum", &[]).arg(file))?.chars().take_while(char::is_ascii_hexdigit).collect())
}

/// The names in a folder, sorted.
pub(super) fn names(folder: &Path) -> Result<Vec<String>> {
    let names = fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}
