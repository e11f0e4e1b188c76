//! MySQL and MariaDB tables and queries, as the source or destination of a row transfer.
//!
//! This file opens the connection, describes the columns, and exports rows in the common row format (CSV with
//! PostgreSQL's notation for values). The `import` module writes rows. An export may be limited to a split,
//! which is one of several key ranges that are read in parallel, or to the rows from a given value on.
//!
//! Depending on its settings, the server truncates values and results with only a warning. The session
//! therefore overrides those settings, and every export checks the warnings.

use std::io::Write;
use std::os::fd::AsRawFd;

use berth_transfer_spec::Store;
use mysql::Conn;
use mysql::prelude::Queryable;
use nix::sys::socket::{Shutdown, shutdown};

use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::Connection;
use crate::table::checksum::Terms;
use crate::table::column::{self, Column, Generated, Restriction};
use crate::table::query::without_terminator;
use crate::table::rows::{Row, Rows};
use crate::table::split::Splittable;
use crate::table::{BUFFER_SIZE, Clock, Count, Export, Import, Omission, SqlTable, Table, rows, sql};
pub(crate) use connect::connect;
pub(crate) use session::Session;
use values::{Timestamps, convert_row};

mod checksum;
mod connect;
mod import;
mod json;
mod replace;
mod schema;
mod session;
mod split;
mod types;
mod values;

/// The URL scheme.
const SCHEME: &str = "mysql";
const MAX_NAME_CHARS: usize = 64;
/// The first version of MariaDB that has the type `uuid`.
const MARIADB_UUID_VERSION: (u32, u32) = (10, 7);
/// Session settings. The first line ensures that values are formatted consistently and that the server
/// rejects data instead of truncating it. The timeouts limit how long the server waits for a slow reader or
/// for a lock, and how long it holds the locks of a dead transfer. The rest overrides server defaults that
/// would drop rows, admit duplicates or open a transaction. The time zone stays the server's, because views and defaults
/// depend on it.
const SESSION_SETTINGS: &str = "SET NAMES utf8mb4, sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,NO_ENGINE_SUBSTITUTION', \
                        sql_notes = 1, net_write_timeout = 3600, wait_timeout = 3600, innodb_lock_wait_timeout = 3600, \
                        sql_select_limit = 18446744073709551615, sql_auto_is_null = 0, sql_safe_updates = 0, unique_checks = 1, \
                        autocommit = 1";
/// Restores the server's modes that decide what `"a"` and `a || b` mean in a query.
const QUERY_MODES: &str = "SET sql_mode = concat_ws(',', @@sql_mode, \
                           if(find_in_set('ANSI_QUOTES', @@global.sql_mode), 'ANSI_QUOTES', NULL), \
                           if(find_in_set('PIPES_AS_CONCAT', @@global.sql_mode), 'PIPES_AS_CONCAT', NULL))";
/// A query that returns the session's time zone, unless it is UTC.
const LOCAL_ZONE: &str = "SELECT @@time_zone FROM DUAL \
                          WHERE if(@@time_zone = 'SYSTEM', @@system_time_zone, @@time_zone) NOT IN ('+00:00', 'UTC', 'Etc/UTC')";
/// Warnings that a limit has cut a result short: `group_concat_max_len`, `max_allowed_packet`, and
/// `max_recursive_iterations` or `LIMIT ROWS EXAMINED`.
const INCOMPLETE_WARNINGS: [u16; 3] = [1260, 1301, 1931];
/// SQL condition that detects a JSON column in MariaDB, where such a column is text with a `json_valid` check
/// constraint.
const IS_JSON: &str = "EXISTS (SELECT 1 FROM information_schema.CHECK_CONSTRAINTS j \
                       WHERE j.CONSTRAINT_SCHEMA = ? AND j.TABLE_NAME = ? \
                       AND j.CHECK_CLAUSE = concat('json_valid(`', c.COLUMN_NAME, '`)'))";

/// A query that finds the table if MariaDB keeps the history of its rows.
const SYSTEM_VERSIONED: &str = "SELECT TABLE_NAME FROM information_schema.TABLES \
    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND TABLE_TYPE = 'SYSTEM VERSIONED'";

/// A query that finds a privilege if the account has it for all databases.
const GLOBAL_PRIVILEGE: &str = "SELECT 1 FROM information_schema.USER_PRIVILEGES \
    WHERE PRIVILEGE_TYPE = ? AND replace(GRANTEE, '''', '') = current_user()";

/// Column metadata: name, type, collation, NOT NULL, position in the primary key (from 1), and whether the
/// column is generated.
type ColumnInfo = (String, String, Option<String>, bool, Option<u16>, bool);

/// A MySQL table or query, with its own database connection.
pub(crate) struct Mysql {
    conn: Conn,
    schema: String,
    table: String,
    /// A query to read instead of the table.
    query: Option<String>,
    /// The condition for the rows of the selected split.
    split: Option<String>,
    /// A transaction is open for all tables of the database, and foreign keys are checked only at its end.
    is_reloading: bool,
    /// Name used in messages: `mysql://shop/orders`.
    display_name: String,
    /// The session's time zone, unless it is UTC.
    local_zone: Option<String>,
    is_mariadb: bool,
    has_uuid: bool,
    /// A binary collation, under which strings are equal only if they are identical, as in other databases.
    /// Trailing spaces are significant.
    collation: &'static str,
}

/// Returns `true` if a column can be created with this name (MySQL Reference Manual, "Schema Object Names").
pub(crate) fn is_column_name(name: &str) -> bool {
    (1..=MAX_NAME_CHARS).contains(&name.chars().count())
        && name.chars().all(|c| c.len_utf16() == 1)
        && name.trim_ascii_end() == name
}

fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

fn has_timestamp(columns: &[Column]) -> bool {
    columns.iter().any(|column| matches!(column.kind, column::Kind::TimestampTz(_)))
}

/// Fails for a column whose equal values a new one with a binary collation would tell apart.
fn ensure_deterministic(column: &Column) -> Result<(), Error> {
    let Some(collation) = column.collation.as_ref().filter(|collation| !collation.is_deterministic) else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "cannot keep the collation `{}` of `{}` in MySQL; create the table first, or choose a type in `types`",
        collation.name, column.name
    )))
}

/// Returns the condition for the rows of an incremental export.
fn since_condition(name: &str, value: &str, timestamps: Timestamps) -> String {
    let mut bound = String::new();
    match value.parse::<i128>() {
        // A quoted number would be compared as a double.
        Ok(_) => bound.push_str(value),
        Err(_) => values::quote(value.strip_suffix("+00").unwrap_or(value), &mut bound),
    }

    let name = quoted(name);
    let condition = if timestamps != Timestamps::Utc && value.ends_with("+00") {
        let instant = values::latest_instant(&name, timestamps);
        // The bound is in UTC, but the session compares the column in local time. The second comparison
        // is in UTC, but cannot use an index. The first one can, and its margin of a day covers any
        // offset.
        format!("{name} >= {bound} - INTERVAL 1 DAY AND {instant} >= {bound}")
    } else {
        format!("{name} >= {bound}")
    };
    format!("{condition} OR {name} IS NULL")
}

impl Mysql {
    /// Connects to the database and opens a table or query.
    ///
    /// # Errors
    /// Returns an error if the connection's settings are incomplete, or the database rejects the login.
    pub(crate) fn open(
        name: &str,
        connection: &Connection,
        table: &str,
        query: Option<&str>,
    ) -> Result<Mysql, Error> {
        let display_name = format!("{SCHEME}://{name}/{table}");
        let (schema, table) = match table.split_once('.') {
            Some((schema, table)) => (Some(schema), table),
            None => (None, table),
        };
        if query.is_none() && (table.is_empty() || schema == Some("")) {
            return Err(Error::invalid(format!(
                "the URL {display_name} does not name a table; use {SCHEME}://{name}/TABLE"
            )));
        }

        let (mut conn, database) = connect(connection, &display_name)?;
        let failed = |error: mysql::Error| convert_error(&display_name, &error);
        conn.query_drop(SESSION_SETTINGS).map_err(failed)?;
        if query.is_some() {
            conn.query_drop(QUERY_MODES).map_err(failed)?;
        }
        let local_zone = conn.query_first(LOCAL_ZONE).map_err(failed)?;

        let version: String = conn.query_first("SELECT version()").map_err(failed)?.unwrap_or_default();
        let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or_default());
        let major = numbers.next().unwrap_or_default();
        let minor = numbers.next().unwrap_or_default();
        let is_mariadb = version.contains("MariaDB");
        let collation = if is_mariadb {
            "utf8mb4_nopad_bin"
        } else if major >= 8 {
            "utf8mb4_0900_bin"
        } else {
            "utf8mb4_bin"
        };

        let query =
            query.map(|query| keep_order(&mut conn, without_terminator(query.trim_start(), Store::Mysql)));
        Ok(Mysql {
            conn,
            schema: schema.map_or(database, str::to_owned),
            table: table.to_owned(),
            query,
            split: None,
            is_reloading: false,
            display_name,
            local_zone,
            is_mariadb,
            has_uuid: is_mariadb && (major, minor) >= MARIADB_UUID_VERSION,
            collation,
        })
    }

    /// Returns the quoted, qualified table name.
    fn name(&self) -> String {
        self.qualified(&self.table)
    }

    /// Returns the quoted, qualified name of a table in the same database.
    fn qualified(&self, table: &str) -> String {
        format!("{}.{}", quoted(&self.schema), quoted(table))
    }

    /// Returns the relation for the `FROM` clause.
    fn relation(&self) -> String {
        self.query.as_ref().map_or_else(|| self.name(), |query| format!("({query}) AS query"))
    }

    /// Returns the relation, followed by the `WHERE` clause of the selected split.
    fn rows(&self) -> String {
        match &self.split {
            Some(condition) => format!("{} WHERE {condition}", self.relation()),
            None => self.relation(),
        }
    }

    /// Returns the relation, followed by the `WHERE` clause of an export.
    fn selection(&self, options: &Export<'_>, timestamps: Timestamps) -> String {
        let Some((name, value)) = options.since else { return self.rows() };
        format!("{} WHERE {}", self.relation(), since_condition(name, value, timestamps))
    }

    /// Returns how the session sees the `timestamp` columns of the relation.
    fn timestamps(&mut self) -> Result<Timestamps, Error> {
        if self.local_zone.is_none() {
            return Ok(Timestamps::Utc);
        }
        if self.is_mariadb {
            return Ok(Timestamps::Instants);
        }

        let is_derived = self.query.is_some() || import::find_in_catalog(self, import::VIEW)?.is_some();
        Ok(if is_derived { Timestamps::LocalTimes } else { Timestamps::Instants })
    }

    /// Runs statements that have literals for these columns. The session is in UTC meanwhile if one is a `timestamp`,
    /// which can only be written in the session's zone, whose times are ambiguous when the clocks go back.
    fn in_zone_of<T>(
        &mut self,
        columns: &[Column],
        statements: impl FnOnce(&mut Mysql) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Some(zone) = self.local_zone.clone().filter(|_| has_timestamp(columns)) else {
            return statements(self);
        };

        self.execute("SET time_zone = '+00:00'")?;
        let result = statements(self);
        let restored = self.conn.exec_drop("SET time_zone = ?", (zone,)).map_err(|error| self.failed(&error));
        result.and_then(|value| restored.map(|()| value))
    }

    /// Returns `true` if the account has a privilege everywhere, so that the catalog hides nothing that it covers.
    fn has_global_privilege(&mut self, privilege: &str) -> Result<bool, Error> {
        let found = self.conn.exec_first::<u8, _, _>(GLOBAL_PRIVILEGE, (privilege,));
        Ok(found.map_err(|error| self.failed(&error))?.is_some())
    }

    /// Fails unless the account can read all columns. The catalog hides the others.
    fn ensure_readable(&mut self) -> Result<(), Error> {
        self.execute(&format!("SELECT * FROM {} LIMIT 0", self.name())).map_err(|error| match error.kind {
            Kind::AccessDenied => {
                let remedy = "grant SELECT on the whole table, or name the columns in a `query`";
                Error::new(error.kind, format!("cannot read all columns of {error}; {remedy}"))
            }
            _ => error,
        })
    }

    /// Returns the codes and messages of the last statement's warnings.
    fn warnings(&mut self) -> Result<Vec<(u16, String)>, Error> {
        let warnings =
            self.conn.query_map("SHOW WARNINGS", |(_, code, message): (String, _, _)| (code, message));
        warnings.map_err(|error| self.failed(&error))
    }

    /// Fails if the server has cut the last result short.
    fn ensure_complete(&mut self) -> Result<(), Error> {
        let warning = self.warnings()?.into_iter().find(|(code, _)| INCOMPLETE_WARNINGS.contains(code));
        let Some((_, cause)) = warning else { return Ok(()) };
        let why = format!("cannot read all of {}: {cause}; raise the server's limit", self.display_name);
        Err(Error::new(Kind::Rejected, why))
    }

    fn failed(&self, error: &mysql::Error) -> Error {
        convert_error(&self.display_name, error)
    }

    fn execute(&mut self, statement: &str) -> Result<(), Error> {
        self.conn.query_drop(statement).map_err(|error| self.failed(&error))
    }

    /// Opens a transaction for writing. Repeatable read prevents concurrent transfers from interleaving their rows.
    fn begin_transaction(&mut self) -> Result<(), Error> {
        self.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")?;
        self.execute("START TRANSACTION")
    }

    /// Adds the collations to the text columns of a query. Its metadata has only that of the connection.
    fn with_collations(&mut self, mut columns: Vec<Column>) -> Result<Vec<Column>, Error> {
        let mut texts: Vec<&mut Column> = columns.iter_mut().filter(|column| column.kind.is_text()).collect();
        if texts.is_empty() {
            return Ok(columns);
        }

        // An aggregate yields a row, although the server reads none.
        let selected =
            import::list(texts.iter().map(|column| &**column), |name| format!("collation(max({name}))"));
        let query = format!("SELECT concat_ws(' ', {selected}) FROM {} WHERE FALSE", self.relation());
        let found = self.conn.query_first::<String, _>(query).map_err(|error| self.failed(&error))?;

        for (column, collation) in texts.iter_mut().zip(found.unwrap_or_default().split_whitespace()) {
            if let Some((_, sql_type)) = &mut column.native_type
                && collation != "binary"
            {
                sql_type.push_str(&format!(" COLLATE {collation}"));
            }
        }
        Ok(columns)
    }

    fn column_from_catalog(&self, info: ColumnInfo) -> Column {
        let (name, mut sql_type, collation, is_required, key_ordinal, is_computed) = info;
        if let Some(collation) = collation
            && sql_type != "json"
        {
            sql_type.push_str(&format!(" COLLATE {collation}"));
        }

        let mut column = types::column(&name, &sql_type);
        if column.kind == column::Kind::Json && !self.is_mariadb {
            column.restriction = Some(Restriction::UniqueKeys);
        }

        let key_position = key_ordinal.map(|ordinal| ordinal.saturating_sub(1));
        let generated = is_computed.then_some(Generated::Computed);
        Column { is_required, key_position, generated, ..column }
    }

    /// Formats a column's type and nullability for a definition.
    fn column_definition(&self, column: &Column) -> String {
        let required = match (column.is_required, column.kind) {
            (false, _) => "NULL".to_owned(),
            // Set an explicit default. Without one, old MySQL and MariaDB releases automatically update the
            // first timestamp column whenever its row changes.
            (true, column::Kind::TimestampTz(digits)) => {
                let digits =
                    if column.native_type_in(SCHEME).is_some() { digits } else { types::TIME_DIGITS };
                format!("NOT NULL DEFAULT CURRENT_TIMESTAMP({digits})")
            }
            (true, _) => "NOT NULL".to_owned(),
        };
        format!("{} {required}", types::to_sql(column, self.has_uuid))
    }

    /// Formats the table options for `CREATE TABLE`.
    fn table_options(&self) -> String {
        format!("ENGINE = InnoDB DEFAULT CHARSET = utf8mb4 COLLATE = {}", self.collation)
    }

    /// Creates a table for Berth's own records, unless it exists. That requires no privilege if it does.
    /// Creating a table commits any open transaction.
    fn ensure_table(&mut self, name: &str, columns: &str) -> Result<(), Error> {
        match self.execute(&format!("SELECT 1 FROM {name} LIMIT 0")) {
            Err(error) if error.kind == Kind::NotFound => self
                .execute(&format!("CREATE TABLE IF NOT EXISTS {name} ({columns}) {}", self.table_options())),
            result => result,
        }
    }
}

impl Count for Mysql {
    fn count(&mut self) -> Result<u64, Error> {
        let found = self.conn.query_first(format!("SELECT count(*) FROM {}", self.rows()));
        found.map(Option::unwrap_or_default).map_err(|error| self.failed(&error))
    }

    fn has_rows(&mut self) -> Result<bool, Error> {
        let query = format!("SELECT 1 FROM {} LIMIT 1", self.rows());
        self.conn.query_first::<u8, _>(query).map(|row| row.is_some()).map_err(|error| self.failed(&error))
    }
}

impl Table for Mysql {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        if self.query.is_some() {
            let query = format!("SELECT * FROM {}", self.relation());
            let prepared = self.conn.prep(query).map_err(|error| self.failed(&error))?;
            let columns = prepared.columns().iter().map(types::from_result_column).collect();
            return self.with_collations(columns).map(Some);
        }

        // MySQL has a JSON type. Its condition is always false, and only uses up the same two parameters.
        let is_json = if self.is_mariadb { IS_JSON } else { "? <> ? AND FALSE" };
        // Each row of the result is a `ColumnInfo`.
        let query = format!(
            "SELECT c.COLUMN_NAME, if({is_json}, 'json', c.COLUMN_TYPE), c.COLLATION_NAME, \
             c.IS_NULLABLE = 'NO', k.ORDINAL_POSITION, \
             coalesce(c.GENERATION_EXPRESSION, '') <> '' \
             FROM information_schema.COLUMNS c \
             LEFT JOIN information_schema.KEY_COLUMN_USAGE k \
             ON k.TABLE_SCHEMA = ? AND k.TABLE_NAME = ? AND k.CONSTRAINT_NAME = 'PRIMARY' AND k.COLUMN_NAME = c.COLUMN_NAME \
             WHERE c.TABLE_SCHEMA = ? AND c.TABLE_NAME = ? \
             ORDER BY c.ORDINAL_POSITION"
        );

        let schema = &self.schema;
        let table = &self.table;
        let params = (schema, table, schema, table, schema, table);
        let found: Result<Vec<ColumnInfo>, mysql::Error> = self.conn.exec(query, params);
        let found = found.map_err(|error| self.failed(&error))?;
        let columns: Vec<Column> = found.into_iter().map(|info| self.column_from_catalog(info)).collect();

        // No columns means that the table does not exist.
        Ok((!columns.is_empty()).then_some(columns))
    }

    fn omissions(&mut self) -> Result<Vec<Omission>, Error> {
        if self.query.is_some() {
            return Ok(Vec::new());
        }

        self.ensure_readable()?;
        let mut omissions = sql::constraints(self)?;
        if import::find_in_catalog(self, SYSTEM_VERSIONED)?.is_some() {
            let reason =
                "only current rows are read; select what you need in a `query`, with `FOR SYSTEM_TIME`";
            omissions.push(Omission::data("the history of the system-versioned table", reason));
        }
        Ok(omissions)
    }

    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        if self.query.is_none() {
            self.ensure_readable()?;
        }

        let columns = self.columns()?.unwrap_or_default();
        let timestamps = self.timestamps()?;
        let select = columns.iter().map(|column| values::select_expression(column, timestamps));
        let selection = self.selection(options, timestamps);
        let query = format!("SELECT {} FROM {selection}", select.collect::<Vec<_>>().join(", "));

        let socket = self.conn.as_raw_fd();
        let mut found =
            self.conn.query_iter(query).map_err(|error| convert_error(&self.display_name, &error))?;
        let written = write_rows(&self.display_name, &columns, found.by_ref(), to);

        if written.is_err() {
            // Close the socket, because the driver would otherwise read all remaining rows before returning.
            let _ = shutdown(socket, Shutdown::Both);
        }
        drop(found);
        written?;

        self.ensure_complete()
    }

    fn as_splittable(&mut self) -> Option<&mut dyn Splittable> {
        Some(self)
    }

    fn begin_snapshot(&mut self) -> Result<Clock, Error> {
        self.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")?;
        self.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT")?;

        // The columns are the time in UTC and the local time. If the clocks go back within the next hour, the local
        // time is taken as it would be after that change, so that no later row has an earlier time.
        let query = "SELECT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)), timestampdiff(MICROSECOND, \
                     '1970-01-01', least(now(6), from_unixtime(unix_timestamp() + 3601) - INTERVAL 1 HOUR))";
        let micros = self.conn.query_first(query).map_err(|error| self.failed(&error))?;
        let (utc_micros, local_micros) = micros.unwrap_or_default();
        Ok(Clock { utc_micros, local_micros })
    }

    fn as_sql(&mut self) -> Option<&mut dyn SqlTable> {
        Some(self)
    }
}

impl SqlTable for Mysql {
    fn folds_names(&self) -> bool {
        true
    }

    fn describe_type(&mut self, name: &str, sql_type: &str) -> Result<Column, Error> {
        Ok(types::column(name, &sql_type.to_ascii_lowercase()))
    }

    fn create(&mut self, columns: &[Column]) -> Result<(), Error> {
        columns.iter().try_for_each(ensure_deterministic)?;
        let declared = column::table_definition(columns, quoted, |column| self.column_definition(column));
        self.execute(&format!("CREATE TABLE {} ({declared}) {}", self.name(), self.table_options()))
    }

    fn add_column(&mut self, column: &Column) -> Result<(), Error> {
        ensure_deterministic(column)?;
        let name = quoted(&column.name);
        let sql_type = types::to_sql(column, self.has_uuid);
        self.execute(&format!("ALTER TABLE {} ADD COLUMN {name} {sql_type} NULL", self.name()))
    }

    fn drop_table(&mut self) -> Result<(), Error> {
        self.execute(&format!("DROP TABLE {}", self.name()))
    }

    /// Returns the table's creation time, by which a later load notices that the table has been recreated.
    fn incarnation(&mut self) -> Result<String, Error> {
        let query = "SELECT coalesce(cast(CREATE_TIME AS char), '') FROM information_schema.TABLES \
                     WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ?";
        let created = self.conn.exec_first(query, (&self.schema, &self.table));
        created.map(Option::unwrap_or_default).map_err(|error| self.failed(&error))
    }

    fn checksum_below(&mut self, terms: &Terms, bound: &str) -> Result<u64, Error> {
        checksum::below(self, terms, bound)
    }

    fn count_mismatches(&mut self, column: &str, pattern: &str) -> Result<u64, Error> {
        let text = format!("convert({} USING utf8mb4) COLLATE utf8mb4_bin", quoted(column));
        let query = format!("SELECT count(*) FROM {} WHERE {text} NOT REGEXP ?", self.name());
        self.conn
            .exec_first(query, (pattern,))
            .map(Option::unwrap_or_default)
            .map_err(|error| self.failed(&error))
    }

    fn write(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
        import::import(self, rows, options)
    }

    fn predict_stored(
        &mut self,
        columns: &[Column],
        mut rows: Vec<Row>,
        report: &Report,
    ) -> Result<Vec<Row>, Error> {
        for change in json::find_changes(self, columns, &rows)? {
            json::report(&columns[change.column], report);
            rows[change.row][change.column] = Some(change.stored);
        }
        Ok(rows)
    }

    fn commit_transaction(&mut self) -> Result<(), Error> {
        self.execute("COMMIT")
    }

    fn rollback_transaction(&mut self) -> Result<(), Error> {
        self.execute("ROLLBACK")
    }
}

/// Writes a header and the rows of a result set in the common row format.
fn write_rows(
    display_name: &str,
    columns: &[Column],
    found: impl Iterator<Item = Result<mysql::Row, mysql::Error>>,
    to: &mut dyn Write,
) -> Result<(), Error> {
    let mut text = Vec::with_capacity(BUFFER_SIZE);
    rows::write(&mut text, columns.iter().map(|column| Some(column.name.as_str())));

    for row in found {
        let row = row.map_err(|error| convert_error(display_name, &error))?;
        let row = convert_row(columns, row)
            .map_err(|why| Error::new(Kind::Rejected, format!("{display_name}: {why}")))?;
        rows::write(&mut text, row.iter().map(Option::as_deref));

        if text.len() >= BUFFER_SIZE {
            to.write_all(&text).map_err(|error| Error::from_disk("write the rows", &error))?;
            text.clear();
        }
    }
    to.write_all(&text).map_err(|error| Error::from_disk("write the rows", &error))
}

/// Adds a limit to a query that may sort its rows, because a derived table ignores `ORDER BY` without one.
fn keep_order(conn: &mut Conn, query: &str) -> String {
    let limited = format!("{query}\nLIMIT {}", i64::MAX);
    let has_word = |word| {
        query.split(|c: char| !c.is_alphanumeric() && c != '_').any(|own| own.eq_ignore_ascii_case(word))
    };

    // Preparing the statement shows whether the query already has a limit, because a second one is a syntax
    // error. The exception is `(SELECT ... LIMIT 5)`, where old servers would let the new limit replace the
    // user's, so such a query is left alone.
    let is_enclosed = query.starts_with('(') && query.ends_with(')') && has_word("limit");
    if has_word("order") && !is_enclosed && conn.prep(&limited).is_ok() {
        limited
    } else {
        format!("{query}\n")
    }
}

/// Classifies a database error.
fn convert_error(display_name: &str, error: &mysql::Error) -> Error {
    let mysql::Error::MySqlError(server_error) = error else {
        return Error::new(Kind::Unavailable, format!("cannot reach {display_name}: {error}"));
    };

    let kind = match (server_error.code, server_error.state.get(..2).unwrap_or_default()) {
        // Invalid user or password, or missing privilege.
        (1044 | 1045 | 1142 | 1143 | 1227 | 1370 | 1698, _) => Kind::AccessDenied,
        // Unknown database or table.
        (1049 | 1146, _) => Kind::NotFound,
        // The key or row of a new table would be too long.
        (1071 | 1118, _) => {
            return Error::new(
                Kind::Rejected,
                format!(
                    "{display_name}: choose shorter `types`, or create the table first: {}",
                    server_error.message
                ),
            );
        }
        // The data violates the table's types or constraints.
        (1265 | 1364 | 1366 | 3819, _) | (_, "22" | "23") => Kind::Rejected,
        // Too many connections, a lock conflict, or a server shutdown.
        (1020 | 1040 | 1053 | 1203 | 1205 | 1213 | 1226 | 1317 | 1927, _) | (_, "08" | "40") => {
            Kind::Unavailable
        }
        _ => Kind::Invalid,
    };
    Error::new(kind, format!("{display_name}: {}", server_error.message))
}
