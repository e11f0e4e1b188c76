//! The database interface for table transfers.

use std::io::{Read, Write};

use crate::error::Error;
use crate::report::Report;
use crate::spec::options::RowsMode;
use column::Column;
use rejected::RejectedRows;

pub(crate) mod rejected;
pub(crate) mod column;
pub(crate) mod rows;

/// Buffer size for streaming rows.
pub(crate) const BUFFER_SIZE: usize = 256 << 10;
/// The table that records which runs have appended their rows.
pub(crate) const RECEIPTS_TABLE: &str = "berth_receipts";
/// The temporary staging table for merges.
pub(crate) const STAGING_TABLE: &str = "berth_arrived";

/// A database table with a dedicated connection.
pub(crate) trait Table: Send {
    /// Returns the columns in order, including generated ones, or `None` if the table does not exist.
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error>;

    /// Like [`Table::columns`], but for a table that is being imported into. A schemaless store can override
    /// it to avoid scanning all rows.
    fn import_columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        self.columns()
    }

    /// Returns `false` if the store accepts any columns, and takes their types from [`Import::columns`].
    #[expect(dead_code, reason = "not yet consulted")]
    fn has_schema(&self) -> bool {
        true
    }

    /// Creates the table with these columns and their primary key.
    ///
    /// # Errors
    /// Returns an error if the database has no type that can represent all values of a column.
    fn create(&mut self, columns: &[Column]) -> Result<(), Error>;

    /// Writes all rows to `to` in the common row format (see [`rows`]).
    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error>;

    /// Atomically imports rows in the common row format (see [`rows`]), and returns the number of rows.
    fn import(&mut self, from: &mut dyn Read, options: &mut Import) -> Result<u64, Error>;

    /// Returns the name of the database's binary row format, if it can export and import one. Binary
    /// transfers are faster than text.
    fn binary_format(&self) -> Option<&'static str> {
        None
    }

    /// Locks the table against other transfers until this one finishes. Returns `false` if it is already
    /// locked.
    fn lock(&mut self) -> Result<bool, Error> {
        Ok(true)
    }

    /// Returns the maximum value of a column.
    fn max_value(&mut self, column: &str) -> Result<Option<String>, Error> {
        Err(Error::invalid(format!("cannot use `newer_by: {column}`: the destination is not an SQL table")))
    }

    fn count(&mut self) -> Result<u64, Error>;
}

/// Options that select the rows to export and their format.
#[derive(Debug, Default)]
pub(crate) struct Export<'a> {
    /// For an incremental export, the watermark column and the minimum value to export. Slightly older rows
    /// are included too, because a row can become visible some time after its value was assigned.
    pub(crate) since: Option<(&'a str, &'a str)>,
    /// Use the database's binary format.
    pub(crate) binary: bool,
}

/// An incremental export starts this many minutes before the latest timestamp already copied, to catch rows
/// that became visible late.
pub(crate) const OVERLAP_MINUTES: u32 = 10;

/// An incremental export starts this many IDs below the highest ID already copied. A row gets its ID on
/// insert but becomes visible only on commit, so lower IDs can appear late.
pub(crate) const OVERLAP_IDS: u32 = 10_000;

/// Options and results of an import.
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) rows: RowsMode,
    /// The known column types: the source table's, or the destination's if the source is a file.
    pub(crate) columns: Vec<Column>,
    /// Whether the rows are in the database's binary format, with the types in `columns`.
    pub(crate) binary: bool,
    /// Idempotency key of this run, so that its rows are appended only once.
    pub(crate) receipt: Option<String>,
    /// Set if the import was skipped because this run had already appended its rows.
    pub(crate) is_repeated: bool,
    pub(crate) rejected: RejectedRows,
    pub(crate) report: Report,
}
