//! Finds a temporary directory from which programs and shared libraries can be run.

use std::env;
use std::path::{Path, PathBuf};

/// Returns the system's temporary directory, or another one if that is mounted `noexec`. Returns `None` if all are.
pub(crate) fn for_programs() -> Option<PathBuf> {
    let home_cache = env::home_dir().map(|home| home.join(".cache"));
    let fallbacks = [Some("/var/tmp".into()), home_cache, env::home_dir()];

    // If the user's own choice is missing or read-only, the error from using it is the best explanation.
    let preferred = env::temp_dir();
    if !is_noexec(&preferred) {
        return Some(preferred);
    }

    let is_writable = |dir: &Path| nix::unistd::access(dir, nix::unistd::AccessFlags::W_OK).is_ok();
    fallbacks.into_iter().flatten().find(|dir| is_writable(dir) && !is_noexec(dir))
}

#[cfg(target_os = "linux")]
fn is_noexec(dir: &Path) -> bool {
    use nix::sys::statvfs::{FsFlags, statvfs};

    statvfs(dir).is_ok_and(|mount| mount.flags().contains(FsFlags::ST_NOEXEC))
}

#[cfg(not(target_os = "linux"))]
fn is_noexec(_: &Path) -> bool {
    false
}
