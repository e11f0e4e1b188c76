//! The two ends of a split load: a source that can be read in parts, and a database that stages them.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::column::Column;
use super::{CHECKPOINTS_TABLE, Import, SqlTable};
use crate::error::Error;

/// The start of the names of staging tables.
pub(crate) const STAGING_PREFIX: &str = "berth_split_";

/// A table whose rows several processes can read, each a part of them.
pub(crate) trait Splittable {
    /// Divides the rows into about `count` splits, such that every possible row is in exactly one. Returns `None`
    /// if the table cannot be divided.
    fn plan(&mut self, count: u32) -> Result<Option<Vec<String>>, Error>;

    /// Limits all later reads to one result of [`Splittable::plan`], or lifts the limit.
    fn select_split(&mut self, split: Option<&str>) -> Result<(), Error>;

    /// Returns what another process needs to see the table as this one does.
    fn share(&mut self) -> Result<String, Error>;

    /// Adopts the result of [`Splittable::share`], as far as it is still valid. Must precede any read.
    fn join(&mut self, shared: &str) -> Result<(), Error>;

    /// Returns a text that two processes get only if they read the same snapshot.
    fn snapshot_id(&mut self) -> Result<Option<String>, Error> {
        Ok(None)
    }

    /// Computes a server-side checksum of these columns in the selected rows, if it can.
    fn checksum(&mut self, _columns: &[Column]) -> Result<Option<String>, Error> {
        Ok(None)
    }
}

/// The locks, records and staging tables through which loads into one table cooperate. The latter two are in the
/// table's schema.
pub(crate) trait Staging {
    /// Takes one of the table's named locks, unless another connection has it. Closing the connection releases it.
    fn try_lock(&mut self, name: &str) -> Result<bool, Error>;

    fn unlock(&mut self, name: &str) -> Result<(), Error>;

    /// Has the server close the connection that holds a lock, if there is one.
    fn disconnect_holder(&mut self, name: &str) -> Result<(), Error>;

    /// Returns the records of a table whose names start with `prefix`. There are none for an account that cannot
    /// read [`CHECKPOINTS_TABLE`].
    fn records(&mut self, table: &str, prefix: &str) -> Result<BTreeMap<String, String>, Error>;

    /// Returns the names of those records of a table that the account can see, but not change.
    fn read_only_records(&mut self, table: &str) -> Result<Vec<String>, Error>;

    /// Creates [`CHECKPOINTS_TABLE`] unless it exists, and checks the privileges. Must be outside a transaction.
    fn create_records(&mut self) -> Result<(), Error>;

    /// Adds or replaces a record.
    fn put_record(&mut self, table: &str, name: &str, value: &str) -> Result<(), Error>;

    /// Deletes what [`Staging::records`] returns, all at once.
    fn delete_records(&mut self, table: &str, prefix: &str) -> Result<(), Error>;

    /// Creates a table with these columns of this one, unless it exists.
    fn create_staging(&mut self, name: &str, columns: &[Column]) -> Result<(), Error>;

    /// Drops a table if it exists.
    fn drop_staging(&mut self, name: &str) -> Result<(), Error>;

    /// Like [`super::Destination::import`], but the database reads the rows from staging tables.
    fn import_staged(&mut self, names: &[String], options: &mut Import) -> Result<u64, Error>;
}

/// Returns the error for a part of a plan that its source cannot interpret.
pub(crate) fn unreadable_plan(cause: impl Display) -> Error {
    Error::invalid(format!("cannot read the plan of a load in {CHECKPOINTS_TABLE}: {cause}"))
}

/// A split of an SQL table. It holds values instead of SQL, because it is stored in another database.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Range {
    #[serde(rename = "column")]
    pub(crate) column: String,
    #[serde(rename = "rows")]
    rows: Rows,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Rows {
    #[serde(rename = "null")]
    Null,
    /// The values above `after`, up to and including `until`.
    #[serde(rename = "values")]
    Values {
        #[serde(rename = "after")]
        after: Option<String>,
        #[serde(rename = "until")]
        until: Option<String>,
    },
}

impl Range {
    pub(crate) fn parse(split: &str) -> Result<Range, Error> {
        serde_json::from_str(split).map_err(unreadable_plan)
    }

    /// Returns the SQL condition for the rows. `name` is the quoted column.
    pub(crate) fn condition(&self, name: &str, literal: impl Fn(&str) -> String) -> String {
        let Rows::Values { after, until } = &self.rows else { return format!("{name} IS NULL") };

        let lower = match after {
            Some(value) => format!("> {}", literal(value)),
            None => "IS NOT NULL".to_owned(),
        };
        match until {
            Some(value) => format!("{name} {lower} AND {name} <= {}", literal(value)),
            None => format!("{name} {lower}"),
        }
    }
}

/// An SQL table that is divided by ranges of an indexed column.
pub(crate) trait RangeSource: SqlTable {
    /// Returns `true` if the column's values compare with literals as they are sorted in an index.
    fn can_split_by(&self, column: &Column) -> bool;

    /// Returns the column's value in the row at `offset` of a range, in ascending order.
    fn value_at(&mut self, column: &Column, range: &Range, offset: u64) -> Result<Option<String>, Error>;
}

/// Divides a table into ranges with equal numbers of rows, by the first column of its primary key or of an index.
pub(crate) fn plan_ranges(table: &mut dyn RangeSource, count: u32) -> Result<Option<Vec<String>>, Error> {
    let columns = table.columns()?.unwrap_or_default();
    let mut indexes = table.indexes()?;

    // Prefer the primary key, then unique indexes, because repeated values make the ranges uneven.
    indexes.sort_by_key(|index| !index.is_unique);
    let indexed = indexes.iter().filter_map(|index| index.columns.first());
    let indexed = indexed.filter_map(|first| columns.iter().find(|column| column.name == first.name));
    let key = columns.iter().filter(|column| column.key_position == Some(0));
    let Some(column) = key.chain(indexed).find(|column| table.can_split_by(column)) else { return Ok(None) };

    let range = |rows| Range { column: column.name.clone(), rows };
    let offset = table.count()?.div_ceil(count.into()).saturating_sub(1);
    let mut ranges = Vec::new();
    let mut after = None;
    for _ in 1..count {
        // Each bound is above the previous one by the database's own comparison, so no ranges overlap.
        let rest = range(Rows::Values { after: after.clone(), until: None });
        let Some(until) = table.value_at(column, &rest, offset)? else { break };

        ranges.push(range(Rows::Values { after, until: Some(until.clone()) }));
        after = Some(until);
    }

    ranges.push(range(Rows::Values { after, until: None }));
    if !column.is_required {
        ranges.push(range(Rows::Null));
    }

    Ok(Some(ranges.iter().map(|range| serde_json::json!(range).to_string()).collect()))
}
