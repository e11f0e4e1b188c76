//! PostgreSQL tables and queries, read and written with `COPY`.

use std::io::{self, Read, Write};

use postgres::Client;

use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::table::column::{self, Column};
use crate::table::{BUFFER_SIZE, Export, Import, OVERLAP_IDS, OVERLAP_MINUTES, Table};
pub(crate) use connect::connect;

mod connect;
mod import;
mod types;

/// The URL scheme.
const SCHEME: &str = "pg";
/// SQL that configures each session. Without the TCP keepalives, a transfer whose node lost power would hold
/// its locks for hours. The other settings ensure that values are formatted consistently.
const SESSION_SETTINGS: &str = "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3; \
                        SET TimeZone = 'UTC'; SET DateStyle = 'ISO'; SET IntervalStyle = 'postgres'; SET bytea_output = 'hex'; \
                        SET extra_float_digits = 1";
const COLUMNS: &str = "SELECT attname::text, format_type(atttypid, atttypmod), attnotnull, \
                       coalesce(array_position(indkey::int2[], attnum), -1) \
                       FROM pg_attribute LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary \
                       WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";

/// A table or query with a dedicated connection.
pub(crate) struct Postgres {
    client: Client,
    /// The quoted, qualified name: `"public"."orders"`.
    name: String,
    /// A query to read instead of the table.
    query: Option<String>,
    /// Name used in messages: `pg://crm/public.orders`.
    display_name: String,
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string as an SQL literal.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

impl Postgres {
    /// Connects to the database and selects the table or query to use.
    ///
    /// # Errors
    /// Returns an error if the connection's settings are incomplete, or the database rejects the login.
    pub(crate) fn open(
        name: &str,
        connection: &Connection,
        table: &str,
        query: Option<&str>,
    ) -> Result<Postgres, Error> {
        let display_name = format!("pg://{name}/{table}");
        let (schema, table) = table.split_once('.').unwrap_or(("public", table));
        if query.is_none() && (table.is_empty() || schema.is_empty()) {
            return Err(Error::invalid(format!(
                "the URL {display_name} does not name a table; use pg://{name}/SCHEMA.TABLE"
            )));
        }
        let mut client = connect(connection, &display_name)?;
        client.batch_execute(SESSION_SETTINGS).map_err(|error| convert_error(&display_name, &error))?;
        let query = query.map(|query| query.trim().trim_end_matches(';').to_owned());
        Ok(Postgres { client, name: format!("{}.{}", quoted(schema), quoted(table)), query, display_name })
    }

    /// Returns the relation for the `FROM` clause.
    fn relation(&self) -> String {
        self.query.as_ref().map_or_else(|| self.name.clone(), |query| format!("({query}) AS query"))
    }
}

impl Table for Postgres {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        let failed = |error: postgres::Error| convert_error(&self.display_name, &error);
        if self.query.is_some() {
            let query = format!("SELECT * FROM {}", self.relation());
            let prepared = self.client.prepare(&query).map_err(failed)?;
            let columns = prepared.columns().iter().map(|one| types::column(one.name(), one.type_().name()));
            return Ok(Some(columns.collect()));
        }
        let rows = self.client.query(COLUMNS, &[&self.name]).map_err(failed)?;
        if rows.is_empty() {
            let exists = self.client.query_one("SELECT to_regclass($1) IS NOT NULL", &[&self.name]);
            return exists.map(|row| row.get::<_, bool>(0).then(Vec::new)).map_err(failed);
        }
        let column = |row: &postgres::Row| Column {
            is_required: row.get(2),
            key_position: u16::try_from(row.get::<_, i32>(3)).ok(),
            ..types::column(row.get(0), row.get(1))
        };
        Ok(Some(rows.iter().map(column).collect()))
    }

    fn create(&mut self, columns: &[Column]) -> Result<(), Error> {
        let declared = column::table_definition(&self.display_name, columns, quoted, |column| {
            Some(types::to_sql(column)? + if column.is_required { " NOT NULL" } else { "" })
        })?;
        let statement = format!("CREATE TABLE {} ({declared})", self.name);
        self.client.batch_execute(&statement).map_err(|error| convert_error(&self.display_name, &error))
    }

    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        let columns = self.columns()?.unwrap_or_default();
        let select = columns.iter().map(|column| quoted(&column.name));
        let select = select.collect::<Vec<_>>().join(", ");
        let mut since = String::new();
        if let Some((name, value)) = options.since {
            let column = columns.iter().find(|column| column.name == name).ok_or_else(|| {
                Error::invalid(format!("{} has no column `{name}` for `newer_by`", self.display_name))
            })?;
            let (name, sql_type) = (quoted(name), column.native_type_in(SCHEME).unwrap_or("text"));
            let overlap = match column.kind {
                kind if kind.is_time() => format!(" - interval '{OVERLAP_MINUTES} minutes'"),
                column::Kind::Int(_) => format!("::numeric - {OVERLAP_IDS}"),
                _ => String::new(),
            };
            since = format!(" WHERE {name} >= {}::{sql_type}{overlap} OR {name} IS NULL", literal(value));
        }
        let format = if options.binary { "binary" } else { "csv, HEADER" };
        let query =
            format!("COPY (SELECT {select} FROM {}{since}) TO STDOUT (FORMAT {format})", self.relation());
        let display_name = &self.display_name;
        let mut rows = self.client.copy_out(&query).map_err(|error| convert_error(display_name, &error))?;
        let mut buffer = vec![0; BUFFER_SIZE];
        loop {
            let count = rows.read(&mut buffer).map_err(|error| convert_io_error(display_name, error))?;
            if count == 0 {
                return Ok(());
            }
            to.write_all(&buffer[..count]).map_err(|error| Error::from_disk("write the rows", &error))?;
        }
    }

    fn import(&mut self, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error> {
        import::import(self, from, how)
    }

    fn binary_format(&self) -> Option<&'static str> {
        // Only tables use the binary format, because a query's column types are not fully reported.
        self.query.is_none().then_some(SCHEME)
    }

    fn lock(&mut self) -> Result<bool, Error> {
        // The advisory lock is released when the connection closes.
        let query = "SELECT pg_try_advisory_lock(hashtextextended('berth ' || $1, 0))";
        let locked = self.client.query_one(query, &[&self.name]);
        locked.map(|row| row.get(0)).map_err(|error| convert_error(&self.display_name, &error))
    }

    fn max_value(&mut self, column: &str) -> Result<Option<String>, Error> {
        let query = format!("SELECT max({})::text FROM {}", quoted(column), self.name);
        let found = self.client.query_one(&query, &[]);
        found.map(|row| row.get(0)).map_err(|error| convert_error(&self.display_name, &error))
    }

    fn count(&mut self) -> Result<u64, Error> {
        let found = self.client.query_one(&format!("SELECT count(*) FROM {}", self.relation()), &[]);
        found
            .map(|row| row.get::<_, i64>(0).unsigned_abs())
            .map_err(|error| convert_error(&self.display_name, &error))
    }
}

/// Classifies a database error by its SQLSTATE.
fn convert_error(display_name: &str, error: &postgres::Error) -> Error {
    let Some(db_error) = error.as_db_error() else {
        return Error::new(Kind::Unavailable, format!("cannot reach {display_name}: {}", causes(error)));
    };
    let code = db_error.code().code();
    let kind = match code.get(..2).unwrap_or_default() {
        "28" => Kind::AccessDenied,
        _ if code == "42501" => Kind::AccessDenied,
        "3D" | "3F" => Kind::NotFound,
        _ if code == "42P01" => Kind::NotFound,
        // The data violates the table's types or constraints.
        "22" | "23" => Kind::Rejected,
        "53" | "57" | "40" | "08" | "55" => Kind::Unavailable,
        _ => Kind::Invalid,
    };
    let context = db_error.where_().map(|context| format!(" ({context})")).unwrap_or_default();
    Error::new(kind, format!("{display_name}: {}{context}", db_error.message()))
}

fn convert_io_error(display_name: &str, error: io::Error) -> Error {
    match error.get_ref().and_then(|error| error.downcast_ref::<postgres::Error>()) {
        Some(error) => convert_error(display_name, error),
        None => Error::new(Kind::Unavailable, format!("{display_name}: {error}")),
    }
}

fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let all = std::iter::successors(Some(error), |error| error.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
