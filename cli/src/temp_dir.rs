//! Finds a temporary directory from which programs and shared libraries can be run.

use std::env;
use std::path::{Path, PathBuf};

/// Returns the system's temporary directory, or another one if that does not suit programs. Returns `None` if none does.
pub(crate) fn for_programs() -> Option<PathBuf> {
    let home_cache = env::home_dir().map(|home| home.join(".cache"));
    let fallbacks = [Some("/var/tmp".into()), home_cache, env::home_dir()];

    // If the user's own choice is missing or read-only, the error from using it is the best explanation.
    let preferred = env::temp_dir();
    if suits_programs(&preferred) {
        return Some(preferred);
    }

    let is_writable = |dir: &Path| nix::unistd::access(dir, nix::unistd::AccessFlags::W_OK).is_ok();
    fallbacks.into_iter().flatten().find(|dir| is_writable(dir) && suits_programs(dir))
}

/// A colon separates the entries of `PATH` and `PYTHONPATH`, which cannot name a directory that contains one.
fn suits_programs(dir: &Path) -> bool {
    !dir.to_string_lossy().contains(':') && !is_noexec(dir)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_with_a_colon_does_not_suit_programs() {
        assert!(suits_programs(Path::new("/absent/a b,c")));
        assert!(!suits_programs(Path::new("/absent/a:b")));
    }
}
