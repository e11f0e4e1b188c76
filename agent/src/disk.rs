//! The agent's data directory. The journal writes through the [`Disk`] trait. [`quota`] decides what to delete,
//! and [`trash`] deletes it. [`task_files`] reads what tasks have written.

use std::io;
use std::path::Path;

pub use files::{FsDisk, TRASH, VOLUMES};
pub use simulated::SimulatedDisk;

pub mod quota;
pub mod task_files;
pub mod trash;

mod files;
pub(crate) mod measure;
pub(crate) mod reserve;
mod simulated;
pub(crate) mod space;

/// Returns the value of an operation that the agent can do without, and logs its failure. A missing file is normal.
pub(crate) fn log_failure<T>(result: io::Result<T>, verb: &str, path: &Path) -> Option<T> {
    if let Err(error) = &result
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot {verb} {}", path.display());
    }
    result.ok()
}

/// Whether a write is fsynced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Fsynced before the call returns.
    Synced,
    /// Left in the page cache. The write survives a process crash, but a power failure may lose or tear it.
    Buffered,
}

/// A new directory with its first file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewDir {
    /// Path of the directory. Missing parent directories are created.
    pub dir: String,
    pub file: &'static str,
    pub bytes: Vec<u8>,
}

/// A directory of small files. Paths are relative to it and separated by `/`.
pub trait Disk: Send {
    /// Returns the contents of a file, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns an error if the file exists but cannot be read.
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>>;

    /// Atomically replaces a file. Its directory must exist.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    fn write(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()>;

    /// Creates directories with one file each.
    ///
    /// # Errors
    /// Returns an error if a directory cannot be created. Any of them may then exist, possibly incomplete.
    fn create(&mut self, dirs: &[NewDir], durability: Durability) -> io::Result<()>;

    /// Appends to a file in the root directory, creating it if necessary. A sync also covers earlier appends.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. If the disk is merely full, the file is unchanged.
    fn append(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()>;

    /// Creates empty directories with a common parent. Each is durable at the latest when a new file in it is synced.
    ///
    /// # Errors
    /// Returns an error if a directory cannot be created. Any of them may then exist.
    fn create_empty(&mut self, dirs: &[String]) -> io::Result<()>;

    /// Makes the creations and removals in a directory durable, if it exists.
    ///
    /// # Errors
    /// Returns an error if the fsync fails.
    fn sync_dir(&mut self, dir: &str) -> io::Result<()>;

    /// Returns the sorted entry names of a directory, or an empty list if it does not exist.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be read.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Removes a directory recursively, if it exists. The name is freed immediately; the contents may be
    /// deleted in the background.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be removed and still exists.
    fn remove(&mut self, dir: &str) -> io::Result<()>;
}
