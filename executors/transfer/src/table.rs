//! What a copy needs of a database.

use std::io::{Read, Write};

use crate::error::Error;
use crate::spec::options::RowsMode;
use column::Column;
use rejected::Bad;

pub(crate) mod rejected;
pub(crate) mod column;
pub(crate) mod rows;

/// How many bytes go over at a time.
pub(crate) const PIECE: usize = 256 << 10;
/// Where it is noted which runs have added their rows.
pub(crate) const RECEIPTS: &str = "berth_receipts";
/// Where rows are first that replace those with the same key.
pub(crate) const ARRIVED: &str = "berth_arrived";

/// A table of a database, over a connection of its own.
pub(crate) trait Table: Send {
    /// Its columns in their order, without those that the database computes; `None` if there is no such table.
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error>;

    /// As [`Table::columns`], for one who only wants to write rows. A store that declares no columns would have to look at all rows.
    fn taken(&mut self) -> Result<Option<Vec<Column>>, Error> {
        self.columns()
    }

    /// Makes the table with these columns, and with the primary key that they say.
    ///
    /// # Errors
    /// The database has no type that can hold all values of a column.
    fn make(&mut self, columns: &[Column]) -> Result<(), Error>;

    /// Writes all rows, in the form of [`rows`].
    fn export(&mut self, what: &Export<'_>, to: &mut dyn Write) -> Result<(), Error>;

    /// Takes rows in the form of [`rows`], all of them or none. Returns how many have come.
    fn import(&mut self, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error>;

    /// Names the form in which the database keeps rows, if it gives and takes them so, too. That is faster than text.
    fn own_form(&self) -> Option<&'static str> {
        None
    }

    /// Makes sure that no other copy writes to the table until this one ends. False if one does now.
    fn lock(&mut self) -> Result<bool, Error> {
        Ok(true)
    }

    /// The greatest value of a column.
    fn greatest(&mut self, column: &str) -> Result<Option<String>, Error>;

    fn count(&mut self) -> Result<u64, Error>;
}

/// Which rows are written, and how.
#[derive(Debug, Default)]
pub(crate) struct Export<'a> {
    /// Only rows whose value in this column is at least this one. Rows a little before it come, too, because a row can be
    /// seen later than it got its value.
    pub(crate) since: Option<(&'a str, &'a str)>,
    /// Values of types that only this database has are written as JSON.
    pub(crate) json: bool,
    /// Rows are written in the form in which the database keeps them.
    pub(crate) as_kept: bool,
}

/// So much earlier than the newest row are those that can still be missing.
pub(crate) const LATE_MAX_MINUTES: u32 = 10;

/// The same for numbers that count up: a row gets its number when it is written, and is seen when its transaction ends.
pub(crate) const LATE_MAX_NUMBERS: u32 = 10_000;

/// What becomes of the rows that are there, and of those that do not fit.
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) rows: RowsMode,
    /// What is known of the columns that come: what their table says, or, if they come from files, the destination.
    pub(crate) columns: Vec<Column>,
    /// Rows come in the form in which the database keeps them, with these columns.
    pub(crate) as_kept: bool,
    /// Names the rows of this run. They are not added a second time.
    pub(crate) receipt: Option<String>,
    /// Set if no rows were added, because this run has done so before.
    pub(crate) is_repeated: bool,
    pub(crate) bad: Bad,
}
