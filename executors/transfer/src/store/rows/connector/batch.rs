//! A part of a stream, presented as a table so that every kind of load can read it.

use std::fmt;
use std::io::Write;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_connector::Range;

use crate::error::Error;
use crate::store::rows::connector::Connector;
use crate::table::column::Column;
use crate::table::rows::Row;
use crate::table::{Count, Export, Omission, Table};

/// The records between two positions. Its rows can be read until the next batch is collected.
#[derive(Clone)]
pub(crate) struct Batch {
    source: Arc<Mutex<Connector>>,
    /// The name under which the destination stores the position.
    pub(crate) id: String,
    pub(crate) start: Option<String>,
    /// The number of rows that the destination has before this batch, if the load must keep track of it.
    pub(crate) rows_before: Option<u64>,
    contents: Arc<berth_connector::Batch>,
}

impl Batch {
    pub(crate) fn collect(source: &Arc<Mutex<Connector>>, id: &str, range: Range) -> Result<Batch, Error> {
        let start = range.from.clone();
        let contents = Arc::new(source.lock().unwrap_or_else(PoisonError::into_inner).batch(range)?);
        Ok(Batch { source: Arc::clone(source), id: id.to_owned(), start, rows_before: None, contents })
    }

    pub(crate) fn end(&self) -> &str {
        &self.contents.end
    }

    pub(crate) fn is_last(&self) -> bool {
        self.contents.last
    }

    /// Returns `false` if loading it would change nothing, or would create a table whose columns are not known yet.
    pub(crate) fn is_needed(&self) -> bool {
        let is_empty = !self.has_rows() && self.contents.deleted.is_empty() && self.rejected().is_empty();
        !(is_empty && self.is_last() && self.start.as_ref().is_none_or(|start| start == self.end()))
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.contents.rows > 0
    }

    /// Returns the reason for each record that did not become a row.
    pub(crate) fn rejected(&self) -> &[String] {
        &self.contents.rejected
    }

    pub(crate) fn column_names(&self) -> impl Iterator<Item = &str> {
        self.contents.columns.iter().map(|column| column.name.as_str())
    }

    pub(crate) fn warnings(&self) -> &[String] {
        &self.contents.warnings
    }

    pub(crate) fn deleted_count(&self) -> u64 {
        self.contents.deleted.len() as u64
    }

    /// Returns a row for each deleted key. Its other columns are NULL.
    pub(crate) fn deleted_rows(&self) -> impl Iterator<Item = Row> {
        self.contents.deleted.iter().map(|key| {
            let mut values = key.iter();
            self.contents
                .columns
                .iter()
                .map(|column| column.key.and_then(|_| values.next()?.clone()))
                .collect()
        })
    }

    fn source(&self) -> MutexGuard<'_, Connector> {
        self.source.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("start", &self.start).field("end", &self.end()).finish_non_exhaustive()
    }
}

impl Table for Batch {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        self.source().columns()
    }

    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        self.source().export(options, to)
    }

    fn omissions(&mut self) -> Result<Vec<Omission>, Error> {
        self.source().omissions()
    }
}

impl Count for Batch {
    fn count(&mut self) -> Result<u64, Error> {
        Ok(self.contents.rows)
    }
}
