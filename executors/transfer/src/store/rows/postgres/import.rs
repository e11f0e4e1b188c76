//! Imports rows into a PostgreSQL table in one transaction.
//!
//! `append` copies the rows straight into the table, `replace` deletes all rows first, and `merge` copies
//! them to a temporary table and upserts them from there. The caller commits.
//!
//! One bad row fails a whole `COPY`. If the user allows some rows to be skipped (`bad_rows`), they are
//! therefore sent in batches under savepoints, and a rejected batch is halved until the bad rows are found.
//! Otherwise a single `COPY` streams all rows.

use std::io::{BufRead, BufReader, Read, Write};

use super::merge::Merge;
use super::{
    BUFFER_SIZE, Postgres, catalog, convert_error, convert_io_error, key_condition, literal, name_list,
    quoted,
};
use crate::error::{Error, Kind};
use crate::spec::options::RowsMode;
use crate::table::rows::{self, Row, Rows};
use crate::table::{Deletions, Import, STAGING_TABLE, SqlTable as _, rejected};

/// SQL query for a reason why deleting the rows of a table and its partitions could change other tables.
/// The values of `confdeltype` stand for `CASCADE`, `SET NULL` and `SET DEFAULT`.
const REPLACE_HAZARD: &str = "WITH own (id) AS (SELECT to_regclass($1) UNION SELECT relid FROM pg_partition_tree(to_regclass($1))) \
    SELECT 'a cascading foreign key would delete or modify rows in ' || conrelid::regclass::text \
        FROM pg_constraint \
        WHERE contype = 'f' AND confdeltype IN ('c', 'n', 'd') AND confrelid IN (TABLE own) AND conrelid NOT IN (TABLE own) \
    UNION ALL SELECT oid::regclass::text || ' is a view or a foreign table, which hides what else that would delete' \
        FROM pg_class \
        WHERE relkind IN ('v', 'f') AND oid IN (TABLE own) \
    LIMIT 1";
/// SQL query for the integer columns that take their default from a sequence, with the sequence and whether it
/// ascends. An identity column owns its sequence, and a `nextval` default depends on it.
const SEQUENCES: &str = "SELECT attname::text, seqrelid::regclass::text, seqincrement > 0 \
    FROM pg_attribute \
    JOIN pg_sequence ON seqrelid IN ( \
        SELECT objid FROM pg_depend \
            WHERE classid = 'pg_class'::regclass AND deptype = 'i' \
            AND refclassid = 'pg_class'::regclass AND refobjid = attrelid AND refobjsubid = attnum \
        UNION SELECT refobjid FROM pg_depend \
            JOIN pg_attrdef ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid \
            WHERE refclassid = 'pg_class'::regclass AND adrelid = attrelid AND adnum = attnum \
            AND pg_get_expr(adbin, adrelid) ~ '^nextval[(][^()]*[)]$') \
    WHERE attrelid = to_regclass($1) AND NOT attisdropped \
        AND atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'numeric'::regtype)";

/// Opens a transaction and writes the rows. Returns the number of rows that the database has stored.
pub(super) fn import(table: &mut Postgres, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
    let mut writer = Writer::begin(table, options, "csv")?;
    if options.rejected.limit == 0 {
        return writer.write(&mut rows::encode_records(rows));
    }

    rows::in_batches(rows, |rows| {
        rejected::insert_bisecting(rows, &mut options.rejected, &mut |rows| writer.try_write(rows))
    })
}

/// Opens a transaction and copies the rows of staging tables. Returns the number of rows that it has stored.
pub(super) fn import_staged(table: &mut Postgres, names: &[String], options: &Import) -> Result<u64, Error> {
    table.execute("BEGIN")?;
    let merge = prepare(table, options)?;

    let target = if merge.is_some() { STAGING_TABLE } else { &table.name };
    let list = name_list(&options.columns);
    let parts: Vec<String> =
        names.iter().map(|name| format!("SELECT {list} FROM {}", table.qualified(name))).collect();
    // Each staging table holds one part of a parallel load. Foreign keys are checked at the end of a
    // statement, so inserting all parts at once lets a row reference one in a later part.
    let statement =
        format!("INSERT INTO {target} ({list}) OVERRIDING SYSTEM VALUE {}", parts.join(" UNION ALL "));
    let count = table.client.execute(&statement, &[]).map_err(|error| table.failed(&error))?;

    match merge {
        Some(merge) => merge.apply(table, count),
        None => Ok(count),
    }
}

/// Does what the mode requires before the first row is written.
fn prepare(table: &mut Postgres, options: &Import) -> Result<Option<Merge>, Error> {
    if options.rows == RowsMode::Append {
        return Ok(None);
    }

    let children = catalog::children(&mut table.client, &table.name).map_err(|error| table.failed(&error))?;
    if options.rows == RowsMode::Merge {
        return Merge::prepare(table, options, !children.is_empty()).map(Some);
    }

    // A reload of the schema replaces the rows of each child by itself.
    if table.after_reload.is_none() {
        children.iter().try_for_each(|child| ensure_empty_child(table, &child.name))?;
    }
    delete_all(table).map(|()| None)
}

/// Fails if a child table has rows. The table would show them beside the new ones, but they are not its own to delete.
fn ensure_empty_child(table: &mut Postgres, child: &str) -> Result<(), Error> {
    let own = format!("SELECT FROM {} WHERE tableoid = {}::regclass LIMIT 1", table.name, literal(child));
    if table.query_count(&format!("SELECT count(*) FROM ({own}) AS one"))? == 0 {
        return Ok(());
    }

    let cause = format!("it also shows those of its child table {child}");
    let remedy = "empty that table first, or copy the whole schema";
    Err(Error::new(
        Kind::Rejected,
        format!("cannot replace the rows of {}: {cause}; {remedy}", table.display_name),
    ))
}

/// Deletes all rows. Readers see them until the commit.
fn delete_all(table: &mut Postgres) -> Result<(), Error> {
    let hazard =
        table.client.query_opt(REPLACE_HAZARD, &[&table.name]).map_err(|error| table.failed(&error))?;
    if let Some(cause) = hazard.map(|row| row.get::<_, String>(0)) {
        let remedy = "use `rows.mode: merge` or `append`, or write to another table";
        let why = format!("cannot replace the rows of {}: {cause}; {remedy}", table.display_name);
        return Err(Error::new(Kind::Rejected, why));
    }

    // Lock the table against other writers, because concurrent transfers would not see each other's rows. The
    // lock does not block readers.
    table.execute(&format!("LOCK TABLE {0} IN SHARE ROW EXCLUSIVE MODE; DELETE FROM {0}", table.own_rows))?;
    if table.query_count(&format!("SELECT count(*) FROM {}", table.own_rows))? > 0 {
        let cause = "a trigger or rule kept some of them; use `rows.mode: merge`";
        return Err(Error::new(
            Kind::Rejected,
            format!("cannot delete the rows of {}: {cause}", table.display_name),
        ));
    }

    // The checkpoints of incremental loads describe the rows that were just deleted.
    table.forget_progress()
}

fn delete(table: &mut Postgres, Deletions { columns, keys }: &Deletions) -> Result<(), Error> {
    for chunk in keys.chunks(Deletions::STATEMENT_KEYS) {
        table.execute(&format!("DELETE FROM {} WHERE {}", table.own_rows, key_condition(columns, chunk)))?;
    }
    Ok(())
}

/// Writes rows to the table, directly or through a merge.
pub(super) struct Writer<'a> {
    table: &'a mut Postgres,
    /// The `COPY` statement.
    statement: String,
    merge: Option<Merge>,
}

impl<'a> Writer<'a> {
    /// Opens a transaction for rows in this format of `COPY`.
    pub(super) fn begin(
        table: &'a mut Postgres,
        options: &Import,
        format: &str,
    ) -> Result<Writer<'a>, Error> {
        // When a whole schema is reloaded, one transaction is already open for all of its tables.
        if table.after_reload.is_none() {
            table.execute("BEGIN")?;
        }
        delete(table, &options.deletions)?;
        let merge = prepare(table, options)?;

        let target = if merge.is_some() { STAGING_TABLE } else { &table.name };
        let statement =
            format!("COPY {target} ({}) FROM STDIN (FORMAT {format})", name_list(&options.columns));
        Ok(Writer { table, statement, merge })
    }

    /// Writes all rows with a single `COPY`.
    pub(super) fn write(&mut self, from: &mut dyn Read) -> Result<u64, Error> {
        let mut from = BufReader::with_capacity(BUFFER_SIZE, from);
        let Postgres { client, display_name, .. } = &mut *self.table;
        let mut into =
            client.copy_in(&self.statement).map_err(|error| convert_error(display_name, &error))?;

        loop {
            let data = from.fill_buf().map_err(Error::from_read)?;
            if data.is_empty() {
                break;
            }

            into.write_all(data).map_err(|error| convert_io_error(display_name, error))?;
            let length = data.len();
            from.consume(length);
        }

        let count = into.finish().map_err(|error| convert_error(display_name, &error))?;
        match &self.merge {
            Some(merge) => merge.apply(self.table, count),
            None => Ok(count),
        }
    }

    /// Writes the rows under a savepoint, so that earlier rows are kept if the database rejects these.
    fn try_write(&mut self, rows: &[Row]) -> Result<u64, Error> {
        let mut text = Vec::new();
        for row in rows {
            rows::write(&mut text, row.iter().map(Option::as_deref));
        }

        self.table.execute("SAVEPOINT berth")?;
        match self.write(&mut &text[..]) {
            Ok(count) => {
                self.table.execute("RELEASE berth")?;
                Ok(count)
            }
            Err(error) if error.kind == Kind::Rejected => {
                self.table.execute("ROLLBACK TO berth; RELEASE berth")?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }
}

/// Moves each of the table's sequences past the values of its column, so that the next default is unused.
pub(super) fn advance_sequences(table: &mut Postgres) -> Result<(), Error> {
    for row in table.client.query(SEQUENCES, &[&table.name]).map_err(|error| table.failed(&error))? {
        let column: &str = row.get(0);
        let sequence: &str = row.get(1);
        let is_ascending: bool = row.get(2);

        // Until `is_called` is set, `last_value` is itself the next value that the sequence returns.
        let (extreme, beyond) = if is_ascending { ("max", ">") } else { ("min", "<") };
        let statement = format!(
            "SELECT setval({}, used) \
             FROM (SELECT {extreme}({})::bigint AS used FROM {}) AS loaded, {sequence} \
             WHERE used {beyond} last_value OR used = last_value AND NOT is_called",
            literal(sequence),
            quoted(column),
            table.own_rows
        );

        table.execute(&statement).map_err(|error| match error.kind {
            Kind::AccessDenied => Error::new(
                error.kind,
                format!(
                    "cannot advance the sequence of column `{column}`: {error}; grant SELECT and UPDATE on it"
                ),
            ),
            _ => error,
        })?;
    }
    Ok(())
}
