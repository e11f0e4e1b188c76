//! The protocol by which rows are loaded into any store (`docs/design/row-transfers.md#the-loader`).
//!
//! ```text
//! layout, checkpoints ──> prepare ──> import ──> expose, read back ──> commit or rollback
//! ```

use berth_connector::{CheckpointUpdate, Checkpoints};

use super::column::{self, Column};
use super::rejected::RejectedRows;
use super::rows::{Origin, Row, Rows};
use super::{Count, Table};
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::options::{Options, RowsMode};

/// A table, collection, topic, search index or Parquet file that receives rows.
pub(crate) trait Destination: Count {
    fn layout(&mut self) -> Result<Layout, Error>;

    /// Returns `true` if column names are case-insensitive.
    fn ignores_case(&self) -> bool {
        false
    }

    /// Describes a column that `types` declares. Returns `None` if the store applies that option itself.
    fn column_of_type(&mut self, _name: &str, _type_name: &str) -> Result<Option<Column>, Error> {
        Ok(None)
    }

    /// Fails unless a commit can store checkpoints. It may create the place for them.
    fn require_checkpoints(&mut self) -> Result<(), Error> {
        Err(Error::invalid("the destination cannot store checkpoints"))
    }

    /// Returns what earlier loads have committed. It may leave out the receipts other than the named one.
    fn checkpoints(&mut self, _receipt: Option<&str>) -> Result<Checkpoints, Error> {
        Ok(Checkpoints::new())
    }

    /// Returns the columns in which the store keeps the `wanted` ones. An SQL table creates those that it lacks.
    fn prepare(&mut self, wanted: &[Column], options: &Options) -> Result<Vec<Column>, Error>;

    /// Writes rows that fit the prepared columns, and returns the number of rows that were stored. As far as the store
    /// permits, readers do not see them yet.
    fn import(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error>;

    /// Lets this process count and read the imported rows, or returns `false` if that takes a commit. A merge can
    /// be repeated, so it can always be exposed, if necessary by publishing its rows ahead of their checkpoints.
    fn expose(&mut self, _mode: RowsMode) -> Result<bool, Error> {
        Ok(true)
    }

    fn read_back(&mut self) -> ReadBack<'_>;

    /// Returns `None` if the store cannot fetch single rows.
    fn as_key_lookup(&mut self) -> Option<&mut dyn KeyLookup> {
        None
    }

    /// Returns the type in which a prepared column is read back, or `None` if the store does not keep its values.
    fn stored_as(&mut self, column: &Column) -> Result<Option<Column>, Error> {
        Ok(Some(column.clone()))
    }

    /// Rewrites rows of the prepared columns as the store would return them, where it has its own idea of equal
    /// values, such as sets in any order. It reports the columns in which that changes a value.
    fn normalize(&mut self, _: &[Column], rows: Vec<Row>, _: &Report) -> Result<Vec<Row>, Error> {
        Ok(rows)
    }

    /// Publishes the rows together with the checkpoints. Fails if the stored ones are no longer the `previous` ones.
    fn commit(&mut self, checkpoints: Option<CheckpointUpdate>) -> Result<(), Error>;

    /// Discards the rows that readers cannot see yet. Another load may follow.
    fn rollback(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

/// Which columns a destination accepts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// The load creates it, with fixed columns.
    Missing,
    Fixed(Vec<Column>),
    /// It accepts any columns, and each value has its own type. Existing values have these types.
    Schemaless(Vec<Column>),
    /// It accepts any columns, and gives each new one a type, as a search index does.
    Dynamic,
}

impl Layout {
    pub(crate) fn has_schema(&self) -> bool {
        matches!(self, Layout::Missing | Layout::Fixed(_))
    }

    pub(crate) fn columns(&self) -> &[Column] {
        match self {
            Layout::Fixed(columns) | Layout::Schemaless(columns) => columns,
            Layout::Missing | Layout::Dynamic => &[],
        }
    }
}

/// How the contents of a destination are read.
pub(crate) enum ReadBack<'a> {
    Scan(&'a mut dyn Table),
    Lookup(&'a mut dyn Lookup),
}

impl<'a> ReadBack<'a> {
    pub(crate) fn table(self) -> Option<&'a mut dyn Table> {
        match self {
            ReadBack::Scan(table) => Some(table),
            ReadBack::Lookup(_) => None,
        }
    }
}

/// A destination whose documents are fetched by ID.
pub(crate) trait Lookup {
    /// Compares rows with their documents. Rows that cannot become documents are rejected, and not counted.
    /// The values of the `ignored` fields may differ.
    fn compare(
        &mut self,
        rows: &mut Rows<'_>,
        options: &mut Import,
        ignored: &[String],
    ) -> Result<Difference, Error>;

    /// Calls `visit` with the value of a field in each document that has one.
    fn visit_values(&mut self, field: &str, visit: &mut dyn FnMut(&str)) -> Result<(), Error>;
}

/// A destination whose rows can be fetched by their keys.
pub(crate) trait KeyLookup {
    /// Returns the values of `key`, followed by that of `column`, for each row that has one of the `keys`. There is at
    /// least one key, and none has a NULL.
    fn find_by_key(&mut self, key: &[Column], keys: &[Row], column: &Column) -> Result<Vec<Row>, Error>;
}

/// How a destination differs from the source.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    /// Number of rows that both sides have.
    pub(crate) matching: u64,
    /// Number of the source's rows that the destination lacks, or has with other values.
    pub(crate) missing: u64,
    /// Number of the destination's rows that equal no row of the source.
    pub(crate) surplus: u64,
    /// Why one of the rows is missing, if that is known.
    pub(crate) example: Option<String>,
    /// A digest of the destination's content, if it was scanned.
    pub(crate) data_version: Option<String>,
}

/// The options of an import.
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) rows: RowsMode,
    /// The columns of the rows, with the destination's names and the source's types.
    pub(crate) columns: Vec<Column>,
    /// The columns whose cast is `round`, for what only the store can tell that it rounds.
    pub(crate) rounded: Vec<String>,
    /// The rows that a merge deletes first.
    pub(crate) deletions: Deletions,
    /// The ID of the position, if the rows are a batch of a stream.
    pub(crate) stream: Option<String>,
    pub(crate) origin: Origin,
    pub(crate) rejected: RejectedRows,
    pub(crate) report: Report,
}

impl Import {
    /// Returns the destination's column for each column of the rows.
    ///
    /// # Errors
    /// Returns an error if a column is missing, or if a merge lacks the table's primary key.
    pub(crate) fn destination_columns(&self, all: &[Column], location: &str) -> Result<Vec<Column>, Error> {
        if self.rows == RowsMode::Merge {
            self.ensure_mergeable(&column::primary_key(all), location)?;
        }

        let find = |Column { name, .. }: &Column| {
            let missing =
                || Error::new(Kind::Conflict, format!("column `{name}` was removed from {location}"));
            all.iter().find(|column| column.name == *name).cloned().ok_or_else(missing)
        };
        self.columns.iter().map(find).collect()
    }

    /// Fails unless the destination has a primary key, and the rows have all of its columns.
    fn ensure_mergeable(&self, key: &[&str], location: &str) -> Result<(), Error> {
        let unmergeable =
            |why: &str| Error::new(Kind::Rejected, format!("cannot merge into {location}: {why}"));
        if key.is_empty() {
            return Err(unmergeable(
                "it has no primary key; add one, set `id` for a new table, or use `rows.mode: replace`",
            ));
        }

        for name in key {
            if self.columns.iter().all(|column| column.name != *name) {
                return Err(unmergeable(&format!("the rows lack its primary key column `{name}`")));
            }
        }
        Ok(())
    }

    /// Fails if the spec is `exact`, and a row has been rejected or anything has been reported. A store calls this
    /// before writes that it cannot roll back.
    pub(crate) fn ensure_exact(&self) -> Result<(), Error> {
        if self.report.is_exact() {
            self.rejected.report(&self.report);
        }
        self.report.ensure_exact()
    }
}

/// The primary keys of rows that a stream has deleted. The table may lack some of them.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    /// The destination's key columns. Empty unless a stream is merged.
    pub(crate) columns: Vec<Column>,
    pub(crate) keys: Vec<Row>,
}

impl Deletions {
    /// Number of keys that one statement deletes.
    pub(crate) const STATEMENT_KEYS: usize = 500;
}
