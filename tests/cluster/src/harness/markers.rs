//! Searches data directories for a marker, without relying on Berth's file formats.

use std::ffi::OsStr;
use std::fs;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

/// The first bytes of a Zstandard frame (RFC 8878, section 3.1.1).
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Returns the files under `root` that have `marker` in their name, their bytes, or any Zstandard frame.
pub(crate) fn find(root: &Path, marker: &str) -> Result<Vec<String>> {
    let mut found = printed_paths(Command::new("find").arg(root).args(["-name", &format!("*{marker}*")]))?;
    found.extend(grep(root, marker.as_bytes())?);

    for path in grep(root, ZSTD_MAGIC)? {
        // A running daemon may have deleted the file since.
        let Ok(bytes) = fs::read(&path) else { continue };
        if String::from_utf8_lossy(&decompress_frames(&bytes)?).contains(marker) {
            found.push(path);
        }
    }
    Ok(found)
}

fn grep(root: &Path, bytes: &[u8]) -> Result<Vec<String>> {
    let mut command = Command::new("grep");
    command.env("LC_ALL", "C").arg("-rlF");
    printed_paths(command.arg(OsStr::from_bytes(bytes)).arg(root))
}

/// Ignores the exit code, because files disappear during a search.
fn printed_paths(command: &mut Command) -> Result<Vec<String>> {
    Ok(String::from_utf8(command.output()?.stdout)?.lines().map(str::to_owned).collect())
}

fn decompress_frames(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut plain = Vec::new();
    for (start, window) in bytes.windows(ZSTD_MAGIC.len()).enumerate() {
        if window == ZSTD_MAGIC {
            // Whatever can be read from a damaged frame counts too.
            let _ = zstd::Decoder::new(&bytes[start..])?.single_frame().read_to_end(&mut plain);
        }
    }
    Ok(plain)
}
