//! The agent's data directory. [`Disk`] is the interface that the journal writes through. [`quota`] and [`retention`] decide what
//! is deleted, and [`trash`] deletes it.

use std::io;

pub use files::{Files, TRASH};
#[cfg(any(test, feature = "sim"))]
pub use simulated::SimulatedDisk;

pub mod quota;
pub mod retention;
pub mod trash;

mod files;
pub(crate) mod measure;
pub(crate) mod reserve;
#[cfg(any(test, feature = "sim"))]
mod simulated;
pub(crate) mod space;

/// When written bytes must be on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Before the call returns.
    Now,
    /// At some time. The bytes survive the end of the process. A loss of power may lose them, or leave a part
    /// of them.
    Later,
}

/// A new directory with its first file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewDir {
    /// The directory. Its parent is made if it does not exist.
    pub dir: String,
    pub file: &'static str,
    pub bytes: Vec<u8>,
}

/// A directory of small files. Paths are relative to it, with `/` between names.
pub trait Disk: Send {
    /// Returns the content of a file; `None` when the file does not exist.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>>;

    /// Replaces a file in one step: a reader sees the old content or the new one. The directory must exist.
    ///
    /// # Errors
    /// The file cannot be written.
    fn write(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()>;

    /// Makes directories, each with one file. All are durable when the call returns.
    ///
    /// # Errors
    /// One of them cannot be made. Then any of them may exist, whole or in part.
    fn create(&mut self, dirs: &[NewDir]) -> io::Result<()>;

    /// Returns the sorted names in a directory; none when the directory does not exist.
    ///
    /// # Errors
    /// The directory cannot be read.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Removes a directory with its content, so that its name is free. Does nothing when the directory does
    /// not exist. Returns at once: the content may be deleted later.
    ///
    /// # Errors
    /// The directory cannot be removed, and still exists.
    fn remove(&mut self, dir: &str) -> io::Result<()>;
}
