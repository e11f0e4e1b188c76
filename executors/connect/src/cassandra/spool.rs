//! Keeps the rows of a load, and an index of their keys, in unnamed temporary files.

use std::fs::File;
use std::io::{BufReader, Seek as _};

use berth_connector::{Frame, Reply, Row};

use crate::key_index::{KeyIndex, Keys, failure};
use crate::server::Result;

pub(super) struct Spool {
    rows: File,
    index: KeyIndex,
}

impl Spool {
    pub(super) fn new() -> Result<Spool> {
        Ok(Spool { rows: tempfile::tempfile().map_err(failure)?, index: KeyIndex::new()? })
    }

    pub(super) fn keys(&self) -> Result<Keys<'_>> {
        self.index.open()
    }

    pub(super) fn append(&self, rows: Vec<Row>) -> Result<()> {
        Frame::<Reply>::Rows(rows.into()).write(&mut &self.rows).map_err(failure)
    }

    /// Calls `visit` with each batch that was appended.
    pub(super) fn replay(&self, mut visit: impl FnMut(&[Row]) -> Result<()>) -> Result<()> {
        let mut file = BufReader::new(&self.rows);
        file.rewind().map_err(failure)?;
        while let Some(Frame::Rows(rows)) = Frame::<Reply>::read(&mut file).map_err(failure)? {
            visit(&rows)?;
        }
        Ok(())
    }
}
