//! Imports rows into a MySQL or MariaDB table in one transaction.
//!
//! Rows are sent in batches of multi-row `INSERT` statements. `append` inserts them directly, and `replace`
//! deletes all rows first. `merge` inserts each batch into a temporary staging table, then updates the rows
//! with the same keys and inserts the rest. The caller commits.
//!
//! Each batch runs under a savepoint. If the database rejects it, it is rolled back and halved until the bad
//! rows are found. Those are skipped, up to the limit that the user has set with `bad_rows`.

use mysql::prelude::Queryable;

use super::{Mysql, json, quoted, values};
use crate::error::{Error, Kind};
use crate::spec::options::RowsMode;
use crate::table::column::{self, Column};
use crate::table::rows::{self, Row, Rows};
use crate::table::{self, Deletions, Import, STAGING_TABLE, SqlTable as _, Table, rejected};

/// A query that finds another table with a cascading foreign key to this one. It sees only tables that the
/// account can read.
const CASCADING_TABLE: &str = "SELECT concat(CONSTRAINT_SCHEMA, '.', TABLE_NAME) \
                    FROM information_schema.REFERENTIAL_CONSTRAINTS \
                    WHERE UNIQUE_CONSTRAINT_SCHEMA = ? AND REFERENCED_TABLE_NAME = ? \
                    AND DELETE_RULE IN ('CASCADE', 'SET NULL', 'SET DEFAULT') \
                    AND NOT (CONSTRAINT_SCHEMA = UNIQUE_CONSTRAINT_SCHEMA AND TABLE_NAME = REFERENCED_TABLE_NAME) \
                    LIMIT 1";
/// A query that returns the table's storage engine if that engine is not transactional.
pub(super) const NON_TRANSACTIONAL_ENGINE: &str = "SELECT t.ENGINE \
                      FROM information_schema.TABLES t \
                      JOIN information_schema.ENGINES e ON e.ENGINE = t.ENGINE \
                      WHERE t.TABLE_SCHEMA = ? AND t.TABLE_NAME = ? AND coalesce(e.TRANSACTIONS, 'NO') <> 'YES'";
/// A query that finds the table if it is a view.
pub(super) const VIEW: &str = "SELECT TABLE_NAME \
    FROM information_schema.TABLES \
    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND TABLE_TYPE = 'VIEW'";
/// A query for the table's triggers, and the columns whose default or expression may use the local time.
const ZONE_DEPENDENTS: &str = "SELECT 'column', COLUMN_NAME \
                    FROM information_schema.COLUMNS \
                    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? \
                    AND DATA_TYPE <> 'timestamp' AND lower(concat_ws(' ', COLUMN_DEFAULT, EXTRA, GENERATION_EXPRESSION)) \
                    REGEXP 'time|date|now|hour|day|week|month|quarter|year' \
                    UNION ALL \
                    SELECT 'trigger', TRIGGER_NAME \
                    FROM information_schema.TRIGGERS \
                    WHERE EVENT_OBJECT_SCHEMA = ? AND EVENT_OBJECT_TABLE = ?";
/// Target length of an `INSERT` statement.
const STATEMENT_SIZE: usize = 1 << 20;
/// The column of the staging table that numbers the batches.
const BATCH_COLUMN: &str = "berth_batch";
/// Warnings that are not about values: deprecated syntax, and statements that are unsafe to replicate as text.
const HARMLESS_WARNINGS: [u16; 3] = [1287, 1592, 1681];

/// Opens a transaction and writes the rows. Returns the number of rows that the database has stored.
pub(super) fn import(table: &mut Mysql, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
    with_writer(table, options, |writer, options| {
        rows::in_batches(rows, |rows| {
            let count =
                rejected::insert_bisecting(rows, &mut options.rejected, &mut |rows| writer.try_write(rows))?;

            // With the option `exact`, a JSON number that the server rounds is an error. Check that now: in a
            // parallel load, another task may move these rows to the final table without seeing this report.
            if !json::find_changes(writer.table, &writer.columns, rows, &options.report)?.is_empty() {
                options.report.ensure_exact()?;
            }
            Ok(count)
        })
    })
}

/// Like [`import`], for the rows of staging tables.
pub(super) fn import_staged(table: &mut Mysql, names: &[String], options: &mut Import) -> Result<u64, Error> {
    with_writer(table, options, |writer, _| names.iter().map(|name| writer.copy(name)).sum())
}

/// Opens a transaction, and calls `write`.
fn with_writer(
    table: &mut Mysql,
    options: &mut Import,
    write: impl FnOnce(&mut Writer<'_>, &mut Import) -> Result<u64, Error>,
) -> Result<u64, Error> {
    let columns = options.destination_columns(&table.columns()?.unwrap_or_default(), &table.display_name)?;
    ensure_transactional(table)?;

    // Some servers forbid creating a temporary table inside a transaction.
    let merge =
        if options.rows == RowsMode::Merge { Some(Merge::prepare(table, &columns, options)?) } else { None };
    let max_packet =
        table.conn.query_first("SELECT @@max_allowed_packet").map_err(|error| table.failed(&error))?;

    // When a whole database is reloaded, one transaction is already open for all of its tables.
    if !table.is_reloading {
        table.begin_transaction()?;
    }
    if options.rows == RowsMode::Replace {
        delete_all(table)?;
        table.forget_progress()?;
    }

    let max_packet = max_packet.unwrap_or(STATEMENT_SIZE);
    let has_timestamps = columns.iter().any(|column| matches!(column.kind, column::Kind::TimestampTz(_)));
    let local_zone = if has_timestamps { table.local_zone.clone() } else { None };
    if local_zone.is_some() {
        switch_to_utc(table, options)?;
    }

    delete(table, &options.deletions)?;
    let mut writer = Writer { table, columns, merge, max_packet, batch: 0, written: 0 };
    let count = write(&mut writer, options);

    if let Some(zone) = local_zone
        && count.is_ok()
    {
        let restored = writer.table.conn.exec_drop("SET time_zone = ?", (zone,));
        restored.map_err(|error| writer.table.failed(&error))?;
    }

    count.map_err(|error| match error.kind {
        // If no rows may be skipped, the bad row directly follows the written ones. A count of 0 means that
        // the error arose while reading or converting the row, and already says where the row is.
        Kind::Rejected if options.rejected.limit == 0 && options.rejected.count > 0 => {
            Error::new(error.kind, format!("{error} (row {})", writer.written + 1))
        }
        _ => error,
    })
}

/// Rejects a destination in which a failed load might not be rolled back.
fn ensure_transactional(table: &mut Mysql) -> Result<(), Error> {
    if find_in_catalog(table, VIEW)?.is_some() {
        let cause =
            "it is a view, which hides the storage engine and foreign keys of its table; write to that table";
        return Err(Error::new(Kind::Rejected, format!("cannot write to {}: {cause}", table.display_name)));
    }

    if let Some(engine) = find_in_catalog(table, NON_TRANSACTIONAL_ENGINE)? {
        let name = table.name();
        let display_name = &table.display_name;
        let why = format!(
            "cannot write to {display_name} atomically: its storage engine {engine} does not support \
             transactions; run `ALTER TABLE {name} ENGINE = InnoDB`"
        );
        return Err(Error::new(Kind::Rejected, why));
    }
    Ok(())
}

/// Puts the session in UTC, and reports what else that affects. A `timestamp` can only be written in the session's
/// zone, and a local time is ambiguous when the clocks go back.
fn switch_to_utc(table: &mut Mysql, options: &Import) -> Result<(), Error> {
    let names = (&table.schema, &table.table, &table.schema, &table.table);
    let dependents = table.conn.exec::<(String, String), _, _>(ZONE_DEPENDENTS, names);
    for (what, name) in dependents.map_err(|error| table.failed(&error))? {
        if what == "trigger" || options.columns.iter().all(|column| column.name != name) {
            options.report.warn(format_args!(
                "{what} `{name}` is evaluated in UTC instead of the server's time zone, because the rows have a `timestamp`"
            ));
        }
    }

    table.execute("SET time_zone = '+00:00'")
}

/// Runs a query whose parameters are the table's database and name.
pub(super) fn find_in_catalog(table: &mut Mysql, query: &str) -> Result<Option<String>, Error> {
    table.conn.exec_first(query, (&table.schema, &table.table)).map_err(|error| table.failed(&error))
}

fn delete_all(table: &mut Mysql) -> Result<(), Error> {
    if !table.is_reloading
        && let Some(other) = find_in_catalog(table, CASCADING_TABLE)?
    {
        let why = format!(
            "cannot replace the rows of {}: a cascading foreign key would delete or modify rows in {other}",
            table.display_name
        );
        return Err(Error::new(Kind::Rejected, why));
    }

    table.execute(&format!("DELETE FROM {}", table.name()))
}

fn delete(table: &mut Mysql, Deletions { columns, keys }: &Deletions) -> Result<(), Error> {
    for keys in keys.chunks(Deletions::STATEMENT_KEYS) {
        let condition = key_condition(columns, keys).map_err(|reason| {
            Error::new(Kind::Rejected, format!("cannot delete from {}: {reason}", table.display_name))
        })?;
        table.execute(&format!("DELETE FROM {} WHERE {condition}", table.name()))?;
    }
    Ok(())
}

/// Returns the condition for the rows that have one of these keys.
pub(super) fn key_condition(columns: &[Column], keys: &[Row]) -> Result<String, String> {
    let mut text = format!("({}) IN (", list(columns, |name| name));
    for key in keys {
        write_values(columns, key, &mut text)?;
        text.push_str("),");
    }
    Ok(format!("{})", text.trim_end_matches(',')))
}

/// Appends an opening parenthesis and the values of a row.
fn write_values(columns: &[Column], row: &Row, text: &mut String) -> Result<(), String> {
    for (number, (column, value)) in columns.iter().zip(row).enumerate() {
        text.push(if number == 0 { '(' } else { ',' });
        values::write(column, value.as_deref(), text)?;
    }
    Ok(())
}

/// Formats one expression per column, separated by commas. `format` receives the quoted name.
fn list<'c>(columns: impl IntoIterator<Item = &'c Column>, format: impl Fn(String) -> String) -> String {
    columns.into_iter().map(|column| format(quoted(&column.name))).collect::<Vec<_>>().join(", ")
}

fn key_of(columns: &[Column]) -> impl Iterator<Item = &Column> {
    columns.iter().filter(|column| column.key_position.is_some())
}

/// Returns an expression for the text of the primary key.
fn key_spelling(alias: &str, columns: &[Column]) -> String {
    format!(
        "concat_ws(', ', {})",
        list(key_of(columns), |name| format!("convert({alias}.{name} USING utf8mb4)"))
    )
}

/// The statements that merge one batch from the staging table. Each takes the number of the batch. A single
/// upsert is not used, because it would also match rows on other unique indexes.
struct Merge {
    /// Finds a staged row that would overwrite a row whose key is equal only under the collation.
    find_collision: Option<String>,
    update: String,
    insert: String,
}

impl Merge {
    /// Creates the staging table. It has the table's key and collations, so it rejects a key that comes twice.
    fn prepare(table: &mut Mysql, columns: &[Column], options: &Import) -> Result<Merge, Error> {
        let declared = column::table_definition(columns, quoted, |column| table.column_definition(column));
        table.execute(&format!("DROP TEMPORARY TABLE IF EXISTS {STAGING_TABLE}"))?;
        table.execute(&format!(
            "CREATE TEMPORARY TABLE {STAGING_TABLE} ({BATCH_COLUMN} bigint, {declared}, KEY ({BATCH_COLUMN})) {}",
            table.table_options()
        ))?;

        let name = table.name();
        let names = list(columns, |name| name);
        let key = list(key_of(columns), |name| name);
        let staged = format!("{STAGING_TABLE} AS a");
        let in_batch = format!("a.{BATCH_COLUMN} = ?");
        let new = key_spelling("a", columns);
        let old = key_spelling("t", columns);

        // A collation may treat `abc` and `ABC` as the same key. If the source has the same type and
        // collation, they are one row there too. Otherwise they may be two rows, and one must not overwrite
        // the other.
        let is_ambiguous = columns
            .iter()
            .zip(&options.columns)
            .any(|(to, from)| to.key_position.is_some() && to.kind.is_text() && !from.has_type_of(to));

        let set = list(columns, |name| format!("t.{name} = a.{name}"));

        // After the left join, a key column of the table `t` is NULL only if the staged row `a` has no match.
        let is_new = list(key_of(columns).take(1), |name| format!("t.{name} IS NULL"));
        Ok(Merge {
            find_collision: is_ambiguous.then(|| {
                format!(
                    "SELECT {new}, {old} FROM {staged} JOIN {name} AS t USING ({key}) \
                     WHERE {in_batch} AND cast({new} AS binary) <> cast({old} AS binary) LIMIT 1"
                )
            }),
            update: format!("UPDATE {name} AS t JOIN {staged} USING ({key}) SET {set} WHERE {in_batch}"),
            insert: format!(
                "INSERT INTO {name} ({names}) \
                 SELECT {} \
                 FROM {staged} LEFT JOIN {name} AS t USING ({key}) \
                 WHERE {in_batch} AND {is_new}",
                list(columns, |name| format!("a.{name}"))
            ),
        })
    }

    fn apply(&self, table: &mut Mysql, batch: u64) -> Result<(), Error> {
        if let Some(query) = &self.find_collision {
            let found = table.conn.exec_first::<(String, String), _, _>(query, (batch,));
            if let Some((new, old)) = found.map_err(|error| table.failed(&error))? {
                return Err(table::key_collision(&table.display_name, &new, &old));
            }
        }

        for statement in [&self.update, &self.insert] {
            table.conn.exec_drop(statement, (batch,)).map_err(|error| table.failed(&error))?;
        }
        Ok(())
    }
}

/// Writes batches of rows with multi-row `INSERT` statements, directly or through a merge.
struct Writer<'a> {
    table: &'a mut Mysql,
    columns: Vec<Column>,
    merge: Option<Merge>,
    /// The server's `max_allowed_packet`.
    max_packet: usize,
    /// The number of the current batch.
    batch: u64,
    written: u64,
}

impl Writer<'_> {
    /// Writes the rows under a savepoint, so that earlier rows are kept if the database rejects these.
    fn try_write(&mut self, rows: &[Row]) -> Result<u64, Error> {
        self.batch += 1;
        self.table.execute("SAVEPOINT berth")?;
        match self.write(rows) {
            Ok(count) => {
                self.written += count;
                Ok(count)
            }
            Err(error) if error.kind == Kind::Rejected => {
                self.table.execute("ROLLBACK TO SAVEPOINT berth")?;
                Err(if let [row] = rows { self.explain(row, error) } else { error })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the table that receives the `INSERT` statements.
    fn target(&self) -> String {
        if self.merge.is_some() { STAGING_TABLE.to_owned() } else { self.table.name() }
    }

    fn rejection(&self, reason: &str) -> Error {
        Error::new(Kind::Rejected, format!("{}: {reason}", self.table.display_name))
    }

    /// Returns the start of an `INSERT` statement, and what follows the values of each row in it.
    fn insert_into(&self) -> (String, String) {
        let (batch_column, batch) = match self.merge {
            Some(_) => (format!(", {BATCH_COLUMN}"), format!(",{}", self.batch)),
            None => (String::new(), String::new()),
        };
        (format!("INSERT INTO {} ({}{batch_column})", self.target(), list(&self.columns, |name| name)), batch)
    }

    /// Writes the rows of a staging table as one batch.
    fn copy(&mut self, staging: &str) -> Result<u64, Error> {
        self.batch += 1;
        let (insert, batch) = self.insert_into();
        let names = list(&self.columns, |name| name);
        let count =
            self.insert(&format!("{insert} SELECT {names}{batch} FROM {}", self.table.qualified(staging)))?;
        self.merge_batch()?;
        Ok(count)
    }

    /// Applies the staged batch to the table, if this is a merge.
    fn merge_batch(&mut self) -> Result<(), Error> {
        let Some(merge) = &self.merge else { return Ok(()) };
        merge.apply(self.table, self.batch)
    }

    fn write(&mut self, rows: &[Row]) -> Result<u64, Error> {
        let (insert, batch) = self.insert_into();
        let prefix = insert + " VALUES ";
        let mut text = prefix.clone();
        let mut count = 0;

        for row in rows {
            let start = text.len();
            write_values(&self.columns, row, &mut text).map_err(|reason| self.rejection(&reason))?;
            text.extend([batch.as_str(), "),"]);

            let row_length = text.len() - start;
            if prefix.len() + row_length >= self.max_packet {
                let limit = self.max_packet;
                return Err(self.rejection(&format!(
                    "a row exceeds the server's `max_allowed_packet` of {limit} bytes"
                )));
            }

            // If this row makes the statement too long, send the earlier ones, and start the next statement with it.
            let has_earlier_rows = start > prefix.len();
            if has_earlier_rows && text.len() > STATEMENT_SIZE.min(self.max_packet / 2) {
                count += self.insert(&text[..start])?;
                text.replace_range(prefix.len()..start, "");
            }
        }

        count += self.insert(&text)?;
        self.merge_batch()?;
        Ok(count)
    }

    /// Executes an `INSERT` statement, and returns the number of rows. Even in strict mode, the database makes
    /// some changes to values with only a warning.
    fn insert(&mut self, statement: &str) -> Result<u64, Error> {
        self.table.execute(statement.trim_end_matches(','))?;
        let count = self.table.conn.affected_rows();
        if self.table.conn.warnings() == 0 {
            return Ok(count);
        }

        let warnings = self.table.warnings()?;
        match warnings.iter().find(|(code, _)| !HARMLESS_WARNINGS.contains(code)) {
            Some((_, message)) => Err(self.rejection(message)),
            None if warnings.is_empty() => {
                Err(self.rejection("`max_error_count` hides a warning about a value"))
            }
            None => Ok(count),
        }
    }

    /// Improves the error for a single row. The database names only one of two colliding keys, and numbers the
    /// rows of each statement from 1.
    fn explain(&mut self, row: &Row, error: Error) -> Error {
        if let Some(existing) = self.existing_key(row) {
            let key = self.columns.iter().zip(row).filter(|(column, _)| column.key_position.is_some());
            let key = key.filter_map(|(_, value)| value.as_deref()).collect::<Vec<_>>().join(", ");
            return table::key_collision(&self.table.display_name, &key, &existing);
        }
        Error::new(error.kind, error.message.trim_end_matches(" at row 1"))
    }

    /// Returns the key of the stored row that the database takes for the same as `row`.
    fn existing_key(&mut self, row: &Row) -> Option<String> {
        // Without a primary key, no rows can collide.
        key_of(&self.columns).next()?;

        let mut query =
            format!("SELECT {} FROM {} AS t WHERE TRUE", key_spelling("t", &self.columns), self.target());
        for (column, value) in
            self.columns.iter().zip(row).filter(|(column, _)| column.key_position.is_some())
        {
            query.push_str(&format!(" AND {} = ", quoted(&column.name)));
            values::write(column, value.as_deref(), &mut query).ok()?;
        }

        // If the query fails, the caller reports the database's original error.
        let key: Vec<u8> = self.table.conn.query_first(query + " LIMIT 1").ok()??;
        Some(String::from_utf8_lossy(&key).into_owned())
    }
}
