//! The database interface for table transfers.

use std::io::{Read, Write};

use berth_connector::Checkpoints;
use jiff::Timestamp;

use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::options::RowsMode;
use column::Column;
use rejected::RejectedRows;
use schema::Schema;
use split::{Splittable, Staging};

pub(crate) mod rejected;
pub(crate) mod column;
pub(crate) mod rows;
pub(crate) mod schema;
pub(crate) mod split;
pub(crate) mod value;

/// Buffer size for streaming rows.
pub(crate) const BUFFER_SIZE: usize = 256 << 10;
/// The table that records which runs have appended their rows.
pub(crate) const RECEIPTS_TABLE: &str = "berth_receipts";
/// The table that records how far each incremental load has come.
pub(crate) const WATERMARKS_TABLE: &str = "berth_watermarks";
/// The temporary staging table for merges.
pub(crate) const STAGING_TABLE: &str = "berth_arrived";

/// Returns `true` for the tables in which transfers and `sql` tasks keep their records and splits.
pub(crate) fn is_internal(name: &str) -> bool {
    [RECEIPTS_TABLE, crate::sql::RECEIPTS_TABLE, WATERMARKS_TABLE, split::SPLITS_TABLE].contains(&name)
        || name.starts_with(split::STAGING_PREFIX)
}

/// A database table with a dedicated connection.
pub(crate) trait Table: Send {
    /// Returns the columns in order, including generated ones, or `None` if the table does not exist.
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error>;

    /// Like [`Table::columns`], but for a table that is being imported into. A schemaless store can override
    /// it to avoid scanning all rows.
    fn import_columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        self.columns()
    }

    /// Returns `true` if column names are case-insensitive.
    fn ignores_case(&self) -> bool {
        false
    }

    /// Returns `true` if the table has a fixed set of typed columns. Valid after [`Table::import_columns`].
    fn has_schema(&mut self) -> bool {
        self.as_sql().is_some()
    }

    /// Describes a column that `types` declares with this type.
    fn column_of_type(&mut self, name: &str, _type_name: &str) -> Result<Column, Error> {
        Err(Error::invalid(format!("cannot apply `types` to `{name}`: the destination has no column types")))
    }

    /// Returns the columns in which a store behind a connector keeps the `source` columns, and uses them
    /// from then on. Returns `None` if the store converts the values itself.
    fn map_columns(&mut self, _source: &[Column]) -> Result<Option<Vec<Column>>, Error> {
        Ok(None)
    }

    /// Rewrites rows of the mapped columns as the store would return them, where it has its own idea of equal
    /// values, such as sets in any order.
    fn normalize(&mut self, rows: Vec<rows::Row>) -> Result<Vec<rows::Row>, Error> {
        Ok(rows)
    }

    /// Announces, before anything is read, that the rows go to a store of the same kind. The transfer needs the
    /// values of the `interpreted` columns in their usual form.
    fn keep_native_types(&mut self, _interpreted: Vec<String>) {}

    /// Creates the table with these columns and their primary key.
    fn create(&mut self, columns: &[Column]) -> Result<(), Error>;

    /// Writes all rows to `to` in the common row format (see [`rows`]).
    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error>;

    /// Imports rows in the common row format (see [`rows`]), and returns the number of rows that were stored.
    /// An [`SqlTable`] leaves its transaction open, so that the caller can check the result before it commits.
    fn import(&mut self, from: &mut dyn Read, options: &mut Import) -> Result<u64, Error>;

    /// Returns what earlier loads have stored with their rows, in a store that is not an [`SqlTable`].
    fn checkpoints(&mut self) -> Result<Checkpoints, Error> {
        Err(Error::invalid("the destination cannot store checkpoints"))
    }

    /// Makes [`Table::publish`] store these checkpoints. It then fails if the stored ones are no longer those that
    /// [`Table::checkpoints`] returned last.
    fn set_checkpoints(&mut self, _next: Checkpoints) {}

    /// Makes the imported rows visible, in a store that stages them and is not an [`SqlTable`].
    fn publish(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Like [`Table::publish`] for a merge, but leaves the new checkpoints to [`Table::publish_checkpoints`].
    fn publish_rows(&mut self) -> Result<(), Error> {
        self.publish()
    }

    fn publish_checkpoints(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns `None` unless the database has a binary row format for the columns that it last described.
    fn as_binary(&mut self) -> Option<&mut dyn BinaryTable> {
        None
    }

    fn as_splittable(&mut self) -> Option<&mut dyn Splittable> {
        None
    }

    fn count(&mut self) -> Result<u64, Error>;

    /// Avoids counting all rows, where the store can.
    fn has_rows(&mut self) -> Result<bool, Error> {
        Ok(self.count()? > 0)
    }

    /// Reads only the rows that a row-level security policy shows. By default, such a policy is an error.
    fn accept_row_security(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Makes all later reads see the same rows, if the store can. Returns the time on the store's clock.
    fn begin_snapshot(&mut self) -> Result<Clock, Error> {
        let now = Timestamp::now().as_microsecond();
        Ok(Clock { utc_micros: now, local_micros: now })
    }

    /// Returns `None` for a store without a schema or transactions. Such a store accepts any columns, and takes
    /// their types from [`Import::columns`].
    fn as_sql(&mut self) -> Option<&mut dyn SqlTable> {
        None
    }
}

/// A table whose rows can go unparsed to a table with the same column types, which is faster than text.
pub(crate) trait BinaryTable: Send {
    /// Writes these columns of all rows in the database's binary format, and returns the number of rows.
    fn export_binary(&mut self, columns: &[Column], to: &mut dyn Write) -> Result<u64, Error>;
}

/// A table with a schema and transactions. Closing its connection rolls back an open transaction.
pub(crate) trait SqlTable: Table + Schema + Staging {
    /// Counts the rows that an export with these options would write.
    fn count_exported(&mut self, options: &Export<'_>) -> Result<u64, Error>;

    /// Adds a column, which is NULL in the existing rows.
    fn add_column(&mut self, column: &Column) -> Result<(), Error>;

    fn drop_table(&mut self) -> Result<(), Error>;

    /// Returns a text that changes when the table is created again.
    fn incarnation(&mut self) -> Result<String, Error>;

    /// Returns the watermarks of all loads into this table. Must be called outside a transaction, because it
    /// may create [`WATERMARKS_TABLE`].
    fn watermarks(&mut self) -> Result<Vec<Watermark>, Error>;

    /// Stores a watermark in the open transaction.
    fn save_watermark(&mut self, watermark: &Watermark) -> Result<(), Error>;

    fn forget_watermark(&mut self, load_id: &str) -> Result<(), Error>;

    /// Deletes the watermarks of all loads into this table.
    fn forget_watermarks(&mut self) -> Result<(), Error>;

    /// Advances the table's sequences past the imported values, and commits the import.
    fn commit(&mut self) -> Result<(), Error>;

    fn rollback(&mut self) -> Result<(), Error>;
}

/// The time on a store's clock, in microseconds since 1970.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    pub(crate) utc_micros: i64,
    /// The time in the store's zone. If the clocks go back within an hour, it is as if they already had.
    pub(crate) local_micros: i64,
}

/// How far an incremental load has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Watermark {
    /// A hash of everything that determines which rows and columns the load reads.
    pub(crate) load_id: String,
    /// The location of the source, for people who read the table.
    pub(crate) source: String,
    /// The newest value of the `newer_by` column, in the common row format. Empty if there was none.
    pub(crate) value: String,
    /// The destination's [`SqlTable::incarnation`].
    pub(crate) incarnation: String,
    /// Number of rows in the source when it was read, without those that were rejected.
    pub(crate) source_rows: u64,
    /// Number of rows in the destination after the load.
    pub(crate) destination_rows: u64,
}

impl Watermark {
    /// The columns of [`WATERMARKS_TABLE`] that hold the fields, in order.
    pub(crate) const COLUMNS: &str = "load_id, source, watermark, incarnation, source_rows, destination_rows";
}

/// Options that select the rows to export.
#[derive(Debug, Default)]
pub(crate) struct Export<'a> {
    /// For an incremental export, the watermark column and the minimum value to export. Rows in which the
    /// column is NULL are exported too.
    pub(crate) since: Option<(&'a str, &'a str)>,
}

/// Options and results of an import.
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) rows: RowsMode,
    /// For an [`SqlTable`], the columns of the rows, with its names and the source's types. For other stores, the
    /// known column types: the source table's, or the destination's if the source is a file.
    pub(crate) columns: Vec<Column>,
    /// Whether the rows are in the database's binary format, with the types in `columns`.
    pub(crate) binary: bool,
    /// Idempotency key of this run, so that its rows are appended only once.
    pub(crate) receipt: Option<String>,
    /// Set if the import was skipped because this run had already appended its rows.
    pub(crate) is_repeated: bool,
    /// The rows that a merge deletes first.
    pub(crate) deletions: Deletions,
    pub(crate) rejected: RejectedRows,
    pub(crate) report: Report,
}

/// The primary keys of rows that a stream has deleted. The table may lack some of them.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    /// The destination's key columns. Empty unless a stream is merged.
    pub(crate) columns: Vec<Column>,
    pub(crate) keys: Vec<rows::Row>,
}

impl Deletions {
    /// Number of keys that one statement deletes.
    pub(crate) const STATEMENT_KEYS: usize = 500;
}

impl Import {
    /// Returns the destination's column for each column of the rows.
    ///
    /// # Errors
    /// Returns an error if a column is missing, or if a merge lacks the table's primary key.
    pub(crate) fn destination_columns(&self, all: &[Column], location: &str) -> Result<Vec<Column>, Error> {
        let key = column::primary_key(all);
        let unmergeable =
            |why: &str| Error::new(Kind::Rejected, format!("cannot merge into {location}: {why}"));
        if self.rows == RowsMode::Merge {
            if key.is_empty() {
                return Err(unmergeable(
                    "it has no primary key; add one, set `id` for a new table, or use `rows: replace`",
                ));
            }
            if let Some(name) =
                key.iter().find(|name| self.columns.iter().all(|column| column.name != **name))
            {
                return Err(unmergeable(&format!("the rows lack its primary key column `{name}`")));
            }
        }
        let find = |Column { name, .. }: &Column| {
            let missing =
                || Error::new(Kind::Conflict, format!("column `{name}` was removed from {location}"));
            all.iter().find(|column| column.name == *name).cloned().ok_or_else(missing)
        };
        self.columns.iter().map(find).collect()
    }
}

/// Returns the error for two rows that a table cannot hold side by side.
pub(crate) fn key_collision(location: &str, one: &str, other: &str) -> Error {
    let cause = if one == other {
        format!("the key `{one}` is a duplicate; remove one of the rows, or skip it with `bad_rows`")
    } else {
        format!(
            "the keys `{one}` and `{other}` collide; give the key a binary collation, or correct one of the rows"
        )
    };
    Error::new(Kind::Rejected, format!("cannot write to {location}: {cause}"))
}
