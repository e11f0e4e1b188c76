//! The entries of a node's caches of Python environments and image layers. An entry is a directory named
//! `TENANT.HASH`, where `TENANT` is the owner's name and ID.
//!
//! Its users hold a shared flock(2) on it, the agent takes an exclusive one to evict it, and its
//! modification time is that of its last use.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Locks a cache entry that no task uses. The entry may be renamed away until the returned file is closed.
pub fn lock_unused(entry: &Path) -> Option<File> {
    File::open(entry).ok().filter(|dir| dir.try_lock().is_ok())
}

/// Protects a cache entry from eviction.
#[derive(Debug)]
pub struct Lease {
    pub entry: PathBuf,
    dir: File,
}

impl Lease {
    /// Creates the entry if necessary, and locks it.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or opened.
    pub fn acquire(entry: &Path) -> io::Result<Lease> {
        // Repeat if the agent evicts the entry before it is locked.
        loop {
            DirBuilder::new().recursive(true).mode(0o700).create(entry)?;
            let dir = match File::open(entry) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            dir.lock_shared()?;
            let inode = dir.metadata()?.ino();
            if berth_durable::if_exists(fs::metadata(entry))?.is_some_and(|current| current.ino() == inode) {
                return Ok(Lease { entry: entry.to_owned(), dir });
            }
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let _ = self.dir.set_modified(SystemTime::now());
    }
}
