//! PostgreSQL tables and queries, read and written with `COPY`.
//!
//! This file opens the connection, describes the columns and exports rows, and the `import` module writes
//! them. Rows travel as CSV, or in the binary format of `COPY` between tables with the same column types. An
//! export may be limited to a split, which is one of several key ranges that are read in parallel, or to the
//! rows from a given value on. An omission is something that the exported rows do not carry, such as large
//! objects, and is reported to the user.

use std::collections::HashMap;
use std::io::{self, BufRead, Read, Write};

use berth_transfer_spec::Store;
use postgres::Client;

use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::table::checksum::Terms;
use crate::table::column::{self, Column};
use crate::table::query::without_terminator;
use crate::table::rows::{Row, Rows};
use crate::table::schema::Schema;
use crate::table::split::Splittable;
use crate::table::{
    BUFFER_SIZE, BinaryTable, Clock, Count, Export, Import, Omission, ReadSettings, SqlTable, Table, sql,
};
pub(crate) use connect::connect;
pub(crate) use session::Session;

mod catalog;
mod checksum;
mod collation;
mod connect;
mod import;
mod merge;
mod partitions;
mod schema;
mod session;
mod split;
mod types;

/// The URL scheme.
const SCHEME: &str = "pg";
const MAX_NAME_BYTES: usize = 63;
/// The columns that every table has.
const SYSTEM_COLUMNS: [&str; 6] = ["cmax", "cmin", "ctid", "tableoid", "xmax", "xmin"];
/// SQL that configures each session. Without the TCP keepalives, a transfer whose node lost power would hold
/// its locks for hours. `row_security = off` makes a policy an error instead of a filter. The other settings
/// ensure that values are formatted and parsed consistently, and that no index returns a sample of the rows. The
/// time zone stays the database's, because views, queries, defaults and triggers depend on it.
const SESSION_SETTINGS: &str = "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3; \
                        SET DateStyle = 'ISO'; SET IntervalStyle = 'postgres'; SET bytea_output = 'hex'; \
                        SET extra_float_digits = 1; SET array_nulls = on; SET standard_conforming_strings = on; \
                        SET gin_fuzzy_search_limit = 0; SET row_security = off";

/// A table or query with a dedicated connection.
pub(crate) struct Postgres {
    client: Client,
    schema: String,
    table: String,
    /// The quoted, qualified name: `"public"."orders"`.
    name: String,
    /// `ONLY name`, which excludes the tables that inherit from this one. For a partitioned table it is just
    /// the name, because all rows are in the partitions.
    own_rows: String,
    /// Reads include the tables that inherit from this one, as a plain `SELECT` does.
    reads_children: bool,
    /// The binary form of each column's values is the same in every database.
    is_portable: bool,
    /// A query to read instead of the table.
    query: Option<String>,
    /// The condition for the rows of the selected split.
    split: Option<String>,
    /// The name of a snapshot that another connection has exported.
    shared_snapshot: Option<String>,
    /// While a schema is reloaded, the statements that restore its foreign keys.
    after_reload: Option<Vec<String>>,
    /// Name used in messages: `pg://crm/public.orders`.
    display_name: String,
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Rejects a name that the server would silently truncate, so that it could stand for another table or column.
fn check_name(name: &str) -> Result<(), Error> {
    if name.len() <= MAX_NAME_BYTES {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "cannot use the name `{name}`: PostgreSQL allows {MAX_NAME_BYTES} bytes; rename it"
    )))
}

/// Returns `true` if a column can be created with this name.
pub(crate) fn is_column_name(name: &str) -> bool {
    !name.is_empty() && check_name(name).is_ok() && !SYSTEM_COLUMNS.contains(&name)
}

/// Quotes a string as an SQL literal.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Returns the condition for the rows of an incremental export.
fn since_condition(name: &str, value: &str) -> String {
    // A quoted number would have to be in the range of the column's type.
    let bound = if value.parse::<i128>().is_ok() { value.to_owned() } else { literal(value) };
    format!("{0} >= {bound} OR {0} IS NULL", quoted(name))
}

/// Returns the condition for the rows that have one of these keys.
fn key_condition(columns: &[Column], keys: &[Row]) -> String {
    let tuple = |key: &Row| {
        format!("({})", Vec::from_iter(key.iter().flatten().map(|value| literal(value))).join(", "))
    };
    format!("({}) IN ({})", name_list(columns), Vec::from_iter(keys.iter().map(tuple)).join(", "))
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

        let query = query.map(|query| without_terminator(query, Store::Postgres).to_owned());
        let mut opened = Postgres {
            client,
            schema: schema.to_owned(),
            table: table.to_owned(),
            name: String::new(),
            own_rows: String::new(),
            reads_children: false,
            is_portable: false,
            query,
            split: None,
            shared_snapshot: None,
            after_reload: None,
            display_name,
        };
        opened.switch_to(table)?;
        Ok(opened)
    }

    /// Returns the quoted, qualified name of a table in the same schema.
    fn qualified(&self, table: &str) -> String {
        format!("{}.{}", quoted(&self.schema), quoted(table))
    }

    /// Returns the relation for the `FROM` clause.
    fn relation(&self) -> String {
        match &self.query {
            Some(query) => format!("({query}) AS query"),
            None if self.reads_children => self.name.clone(),
            None => self.own_rows.clone(),
        }
    }

    /// Returns the relation, followed by the `WHERE` clause of the selected split.
    fn rows(&self) -> String {
        let relation = self.relation();
        match &self.split {
            Some(split) => format!("{relation} WHERE {split}"),
            None => relation,
        }
    }

    /// Returns the relation, followed by the `WHERE` clause of an export.
    fn selection(&self, options: &Export<'_>) -> String {
        let Some((name, value)) = options.since else { return self.rows() };
        format!("{} WHERE {}", self.relation(), since_condition(name, value))
    }

    /// Returns the expressions that read all columns, with timestamps in UTC.
    fn select_list(&mut self) -> Result<String, Error> {
        if self.query_count("SELECT count(*) WHERE current_setting('TimeZone') IN ('UTC', 'Etc/UTC')")? == 1 {
            return Ok("*".to_owned());
        }

        let select = |column: &Column| {
            let name = quoted(&column.name);
            if !matches!(column.kind, column::Kind::TimestampTz(_)) {
                return name;
            }
            // `AT TIME ZONE` yields a time without an offset, so append one. The replacements repair the two
            // cases in which it does not belong at the end: it precedes ` BC`, and `infinity` has none.
            let text = format!("({name} AT TIME ZONE 'UTC')::text || '+00'");
            format!("replace(replace({text}, ' BC+00', '+00 BC'), 'infinity+00', 'infinity') AS {name}")
        };
        let columns = self.columns()?.unwrap_or_default();
        Ok(columns.iter().map(select).collect::<Vec<_>>().join(", "))
    }

    /// Returns an omission for each column whose values refer to large objects.
    fn large_object_omissions(&mut self) -> Result<Vec<Omission>, Error> {
        let mut omissions = Vec::new();
        for column in self.columns()?.unwrap_or_default() {
            let name = quoted(&column.name);
            let references = match column.native_type_in(SCHEME) {
                Some("oid") => name,
                Some("oid[]") => format!("unnest({name})"),
                _ => continue,
            };

            let references = format!("SELECT {references} FROM {}", self.relation());
            let query = format!("SELECT count(*) FROM pg_largeobject_metadata WHERE oid IN ({references})");
            if self.query_count(&query)? > 0 {
                let reason = "only their OIDs are copied; read them with `lo_get` in a `query`";
                omissions.push(Omission::of_column(&column.name, "the large objects", reason));
            }
        }

        Ok(omissions)
    }

    fn failed(&self, error: &postgres::Error) -> Error {
        convert_error(&self.display_name, error)
    }

    fn execute(&mut self, statements: &str) -> Result<(), Error> {
        self.client.batch_execute(statements).map_err(|error| self.failed(&error))
    }

    /// Runs a query that returns one count.
    fn query_count(&mut self, query: &str) -> Result<u64, Error> {
        let row = self.client.query_one(query, &[]).map_err(|error| self.failed(&error))?;
        Ok(row.try_get::<_, i64>(0).map_err(|error| self.failed(&error))?.unsigned_abs())
    }

    /// Runs a query that returns one text.
    fn query_text(&mut self, query: &str) -> Result<String, Error> {
        self.client.query_one(query, &[]).and_then(|row| row.try_get(0)).map_err(|error| self.failed(&error))
    }

    /// Returns `true` if a table exists, and the account can read and delete its rows.
    fn can_maintain(&mut self, table: &str) -> Result<bool, Error> {
        let privilege = |name| format!("has_table_privilege(to_regclass({}), '{name}')", literal(table));
        let query = format!("SELECT count(*) WHERE {} AND {}", privilege("SELECT"), privilege("DELETE"));
        Ok(self.query_count(&query)? > 0)
    }

    /// Runs a `COPY TO` statement, and returns the number of rows.
    fn copy_out(&mut self, statement: &str, to: &mut dyn Write) -> Result<u64, Error> {
        let display_name = &self.display_name;
        let mut stream =
            self.client.copy_out(statement).map_err(|error| convert_error(display_name, &error))?;

        let mut messages = 0_u64;
        loop {
            let message = stream.fill_buf().map_err(|error| convert_io_error(display_name, error))?;
            if message.is_empty() {
                break;
            }

            to.write_all(message).map_err(|error| Error::from_disk("write the rows", &error))?;
            let length = message.len();
            stream.consume(length);
            messages += 1;
        }

        // The protocol has one message per row, and one for the CSV header or the binary trailer.
        Ok(messages.saturating_sub(1))
    }

    /// Checks the name of a new column, and returns its type with its collation.
    fn declare(&mut self, column: &Column) -> Result<String, Error> {
        check_name(&column.name)?;
        Ok(types::to_sql(column) + &collation::clause(self, column)?)
    }

    fn ensure_table(&mut self, name: &str, columns: &str) -> Result<(), Error> {
        catalog::ensure_table(&mut self.client, name, columns).map_err(|error| self.failed(&error))
    }
}

impl Count for Postgres {
    fn count(&mut self) -> Result<u64, Error> {
        self.query_count(&format!("SELECT count(*) FROM {}", self.rows()))
    }

    fn has_rows(&mut self) -> Result<bool, Error> {
        let rows = self.rows();
        Ok(self.query_count(&format!("SELECT count(*) FROM (SELECT 1 FROM {rows} LIMIT 1) one"))? > 0)
    }
}

impl Table for Postgres {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        let description = match &self.query {
            Some(query) => catalog::describe_query(&mut self.client, query).map(Some),
            None => catalog::describe_table(&mut self.client, &self.name),
        };
        let description = description.map_err(|error| self.failed(&error))?;
        self.is_portable = description.as_ref().is_some_and(|description| description.is_portable);
        Ok(description.map(|description| description.columns))
    }

    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        let list = self.select_list()?;
        let selection = self.selection(options);
        let statement = format!("COPY (SELECT {list} FROM {selection}) TO STDOUT (FORMAT csv, HEADER)");
        self.copy_out(&statement, to).map(drop)
    }

    fn as_binary(&mut self) -> Option<&mut dyn BinaryTable> {
        if self.is_portable { Some(self) } else { None }
    }

    fn as_splittable(&mut self) -> Option<&mut dyn Splittable> {
        Some(self)
    }

    fn configure(&mut self, settings: ReadSettings) -> Result<(), Error> {
        self.reads_children = !settings.excludes_children;
        if settings.accepts_row_security {
            self.execute("SET row_security = on")?;
        }
        Ok(())
    }

    fn omissions(&mut self) -> Result<Vec<Omission>, Error> {
        let mut omissions = self.large_object_omissions()?;
        if self.query.is_some() {
            return Ok(omissions);
        }

        for child in catalog::children(&mut self.client, &self.name).map_err(|error| self.failed(&error))? {
            if self.reads_children && !child.own_columns.is_empty() {
                let subject =
                    format!("`{}` of the child table {}", child.own_columns.join("`, `"), child.name);
                omissions
                    .push(Omission::data(subject, "the parent lacks these columns; copy the whole schema"));
            } else if !self.reads_children && child.is_in_other_schema {
                let reason = "it is in another schema; copy the parent on its own to include these rows";
                omissions.push(Omission::data(format!("the child table {}", child.name), reason));
            }
        }

        omissions.extend(sql::constraints(self)?);
        Ok(omissions)
    }

    fn begin_snapshot(&mut self) -> Result<Clock, Error> {
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ";
        self.execute(begin)?;

        // The readers of a table's splits try to share one snapshot. It is gone if the transaction that
        // exported it has ended. The failure aborts this transaction, so begin another with a fresh snapshot.
        if let Some(name) = self.shared_snapshot.take()
            && self.execute(&format!("SET TRANSACTION SNAPSHOT {}", literal(&name))).is_err()
        {
            self.execute("ROLLBACK")?;
            self.execute(begin)?;
        }

        let mut micros = |time: &str| {
            let query = format!("SELECT (extract(epoch FROM {time}) * 1000000)::bigint");
            self.query_count(&query).map(u64::cast_signed)
        };
        // If the clocks go back within the next hour, report the local time as if they already had.
        // Otherwise, rows that are written later could have a local time before the reported one.
        let local = "least(localtimestamp, (now() + interval '1 hour')::timestamp - interval '1 hour')";
        Ok(Clock { utc_micros: micros("now()")?, local_micros: micros(local)? })
    }

    fn as_sql(&mut self) -> Option<&mut dyn SqlTable> {
        Some(self)
    }
}

impl BinaryTable for Postgres {
    fn export_binary(&mut self, columns: &[Column], to: &mut dyn Write) -> Result<u64, Error> {
        let names = name_list(columns);
        let relation = self.rows();
        self.copy_out(&format!("COPY (SELECT {names} FROM {relation}) TO STDOUT (FORMAT binary)"), to)
    }

    fn import_binary(&mut self, from: &mut dyn Read, options: &Import) -> Result<u64, Error> {
        import::Writer::begin(self, options, "binary")?.write(from)
    }
}

impl SqlTable for Postgres {
    fn folds_names(&self) -> bool {
        false
    }

    fn describe_type(&mut self, name: &str, sql_type: &str) -> Result<Column, Error> {
        let described = catalog::describe_query(&mut self.client, &format!("SELECT NULL::{sql_type}"));
        let column = described.map_err(|error| self.failed(&error))?.columns.pop();
        let native_type = Some((SCHEME, sql_type.to_owned()));
        Ok(Column { name: name.to_owned(), native_type, ..column.unwrap_or_else(|| Column::text(name)) })
    }

    fn create(&mut self, columns: &[Column]) -> Result<(), Error> {
        let mut sql_types = HashMap::new();
        for column in columns {
            sql_types.insert(&column.name, self.declare(column)?);
        }

        let declared = column::table_definition(columns, quoted, |column| {
            format!("{}{}", sql_types[&column.name], if column.is_required { " NOT NULL" } else { "" })
        });
        self.execute(&format!("CREATE TABLE {} ({declared})", self.name))
    }

    fn add_column(&mut self, column: &Column) -> Result<(), Error> {
        let name = quoted(&column.name);
        let sql_type = self.declare(column)?;
        self.execute(&format!("ALTER TABLE {} ADD COLUMN {name} {sql_type}", self.name))
    }

    fn drop_table(&mut self) -> Result<(), Error> {
        self.execute(&format!("DROP TABLE {}", self.name))
    }

    /// Returns the table's OID and file number. They change when it is recreated, truncated or rewritten.
    fn incarnation(&mut self) -> Result<String, Error> {
        let query = "SELECT concat(oid, '/', relfilenode) FROM pg_class WHERE oid = to_regclass($1)";
        self.client.query_one(query, &[&self.name]).map(|row| row.get(0)).map_err(|error| self.failed(&error))
    }

    fn checksum_below(&mut self, terms: &Terms, bound: &str) -> Result<u64, Error> {
        checksum::below(self, terms, bound)
    }

    fn count_mismatches(&mut self, column: &str, pattern: &str) -> Result<u64, Error> {
        let condition = format!("{}::text COLLATE \"C\" !~ {}", quoted(column), literal(pattern));
        self.query_count(&format!("SELECT count(*) FROM {} WHERE {condition}", self.name))
    }

    fn write(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
        import::import(self, rows, options)
    }

    fn commit_transaction(&mut self) -> Result<(), Error> {
        import::advance_sequences(self)?;
        partitions::announce_load(self)?;
        self.execute("COMMIT")
    }

    fn rollback_transaction(&mut self) -> Result<(), Error> {
        self.execute("ROLLBACK")
    }
}

/// Formats the quoted names of the columns, separated by commas.
fn name_list<'c>(columns: impl IntoIterator<Item = &'c Column>) -> String {
    columns.into_iter().map(|column| quoted(&column.name)).collect::<Vec<_>>().join(", ")
}

/// Classifies a database error by its SQLSTATE.
fn convert_error(display_name: &str, error: &postgres::Error) -> Error {
    let Some(db_error) = error.as_db_error() else {
        return Error::new(Kind::Unavailable, format!("cannot reach {display_name}: {}", causes(error)));
    };

    let code = db_error.code().code();
    let kind = match code.get(..2).unwrap_or_default() {
        // A failed login, or a missing privilege.
        "28" => Kind::AccessDenied,
        _ if code == "42501" => Kind::AccessDenied,
        // An unknown database, schema or table.
        "3D" | "3F" => Kind::NotFound,
        _ if code == "42P01" => Kind::NotFound,
        // The data violates the table's types or constraints.
        "22" | "23" => Kind::Rejected,
        // The server has closed a connection that was idle in a transaction.
        _ if code == "25P03" => Kind::Unavailable,
        // Lack of resources, operator intervention, a rollback, a lost connection, or an object that is in use.
        "53" | "57" | "40" | "08" | "55" => Kind::Unavailable,
        _ => Kind::Invalid,
    };

    let context = db_error.where_().map(|context| format!(" ({context})")).unwrap_or_default();
    let detail = match code {
        // The detail of a unique violation names the key.
        "23505" => db_error.detail().map(|detail| format!(": {detail}")).unwrap_or_default(),
        "42501" if db_error.routine() == Some("check_enable_rls") => {
            "; use a role that bypasses the policy, or set `row_security` to read only the visible rows of a source"
                .to_owned()
        }
        // A `NOT NULL` violation.
        "23502" => format!("; {}", sql::NULL_REMEDY),
        // An undefined object, such as a type.
        "42704" => "; create it, or choose another type with `types`".to_owned(),
        _ => String::new(),
    };
    Error::new(kind, format!("{display_name}: {}{context}{detail}", db_error.message()))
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
