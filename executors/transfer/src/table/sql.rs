//! What PostgreSQL and MySQL have in common as destinations.
//!
//! A load holds the table's lock from the time it reads the checkpoints until it commits, on the connection that
//! commits. The checkpoints therefore need no comparison.

use berth_connector::{CheckpointUpdate, Checkpoints};

use super::checkpoint::{CLAIMS, Entry as _, Fields, Position};
use super::checksum::Terms;
use super::column::{self, Column};
use super::rows::{Row, Rows};
use super::schema::Schema;
use super::split::{STAGING_PREFIX, Staging};
use super::{Destination, Import, KeyLookup, Layout, Omission, ReadBack, Table};
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::options::Options;

/// The table that holds the checkpoints and split plans of all tables in its schema.
pub(crate) const CHECKPOINTS_TABLE: &str = "berth_checkpoints";
/// The temporary staging table for merges.
pub(crate) const STAGING_TABLE: &str = "berth_arrived";

/// Returns `true` for the tables in which transfers and `sql` tasks keep their records and splits.
pub(crate) fn is_internal(name: &str) -> bool {
    [CHECKPOINTS_TABLE, crate::sql::RECEIPTS_TABLE].contains(&name) || name.starts_with(STAGING_PREFIX)
}

/// A table with a schema and transactions. Closing its connection rolls back an open transaction.
pub(crate) trait SqlTable: Table + Destination + KeyLookup + Schema + Staging {
    /// Returns `true` if column names are case-insensitive.
    fn folds_names(&self) -> bool;

    fn describe_type(&mut self, name: &str, sql_type: &str) -> Result<Column, Error>;

    /// Creates the table with these columns and their primary key.
    fn create(&mut self, columns: &[Column]) -> Result<(), Error>;

    /// Adds a column, which is NULL in the existing rows.
    fn add_column(&mut self, column: &Column) -> Result<(), Error>;

    fn drop_table(&mut self) -> Result<(), Error>;

    /// Returns a text that changes when the table is created again, truncated or rewritten.
    fn incarnation(&mut self) -> Result<String, Error>;

    /// Returns the checksum of the rows that an export since `bound` leaves out.
    fn checksum_below(&mut self, terms: &Terms, bound: &str) -> Result<u64, Error>;

    /// Counts the values of a text column that do not match a POSIX regular expression.
    fn count_mismatches(&mut self, column: &str, pattern: &str) -> Result<u64, Error>;

    /// Opens a transaction and writes the rows. Returns the number of rows that the database has stored.
    fn write(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error>;

    /// See [`Destination::normalize`].
    fn predict_stored(&mut self, _: &[Column], rows: Vec<Row>, _: &Report) -> Result<Vec<Row>, Error> {
        Ok(rows)
    }

    /// Advances the table's sequences past the written values, and commits.
    fn commit_transaction(&mut self) -> Result<(), Error>;

    fn rollback_transaction(&mut self) -> Result<(), Error>;

    /// Deletes the checkpoints that end with the table's rows.
    fn forget_progress(&mut self) -> Result<(), Error> {
        let table = self.table_name().to_owned();
        CLAIMS
            .into_iter()
            .chain([Position::PREFIX])
            .try_for_each(|prefix| self.delete_records(&table, prefix))
    }
}

impl<T: SqlTable> Destination for T {
    fn layout(&mut self) -> Result<Layout, Error> {
        Ok(self.columns()?.map_or(Layout::Missing, Layout::Fixed))
    }

    fn ignores_case(&self) -> bool {
        self.folds_names()
    }

    fn column_of_type(&mut self, name: &str, type_name: &str) -> Result<Option<Column>, Error> {
        self.describe_type(name, type_name).map(Some)
    }

    fn require_checkpoints(&mut self) -> Result<(), Error> {
        self.create_records()
    }

    fn checkpoints(&mut self, receipt: Option<&str>) -> Result<Checkpoints, Error> {
        let table = self.table_name().to_owned();
        let mut prefixes = Vec::from_iter(receipt);
        // The records outlive a table that is dropped.
        if self.columns()?.is_some() {
            prefixes.extend(CLAIMS.into_iter().chain([Position::PREFIX, Fields::PREFIX]));
        }

        let mut checkpoints = Checkpoints::new();
        for prefix in prefixes {
            checkpoints.extend(self.records(&table, prefix)?);
        }
        Ok(checkpoints)
    }

    fn prepare(&mut self, wanted: &[Column], _: &Options) -> Result<Vec<Column>, Error> {
        if let Some(existing) = self.columns()? {
            for column in wanted {
                if column::find(&existing, &column.name, self.folds_names()).is_none() {
                    self.add_column(column)?;
                }
            }
        } else {
            let table = self.table_name().to_owned();
            self.forget_progress()?;
            self.delete_records(&table, Fields::PREFIX)?;
            self.create(wanted)?;
        }
        Ok(self.columns()?.unwrap_or_default())
    }

    fn import(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
        self.write(rows, options)
    }

    fn read_back(&mut self) -> ReadBack<'_> {
        ReadBack::Scan(self)
    }

    fn as_key_lookup(&mut self) -> Option<&mut dyn KeyLookup> {
        Some(self)
    }

    fn normalize(&mut self, columns: &[Column], rows: Vec<Row>, report: &Report) -> Result<Vec<Row>, Error> {
        self.predict_stored(columns, rows, report)
    }

    fn commit(&mut self, checkpoints: Option<CheckpointUpdate>) -> Result<(), Error> {
        let CheckpointUpdate { previous, next } = checkpoints.unwrap_or_default();
        let table = self.table_name().to_owned();

        for name in previous.keys().filter(|name| !next.contains_key(*name)) {
            self.delete_records(&table, name)?;
        }
        for (name, value) in next.iter().filter(|(name, value)| previous.get(*name) != Some(value)) {
            self.put_record(&table, name, value)?;
        }

        self.commit_transaction()
    }

    fn rollback(&mut self) -> Result<(), Error> {
        self.rollback_transaction()
    }
}

/// Returns statements that change nothing, but fail unless the account may maintain the records in `table`.
pub(crate) fn privilege_checks(table: &str) -> [String; 3] {
    [
        format!("INSERT INTO {table} SELECT * FROM {table} WHERE FALSE"),
        format!("UPDATE {table} SET value = '' WHERE FALSE"),
        format!("DELETE FROM {table} WHERE FALSE"),
    ]
}

/// Returns the unique indexes and foreign keys, without which a copy accepts rows that the table would reject.
pub(crate) fn constraints(table: &mut dyn SqlTable) -> Result<Vec<Omission>, Error> {
    let definition = table.definition()?;
    let indexes = definition.indexes.iter().filter(|index| index.is_unique);
    let indexes = indexes.map(|index| format!("unique index `{}`", index.name));
    let keys = definition.foreign_keys.iter().map(|key| format!("foreign key `{}`", key.name));

    let reason = "a new table gets only the primary key; create it first, or copy the whole schema";
    let omission = |subject| Omission { is_definition: true, ..Omission::data(subject, reason) };
    Ok(indexes.chain(keys).map(omission).collect())
}

/// The remedy for NULL in a `NOT NULL` column. A default does not apply to a column that a load writes.
pub(crate) const NULL_REMEDY: &str =
    "supply a value, allow NULL, or name the column in `drop` so that its default applies";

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
