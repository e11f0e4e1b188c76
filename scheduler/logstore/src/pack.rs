//! A pack is a file of sealed chunks, one after the other. Its list lies beside it.
//!
//! Only the process that began a pack adds new chunks to it. So each copy is a prefix of the original, and servers
//! compare only lengths.

pub(crate) mod list;
mod name;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub use list::Listed;
pub use name::{PackId, PackName, Shelf};

use crate::chunk::Chunk;

/// Reads the chunks of one pack. It goes on working when the pack is deleted.
#[derive(Debug)]
pub struct Reader {
    file: File,
    name: PackName,
}

impl Reader {
    /// # Errors
    /// The pack is gone or cannot be read.
    pub fn open(dir: &Path, name: &PackName) -> io::Result<Reader> {
        File::open(name.path(dir)).map(|file| Reader { file, name: name.clone() })
    }

    /// The chunk between two offsets of the pack; `None` if it is damaged.
    pub fn chunk(&self, start: u32, end: u32) -> Option<Chunk> {
        let chunk = self.sealed(start, end).ok().and_then(|sealed| Chunk::open(&sealed));
        if chunk.is_none() {
            tracing::warn!(pack = %self.name, offset = start, "a chunk of logs is damaged");
        }
        chunk
    }

    pub(crate) fn sealed(&self, start: u32, end: u32) -> io::Result<Vec<u8>> {
        let mut sealed = vec![0; end.saturating_sub(start) as usize];
        self.file.read_exact_at(&mut sealed, start.into())?;
        Ok(sealed)
    }
}
