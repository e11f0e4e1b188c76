//! Paths in the repository.

use std::env;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

/// Returns the repository root.
pub(crate) fn root() -> PathBuf {
    // `cargo run` sets this variable to the xtask directory. If the binary is run directly, use the value
    // from build time.
    let manifest = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    PathBuf::from(manifest).parent().expect("xtask is a subdirectory of the repository").to_owned()
}

/// Returns Cargo's target directory.
pub(crate) fn target() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Creates an empty directory under the target directory, deleting any previous contents.
pub(crate) fn fresh_dir(name: &str) -> io::Result<PathBuf> {
    let dir = target().join(name);
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

/// Waits for a lock that excludes concurrent test steps. Dropping the file releases it.
pub(crate) fn lock(name: &str) -> io::Result<File> {
    fs::create_dir_all(target())?;
    let file = File::create(target().join(format!("{name}.lock")))?;
    file.lock()?;
    Ok(file)
}
