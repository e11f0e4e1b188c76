//! What a SQL database has to provide: its SQL, and a way to run it.

use berth_connector::{Executed, Row, Type};

use super::catalog::Field;
use super::type_name::TypeName;
use super::value::Value;
use crate::server::{Emit, Result};

/// A connection. Outside a transaction, each statement is atomic and commits itself.
///
/// The kind of an error must be `Rejected` if the values of a row caused it, and `Conflict` if a table already exists.
pub(super) trait Session {
    /// Runs a statement without parameters, and discards its results.
    fn execute(&self, sql: &str) -> Result<()>;

    /// Runs an `INSERT`, `UPDATE`, `MERGE` or `DELETE` with at least one row of parameters, and returns the number of
    /// affected rows. See [`Dialect::BINDS_ARRAYS`].
    fn modify(&self, sql: &str, rows: &[&[Value]]) -> Result<u64>;

    /// Passes on the rows of a query. Booleans are `0` or `1`, and floats and bytes have the protocol's form.
    fn query(&self, sql: &str, parameters: &[Value], emit: &mut Emit<'_>) -> Result<()>;

    /// Returns the columns of a query without rows, in the form of [`Catalog::columns`].
    fn describe(&self, sql: &str) -> Result<Vec<Row>>;

    /// Runs a user's statement, which may return values of any type.
    fn run(&self, sql: &str, parameters: &[Value]) -> Result<Executed>;

    fn begin(&self) -> Result<()>;

    fn commit(&self) -> Result<()>;

    /// Also succeeds outside a transaction.
    fn roll_back(&self) -> Result<()>;

    /// Returns all rows of a query with a small result.
    fn rows(&self, sql: &str, parameters: &[Value]) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.query(sql, parameters, &mut |row| {
            rows.push(row);
            Ok(())
        })?;
        Ok(rows)
    }
}

/// The queries that inspect a database. All but the first have a schema and a table's name as parameters.
pub(super) struct Catalog {
    /// The schema of a name that has none.
    pub(super) default_schema: &'static str,
    /// If the table or view exists: its name as stored, an ID that a later table with this name does not have, and
    /// `1` unless it is a view.
    pub(super) table: &'static str,
    /// For each column, in order: name, type, collation, `1` if it is `NOT NULL`, `computed` or `identity`, and
    /// position in the primary key, from 1. Trailing NULLs may be left out.
    pub(super) columns: &'static str,
    /// The names of the tables that change when a row of this table is deleted.
    pub(super) cascades: &'static str,
    /// A description of each part of the table's data that `SELECT *` does not return.
    pub(super) omissions: &'static str,
    /// A description of each index and constraint that a new table with the same columns lacks.
    pub(super) definitions: &'static str,
}

/// The SQL of a database. Identifiers are in double quotes. A statement uses each parameter once, in order.
pub(super) trait Dialect: 'static {
    /// The prefix of native types.
    const SCHEME: &'static str;
    const CATALOG: Catalog;
    /// Unquoted identifiers stand for their uppercase form.
    const FOLDS_TO_UPPERCASE: bool = false;
    /// A statement runs once for each row of parameters. Otherwise it runs once, and has placeholders for all rows.
    const BINDS_ARRAYS: bool = false;
    /// Precedes the query that reads a source.
    const BEFORE_READ: &'static str = "";
    const COUNT: &'static str = "COUNT(*)";

    /// Returns `None` for a type that cannot be transferred.
    fn kind(native: &TypeName) -> Option<Type>;

    /// Returns the type of a new column.
    fn type_for(kind: Type, is_key: bool) -> String;

    /// Returns the field's type for `CREATE TABLE`.
    fn declare(field: &Field) -> String {
        field.native.to_string()
    }

    /// Returns an expression for the field's exact value, as text if the driver's own decoding is not simple.
    /// Timestamps are in UTC and have no offset.
    fn select(field: &Field) -> String;

    /// Returns the placeholder with this number, from 1, converted from the form of [`Value::of`].
    fn parameter(field: &Field, number: usize) -> String;

    /// Returns `true` if a placeholder after this text would be in quotes or a comment. Only for a driver that
    /// does not reject unused parameters.
    fn ends_in_quotes(_sql: &str) -> bool {
        false
    }

    /// Returns why a value cannot be sent to the database, if that is so.
    fn refuse(_value: &Value) -> Option<&'static str> {
        None
    }

    /// The field's parameter must come after those of all other types.
    fn is_bound_last(_field: &Field) -> bool {
        false
    }

    /// Returns the largest number of rows for one `INSERT`, at least 1.
    fn rows_per_insert(width: usize) -> usize;

    /// Returns the name of a staging table, and the statement that creates it. Its rows are private to the session,
    /// and survive a commit. The result includes `name`, which needs no quotes.
    fn staging_table(name: &str, definition: &str) -> (String, String);

    /// Returns the statement that excludes other writers until the transaction ends.
    fn lock(table: &str) -> String;

    /// Returns the statement that allows or forbids explicit values in an identity column, if there is one.
    fn allow_identity_values(_table: &str, _allow: bool) -> Option<String> {
        None
    }
}
