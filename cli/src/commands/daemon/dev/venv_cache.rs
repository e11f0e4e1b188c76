//! Keeps Python environments from one `berth dev` to the next, so that only the first installs a job's dependencies.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use berth_agent::journal::VENVS;
use nix::unistd::geteuid;

/// This user's cache. The last process that uses it removes it if it is empty.
pub(super) struct VenvCache {
    path: PathBuf,
    lock: File,
}

impl VenvCache {
    /// Links an agent's data directory to the cache in `parent`, which must be on the same file system.
    pub(super) fn link(parent: &Path, data_dir: &Path) -> io::Result<VenvCache> {
        let user = geteuid().as_raw();
        let path = std::path::absolute(parent)?.join(format!("berth-venvs-{user}"));
        let create = |dir: &Path| DirBuilder::new().recursive(true).mode(0o700).create(dir);
        create(&path)?;
        let lock = File::open(&path)?;
        lock.try_lock_shared()?;

        // Any user can create the path first.
        let found = fs::symlink_metadata(&path)?;
        let is_accessible_to_others = found.uid() != user || found.mode() & 0o077 != 0;
        if !found.is_dir() || is_accessible_to_others {
            let message = format!("{} is not a private directory; remove it", path.display());
            return Err(io::Error::other(message));
        }

        create(data_dir)?;
        symlink(&path, data_dir.join(VENVS))?;
        Ok(VenvCache { path, lock })
    }
}

impl Drop for VenvCache {
    fn drop(&mut self) {
        if self.lock.try_lock().is_ok() {
            // This fails, as intended, if the cache has entries.
            let _ = fs::remove_dir(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outlives_its_users_unless_it_is_empty_and_rejects_symlinks() {
        let home = tempfile::tempdir().unwrap();
        let link = |name| VenvCache::link(home.path(), &home.path().join(name));

        let first = link("a").unwrap();
        let path = first.path.clone();
        drop(link("b").unwrap());
        fs::create_dir(home.path().join("a/venvs/entry")).unwrap();
        drop(first);

        let next = link("c").unwrap();
        fs::remove_dir(home.path().join("c/venvs/entry")).unwrap();
        drop(next);

        symlink(home.path().join("a"), path).unwrap();
        assert!(link("d").is_err());
    }
}
