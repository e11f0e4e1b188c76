//! Imports rows into a MySQL or MariaDB table in one transaction.
//!
//! Rows are sent in batches of multi-row `INSERT` statements. `append` inserts them directly, and `replace`
//! deletes all rows first. `merge` inserts each batch into a temporary staging table, then updates the rows
//! with the same keys and inserts the rest. The caller commits.
//!
//! A `timestamp` is written in UTC, whereas defaults and triggers must see the server's zone. If both matter, the rows
//! of the other modes pass through the staging table too, because a copy between columns keeps the instant.
//!
//! Each batch runs under a savepoint. If the database rejects it, it is rolled back and halved until the bad
//! rows are found. Those are skipped, up to the limit that the user has set with `bad_rows`.

use std::collections::HashMap;

use mysql::prelude::Queryable;

use super::{Mysql, has_timestamp, json, quoted, replace, values};
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::options::RowsMode;
use crate::table::column::{self, Column};
use crate::table::rows::{self, Row, Rows};
use crate::table::{self, Deletions, Import, STAGING_TABLE, Table, rejected};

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
                    AND (GENERATION_EXPRESSION <> '' OR DATA_TYPE <> 'timestamp' \
                    AND lower(concat_ws(' ', COLUMN_DEFAULT, EXTRA)) REGEXP 'time|date|now|`') \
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
    with_writer(table, options, |writer, plan, options| {
        let mut spool = plan.map(|plan| plan.delete_returning(writer.table, rows)).transpose()?;
        if options.rows == RowsMode::Replace {
            replace::delete_all(writer.table, plan, options.rejected.total() > 0)?;
        }

        match &mut spool {
            Some(spool) => writer.write_all(&mut || spool.next().map_err(Error::from_read), options),
            None => writer.write_all(rows, options),
        }
    })
}

/// Like [`import`], for the rows of staging tables.
pub(super) fn import_staged(table: &mut Mysql, names: &[String], options: &mut Import) -> Result<u64, Error> {
    with_writer(table, options, |writer, plan, options| {
        let mut spool = plan.map(|plan| plan.delete_staged(writer.table, names)).transpose()?.flatten();
        if options.rows == RowsMode::Replace {
            // A load with `bad_rows` is not split.
            replace::delete_all(writer.table, plan, false)?;
        }

        match &mut spool {
            Some(spool) => writer.write_all(&mut || spool.next().map_err(Error::from_read), options),
            None => names.iter().map(|name| writer.copy(name)).sum(),
        }
    })
}

/// Opens a transaction, and calls `write`, with a plan if old rows must be spared.
fn with_writer(
    table: &mut Mysql,
    options: &mut Import,
    write: impl FnOnce(&mut Writer<'_>, Option<&replace::Plan>, &mut Import) -> Result<u64, Error>,
) -> Result<u64, Error> {
    let mut columns =
        options.destination_columns(&table.columns()?.unwrap_or_default(), &table.display_name)?;
    ensure_transactional(table)?;

    let plan = if options.rows == RowsMode::Replace { replace::plan(table, &columns)? } else { None };
    let source_width = columns.len();
    columns.extend(plan.as_ref().and_then(|plan| plan.serial.clone()));

    // Some servers forbid creating a temporary table inside a transaction.
    let stage = match options.rows {
        RowsMode::Merge => Some(Stage::for_merge(table, &columns, options)?),
        RowsMode::Replace | RowsMode::Append => Stage::for_local_zone(table, &columns)?,
    };
    let max_packet =
        table.conn.query_first("SELECT @@max_allowed_packet").map_err(|error| table.failed(&error))?;

    // When a whole database is reloaded, one transaction is already open for all of its tables.
    if !table.is_reloading {
        table.begin_transaction()?;
    }
    delete(table, &options.deletions)?;

    let max_packet = max_packet.unwrap_or(STATEMENT_SIZE);
    let mut writer = Writer {
        table,
        columns,
        source_width,
        stage,
        is_merge: options.rows == RowsMode::Merge,
        max_packet,
        batch: 0,
        written: 0,
    };
    let skipped = options.rejected.count;
    let count = write(&mut writer, plan.as_ref(), options);

    // The old row was deleted in the expectation that the rejected one would take its place.
    if let Some(plan) = &plan
        && count.is_ok()
        && options.rejected.count > skipped
    {
        plan.ensure_may_skip(writer.table)?;
    }

    // In a parallel load, another task may publish these rows without seeing this report.
    if count.is_ok() && !options.rounded.is_empty() {
        options.report.ensure_exact()?;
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

/// Runs a query whose parameters are the table's database and name.
pub(super) fn find_in_catalog(table: &mut Mysql, query: &str) -> Result<Option<String>, Error> {
    table.conn.exec_first(query, (&table.schema, &table.table)).map_err(|error| table.failed(&error))
}

fn delete(table: &mut Mysql, Deletions { columns, keys }: &Deletions) -> Result<(), Error> {
    for keys in keys.chunks(Deletions::STATEMENT_KEYS) {
        let statement = format!("DELETE FROM {} WHERE {}", table.name(), key_condition(columns, keys)?);
        table.in_zone_of(columns, |table| table.execute(&statement))?;
    }
    Ok(())
}

/// Returns the condition for the rows that have one of these keys.
pub(super) fn key_condition(columns: &[Column], keys: &[Row]) -> Result<String, Error> {
    let mut text = format!("({}) IN (", list(columns, |name| name));
    for key in keys {
        write_values(columns, key, &mut text).map_err(|reason| Error::new(Kind::Rejected, reason))?;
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
pub(super) fn list<'c>(
    columns: impl IntoIterator<Item = &'c Column>,
    format: impl Fn(String) -> String,
) -> String {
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

/// The statements that move one batch from the staging table. Each takes the number of the batch. A merge is not a
/// single upsert, because that would also match rows on other unique indexes.
struct Stage {
    /// Finds a staged row that would overwrite a row whose key is equal only under the collation.
    find_collision: Option<String>,
    statements: Vec<String>,
}

impl Stage {
    fn create_table(table: &mut Mysql, columns: &[Column]) -> Result<(), Error> {
        let declared = column::table_definition(columns, quoted, |column| table.column_definition(column));
        table.execute(&format!("DROP TEMPORARY TABLE IF EXISTS {STAGING_TABLE}"))?;
        table.execute(&format!(
            "CREATE TEMPORARY TABLE {STAGING_TABLE} ({BATCH_COLUMN} bigint, {declared}, KEY ({BATCH_COLUMN})) {}",
            table.table_options()
        ))
    }

    /// Returns `None` if the rows can be inserted directly, because nothing depends on the session's zone.
    fn for_local_zone(table: &mut Mysql, columns: &[Column]) -> Result<Option<Stage>, Error> {
        if table.local_zone.is_none() || !has_timestamp(columns) || table::is_internal(&table.table) {
            return Ok(None);
        }

        let names = (&table.schema, &table.table, &table.schema, &table.table);
        let dependents = table.conn.exec::<(String, String), _, _>(ZONE_DEPENDENTS, names);
        let dependent = dependents
            .map_err(|error| table.failed(&error))?
            .into_iter()
            .find(|(what, name)| what == "trigger" || columns.iter().all(|column| column.name != *name));
        // The catalog may hide triggers from an account that cannot change them.
        if dependent.is_none() && table.has_global_privilege("TRIGGER")? {
            return Ok(None);
        }

        // The rows may have only a part of the table's key.
        let keyless: Vec<Column> =
            columns.iter().map(|own| Column { key_position: None, ..own.clone() }).collect();
        match (Stage::create_table(table, &keyless), dependent) {
            (Ok(()), _) => {}
            (Err(Error { kind: Kind::AccessDenied, .. }), None) => return Ok(None),
            (Err(error @ Error { kind: Kind::AccessDenied, .. }), Some((what, name))) => {
                let remedy = "grant CREATE TEMPORARY TABLES";
                let message =
                    format!("cannot evaluate {what} `{name}` in the server's time zone: {error}; {remedy}");
                return Err(Error::new(error.kind, message));
            }
            (Err(error), _) => return Err(error),
        }

        let names = list(columns, |name| name);
        let insert = format!(
            "INSERT INTO {} ({names}) SELECT {names} FROM {STAGING_TABLE} WHERE {BATCH_COLUMN} = ?",
            table.name()
        );
        Ok(Some(Stage { find_collision: None, statements: vec![insert] }))
    }

    /// The staging table of a merge has the table's key and collations, so it rejects a key that comes twice.
    fn for_merge(table: &mut Mysql, columns: &[Column], options: &Import) -> Result<Stage, Error> {
        Stage::create_table(table, columns).map_err(|error| match error.kind {
            Kind::AccessDenied => {
                let remedy = "grant CREATE TEMPORARY TABLES on the database";
                Error::new(error.kind, format!("cannot stage the rows of a merge: {error}; {remedy}"))
            }
            _ => error,
        })?;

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
        Ok(Stage {
            find_collision: is_ambiguous.then(|| {
                format!(
                    "SELECT {new}, {old} FROM {staged} JOIN {name} AS t USING ({key}) \
                     WHERE {in_batch} AND cast({new} AS binary) <> cast({old} AS binary) LIMIT 1"
                )
            }),
            statements: vec![
                format!("UPDATE {name} AS t JOIN {staged} USING ({key}) SET {set} WHERE {in_batch}"),
                format!(
                    "INSERT INTO {name} ({names}) \
                 SELECT {} \
                 FROM {staged} LEFT JOIN {name} AS t USING ({key}) \
                 WHERE {in_batch} AND {is_new}",
                    list(columns, |name| format!("a.{name}"))
                ),
            ],
        })
    }

    fn apply(&self, table: &mut Mysql, batch: u64) -> Result<(), Error> {
        if let Some(query) = &self.find_collision {
            let found = table.conn.exec_first::<(String, String), _, _>(query, (batch,));
            if let Some((new, old)) = found.map_err(|error| table.failed(&error))? {
                return Err(table::key_collision(&table.display_name, &new, &old));
            }
        }

        for statement in &self.statements {
            table.conn.exec_drop(statement, (batch,)).map_err(|error| table.failed(&error))?;
        }
        Ok(())
    }
}

/// Writes batches of rows with multi-row `INSERT` statements, directly or through the staging table.
struct Writer<'a> {
    table: &'a mut Mysql,
    columns: Vec<Column>,
    /// The number of columns that come from the source. After them, a row may have a value of the row that it replaces.
    source_width: usize,
    stage: Option<Stage>,
    is_merge: bool,
    /// The server's `max_allowed_packet`.
    max_packet: usize,
    /// The number of the current batch.
    batch: u64,
    written: u64,
}

impl Writer<'_> {
    /// Writes the rows in batches, and skips those that may be rejected.
    fn write_all(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
        let Import { rejected, rounded, report, .. } = options;
        let width = self.source_width;
        let has_kept_value = width < self.columns.len();
        let mut put = |rows: &[Row]| -> Result<u64, Error> {
            self.check_json(rows, rounded, report)?;
            self.try_write(rows)
        };

        rows::in_batches(rows, |batch| {
            if !has_kept_value {
                return rejected::insert_bisecting(batch, rejected, &mut put);
            }

            // A rejected row is recorded with the source's values only. Of equal rows, the first has the kept value.
            let own: Vec<Row> = batch.iter().map(|row| row[..width].to_vec()).collect();
            let whole: HashMap<&Row, &Row> = own.iter().zip(batch).rev().collect();
            rejected::insert_bisecting(&own, rejected, &mut |part| {
                let part: Vec<Row> = part.iter().map(|row| whole[row].clone()).collect();
                put(&part)
            })
        })
    }

    /// Rejects the rows if the server would round a number in a JSON column that is not among the `rounded` ones.
    fn check_json(&mut self, rows: &[Row], rounded: &[String], report: &Report) -> Result<(), Error> {
        for change in json::find_changes(self.table, &self.columns, rows)? {
            let column = &self.columns[change.column];
            if !rounded.contains(&column.name) {
                return Err(self.rejection(&json::refusal(column)));
            }
            json::report(column, report);
        }
        Ok(())
    }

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
        if self.stage.is_some() { STAGING_TABLE.to_owned() } else { self.table.name() }
    }

    fn rejection(&self, reason: &str) -> Error {
        Error::new(Kind::Rejected, format!("{}: {reason}", self.table.display_name))
    }

    /// Returns the start of an `INSERT` statement, and what follows the values of each row in it.
    fn insert_into(&self) -> (String, String) {
        let (batch_column, batch) = match self.stage {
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
        self.apply_batch()?;
        Ok(count)
    }

    /// Applies the batch to the table, if it was staged.
    fn apply_batch(&mut self) -> Result<(), Error> {
        let Some(stage) = &self.stage else { return Ok(()) };
        stage.apply(self.table, self.batch)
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
        self.apply_batch()?;
        Ok(count)
    }

    /// Executes an `INSERT` statement, and returns the number of rows. Even in strict mode, the database makes
    /// some changes to values with only a warning.
    fn insert(&mut self, statement: &str) -> Result<u64, Error> {
        let (count, warnings) = self.table.in_zone_of(&self.columns, |table| {
            table.execute(statement.trim_end_matches(','))?;
            let count = table.conn.affected_rows();
            let has_warnings = table.conn.warnings() > 0;
            Ok((count, has_warnings.then(|| table.warnings()).transpose()?))
        })?;

        let Some(warnings) = warnings else { return Ok(count) };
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

        let target = if self.is_merge { self.target() } else { self.table.name() };
        let mut query = format!("SELECT {} FROM {target} AS t WHERE TRUE", key_spelling("t", &self.columns));
        for (column, value) in
            self.columns.iter().zip(row).filter(|(column, _)| column.key_position.is_some())
        {
            query.push_str(&format!(" AND {} = ", quoted(&column.name)));
            values::write(column, value.as_deref(), &mut query).ok()?;
        }

        // If the query fails, the caller reports the database's original error.
        let find = |table: &mut Mysql| {
            table.conn.query_first(query + " LIMIT 1").map_err(|error| table.failed(&error))
        };
        let key: Vec<u8> = self.table.in_zone_of(&self.columns, find).ok()??;
        Some(String::from_utf8_lossy(&key).into_owned())
    }
}
