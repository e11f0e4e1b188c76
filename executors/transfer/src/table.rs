//! The interfaces of the stores of rows. A [`Table`] is read, and a [`Destination`] is loaded.

use std::io::{Read, Write};

pub(crate) use berth_connector::{Omission, Since};
use jiff::Timestamp;

use crate::error::Error;
use column::Column;
pub(crate) use destination::{
    Deletions, Destination, Difference, Import, KeyLookup, Layout, Lookup, ReadBack,
};
use split::Splittable;
pub(crate) use sql::{CHECKPOINTS_TABLE, STAGING_TABLE, SqlTable, is_internal, key_collision};

pub(crate) mod checkpoint;
pub(crate) mod checksum;
pub(crate) mod column;
mod destination;
pub(crate) mod query;
pub(crate) mod rejected;
pub(crate) mod rows;
pub(crate) mod schema;
pub(crate) mod split;
pub(crate) mod sql;
pub(crate) mod value;

/// Buffer size for streaming rows.
pub(crate) const BUFFER_SIZE: usize = 256 << 10;

/// Rows that the store itself can count, without the code that reads them.
pub(crate) trait Count {
    fn count(&mut self) -> Result<u64, Error>;

    /// Avoids counting all rows, where the store can.
    fn has_rows(&mut self) -> Result<bool, Error> {
        Ok(self.count()? > 0)
    }
}

/// A table that is read through a dedicated connection.
pub(crate) trait Table: Count + Send {
    /// Applies the settings of a source. Must precede all other calls.
    fn configure(&mut self, _settings: ReadSettings) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the columns in order, including generated ones, or `None` if the table does not exist.
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error>;

    /// Returns what the table has that its columns and rows do not represent, such as large objects. Reading a copy
    /// back cannot reveal these, so this method has no default.
    fn omissions(&mut self) -> Result<Vec<Omission>, Error>;

    /// Makes all later reads see the same rows, if the store can. Returns the time on the store's clock.
    fn begin_snapshot(&mut self) -> Result<Clock, Error> {
        let now = Timestamp::now().as_microsecond();
        Ok(Clock { utc_micros: now, local_micros: now })
    }

    /// Writes all rows to `to` in the common row format (see [`rows`]).
    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error>;

    /// Returns `None` unless the database has a binary row format for the columns that it last described.
    fn as_binary(&mut self) -> Option<&mut dyn BinaryTable> {
        None
    }

    fn as_splittable(&mut self) -> Option<&mut dyn Splittable> {
        None
    }

    fn as_sql(&mut self) -> Option<&mut dyn SqlTable> {
        None
    }
}

/// A table that can be on either side of a transfer.
pub(crate) trait WritableTable: Table + Destination {}

impl<T: Table + Destination> WritableTable for T {}

/// How a source is read.
#[derive(Debug, Default)]
pub(crate) struct ReadSettings {
    /// Read only the rows that a row-level security policy shows. Otherwise, such a policy is an error.
    pub(crate) accepts_row_security: bool,
    /// Leave out the tables that inherit from this one, because they are copied separately.
    pub(crate) excludes_children: bool,
    /// The rows go to a store of the same kind, so exact types matter more than convenient ones.
    pub(crate) is_same_kind: bool,
    /// The columns whose values the transfer needs in their usual form, despite `is_same_kind`.
    pub(crate) interpreted: Vec<String>,
    /// No older rows will be read, so a store without a schema need not examine them to find its columns.
    pub(crate) since: Option<Since>,
}

/// A table whose rows can go unparsed to a table with the same column types, which is faster than text.
pub(crate) trait BinaryTable: Send {
    /// Writes these columns of all rows in the database's binary format, and returns the number of rows.
    fn export_binary(&mut self, columns: &[Column], to: &mut dyn Write) -> Result<u64, Error>;

    /// Like [`Destination::import`], for rows in that format.
    fn import_binary(&mut self, from: &mut dyn Read, options: &Import) -> Result<u64, Error>;
}

/// The time on a store's clock, in microseconds since 1970.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    pub(crate) utc_micros: i64,
    /// The time in the store's zone. If the clocks go back within an hour, it is as if they already had.
    pub(crate) local_micros: i64,
}

/// Options that select the rows to export.
#[derive(Debug, Default)]
pub(crate) struct Export<'a> {
    /// For an incremental export, the watermark column and the minimum value to export. Rows in which the
    /// column is NULL are exported too.
    pub(crate) since: Option<(&'a str, &'a str)>,
}
