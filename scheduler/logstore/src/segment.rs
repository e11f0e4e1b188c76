//! Log segments: append-only files of compressed chunks, each with a chunk list in a sidecar file.
//!
//! Only the process that created a segment appends new chunks to it. Every replica is therefore a prefix of
//! the original, and servers only need to compare lengths.

pub(crate) mod list;
mod name;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub use list::ChunkEntry;
pub(crate) use name::split_tenant_key;
pub use name::{RetentionGroup, SegmentId, SegmentName, tenant_key};

use crate::chunk::{Chunk, Error};

/// Reads the chunks of one segment. It keeps working after the file is deleted.
#[derive(Debug)]
pub struct Reader {
    file: File,
    name: SegmentName,
}

impl Reader {
    /// Opens a segment for reading.
    ///
    /// # Errors
    /// Fails if the segment was deleted or cannot be opened.
    pub fn open(dir: &Path, name: &SegmentName) -> io::Result<Reader> {
        open_file(&name.path(dir)).map(|file| Reader { file, name: name.clone() })
    }

    /// Reads the chunk at `start..end`. Returns `None` and logs a warning if it is unreadable or corrupt.
    ///
    /// # Errors
    /// Fails if the chunk is intact, but this release cannot decode it.
    pub fn chunk(&self, start: u32, end: u32) -> Result<Option<Chunk>, Error> {
        let raw = match self.raw(start, end) {
            Ok(raw) => raw,
            Err(error) => {
                tracing::warn!(segment = %self.name, offset = start, %error, "cannot read a log chunk");
                return Ok(None);
            }
        };

        let chunk = Chunk::decompress(&raw)?;
        if chunk.is_none() {
            tracing::warn!(segment = %self.name, offset = start, "corrupt log chunk");
        }
        Ok(chunk)
    }

    pub(crate) fn raw(&self, start: u32, end: u32) -> io::Result<Vec<u8>> {
        let mut raw = vec![0; end.saturating_sub(start) as usize];
        self.file.read_exact_at(&mut raw, start.into())?;
        Ok(raw)
    }
}

/// Opens a segment or its chunk list. Readers skip what they cannot open, so a failure is logged here. A missing file is
/// routine, because retention deletes segments at any time.
fn open_file(path: &Path) -> io::Result<File> {
    File::open(path).inspect_err(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "cannot open a log file");
        }
    })
}
