//! Files that are there as a whole or not at all, also after a loss of power, and that nobody else can read.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes such a file, or replaces one. Its directory must be there.
///
/// # Errors
/// The file system does not take it. What was there before is still there.
pub fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Two processes of one user can write the same file at the same time.
    let new = path.with_extension(format!("{}.new", std::process::id()));
    let written = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        fs::File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    };
    written().inspect_err(|_| {
        let _ = fs::remove_file(&new);
    })
}
