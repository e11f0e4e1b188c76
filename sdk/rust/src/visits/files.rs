//! The files of a task, as its node sends them.

use std::fmt;

use berth_proto::v1::file_part::Part;
use berth_proto::v1::{FileEntry, FilePart};
use tonic::Streaming;

use crate::error::Error;
use crate::status::broken;

/// What [`crate::Client::files`] returns, part by part.
pub struct Files(pub(super) Streaming<FilePart>);

/// An entry, or bytes of the file whose entry came last.
#[derive(Debug, Clone, PartialEq)]
pub enum FilePiece {
    Entry(FileEntry),
    Data(Vec<u8>),
}

/// How much [`crate::Client::files`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileDepth {
    /// Also what is below the directory.
    pub recursive: bool,
    /// Also what is in the files.
    pub data: bool,
}

impl Files {
    /// The next part; `None` at the end.
    ///
    /// # Errors
    /// There is no such file, or the connection to its node broke.
    pub async fn next(&mut self) -> Result<Option<FilePiece>, Error> {
        let part = self.0.message().await.map_err(|status| broken(&status))?;
        Ok(part.and_then(|part| part.part).map(|part| match part {
            Part::Entry(entry) => FilePiece::Entry(entry),
            Part::Data(bytes) => FilePiece::Data(bytes.to_vec()),
        }))
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Files")
    }
}
