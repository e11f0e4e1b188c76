//! Keeps the rows of a load, and an index of their keys, in unnamed temporary files.

use std::fmt::Display;
use std::fs::File;
use std::io::{BufReader, Seek as _};

use berth_connector::{Error, ErrorKind, Frame, Reply, Row};
use redb::backends::FileBackend;
use redb::{Database, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::server::Result;

const CACHE_BYTES: usize = 32 << 20;
const KEYS: TableDefinition<'_, &str, &str> = TableDefinition::new("keys");

pub(super) struct Spool {
    rows: File,
    /// Never committed. The database writes the pages that exceed its cache to the file.
    index: WriteTransaction,
    _database: Database,
}

/// The keys that a load has seen, each with a text.
pub(super) struct Keys<'a>(redb::Table<'a, &'static str, &'static str>);

impl Spool {
    pub(super) fn new() -> Result<Spool> {
        let file = || tempfile::tempfile().map_err(failure);
        let backend = FileBackend::new(file()?).map_err(failure)?;
        let database =
            Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend).map_err(failure)?;
        Ok(Spool { rows: file()?, index: database.begin_write().map_err(failure)?, _database: database })
    }

    pub(super) fn keys(&self) -> Result<Keys<'_>> {
        self.index.open_table(KEYS).map(Keys).map_err(failure)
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

impl Keys<'_> {
    /// Adds a key unless it is known, in which case this returns its text.
    pub(super) fn add(&mut self, key: &str, text: &str) -> Result<Option<String>> {
        let known = self.0.get(key).map_err(failure)?.map(|known| known.value().to_owned());
        if known.is_none() {
            self.0.insert(key, text).map_err(failure)?;
        }
        Ok(known)
    }
}

fn failure(error: impl Display) -> Error {
    let remedy = "set TMPDIR to a directory with free space";
    Error::new(ErrorKind::Disk, format!("cannot keep the rows in a temporary file: {error}; {remedy}"))
}
