//! Puts rows into a table of MySQL or MariaDB, all of them or none.

use std::io::{BufReader, Read};

use mysql::prelude::Queryable;
use mysql::{Conn, IsolationLevel, Transaction, TxOpts};

use super::{Mysql, PIECE, fault, quoted, values};
use crate::error::{Error, Kind};
use crate::spec::options::RowsMode;
use crate::table::column::{Column, key_of};
use crate::table::rows::{Reader, Row};
use crate::table::{ARRIVED, Import, RECEIPTS, Table, rejected};

/// Another table whose rows change when rows of this one are deleted. The database tells only of those that the account may read.
const TIED: &str = "SELECT concat(CONSTRAINT_SCHEMA, '.', TABLE_NAME) FROM information_schema.REFERENTIAL_CONSTRAINTS \
                    WHERE UNIQUE_CONSTRAINT_SCHEMA = ? AND REFERENCED_TABLE_NAME = ? AND DELETE_RULE IN ('CASCADE', 'SET NULL', 'SET DEFAULT') \
                    AND NOT (CONSTRAINT_SCHEMA = UNIQUE_CONSTRAINT_SCHEMA AND TABLE_NAME = REFERENCED_TABLE_NAME) LIMIT 1";
/// The engine of a table, if it has no transactions.
const UNSAFE: &str = "SELECT t.ENGINE FROM information_schema.TABLES t JOIN information_schema.ENGINES e ON e.ENGINE = t.ENGINE \
                      WHERE t.TABLE_SCHEMA = ? AND t.TABLE_NAME = ? AND coalesce(e.TRANSACTIONS, 'NO') <> 'YES'";
/// A statement is sent when it has this length.
const STATEMENT: usize = 1 << 20;

pub(super) fn import(table: &mut Mysql, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error> {
    let known = table.columns()?.unwrap_or_default();
    let key: Vec<String> = key_of(&known).into_iter().map(quoted).collect();
    let mut from = Reader::new(BufReader::with_capacity(PIECE, from));
    let names = from.names().map_err(Error::of_read)?;
    let find = |name: &String| {
        let missing = || Error::invalid(format!("{} has no column `{name}`", table.shown));
        known.iter().find(|column| column.name.eq_ignore_ascii_case(name)).cloned().ok_or_else(missing)
    };
    let columns = names.iter().map(find).collect::<Result<Vec<Column>, Error>>()?;
    let list = columns.iter().map(|column| quoted(&column.name)).collect::<Vec<_>>().join(", ");
    let (name, shown) = (table.name(), table.shown.clone());
    let refused = |why: String| Err(Error::new(Kind::Refused, why));
    if how.rows == RowsMode::Merge && key.is_empty() {
        return refused(format!("{shown} has no primary key, by which rows could replace each other"));
    }
    let key_comes = key.iter().all(|name| columns.iter().any(|column| quoted(&column.name) == *name));
    let arrived = match how.rows {
        RowsMode::Merge if !key_comes => {
            return refused(format!("the rows for {shown} do not have all columns of its primary key"));
        }
        RowsMode::Merge => Some(table.declared(&columns)?),
        RowsMode::Replace | RowsMode::Append => None,
    };
    let place = (table.schema.clone(), table.table.clone());
    let (conn, failed) = (&mut table.conn, |error: mysql::Error| fault(&shown, &error));
    if let Some(engine) = conn.exec_first::<String, _, _>(UNSAFE, &place).map_err(failed)? {
        return refused(format!(
            "{shown} cannot take all rows or none, because its engine {engine} has no transactions: `ALTER TABLE {name} ENGINE = InnoDB` changes it"
        ));
    }
    let most = conn.query_first("SELECT @@max_allowed_packet").map_err(failed)?.unwrap_or(STATEMENT);
    let receipt = how.receipt.as_ref().filter(|_| how.rows == RowsMode::Append);
    if receipt.is_some() {
        make_receipts(conn).map_err(failed)?;
    }
    // The making of a temporary table ends no transaction, but not all servers let it happen within one.
    if let Some(arrived) = arrived {
        conn.query_drop(format!("CREATE TEMPORARY TABLE {ARRIVED} {arrived}")).map_err(failed)?;
    }
    // With this isolation, two copies at the same time do not mix their rows. Readers see the old ones until the new ones are there.
    let isolation = Some(IsolationLevel::RepeatableRead);
    let mut all = conn.start_transaction(TxOpts::default().set_isolation_level(isolation)).map_err(failed)?;
    match how.rows {
        RowsMode::Replace => {
            if let Some(other) = all.exec_first::<String, _, _>(TIED, &place).map_err(failed)? {
                return refused(format!(
                    "the rows of {shown} cannot be replaced: without them, rows of {other} would be deleted or changed, too"
                ));
            }
            all.query_drop(format!("DELETE FROM {name}")).map_err(failed)?;
        }
        RowsMode::Append => {
            if let Some(receipt) = receipt
                && !note_receipt(&mut all, receipt).map_err(failed)?
            {
                how.is_repeated = true;
                return Ok(0);
            }
        }
        RowsMode::Merge => {}
    }
    let head = match how.rows {
        // Of several rows with the same key, the last one stays.
        RowsMode::Merge => format!("REPLACE INTO {ARRIVED} ({list}) VALUES "),
        RowsMode::Replace | RowsMode::Append => format!("INSERT INTO {name} ({list}) VALUES "),
    };
    how.bad.begin(&names);
    let mut inserts = Inserts { conn: &mut all, columns: &columns, head, most, shown: &shown };
    let mut count = from.in_batches(|rows, before| match how.bad.most {
        0 => inserts.put(rows, Some(before)),
        _ => rejected::put(rows, &mut how.bad, &mut |rows| inserts.try_put(rows)),
    })?;
    if how.rows == RowsMode::Merge {
        count = merge(&mut all, &name, &key, &columns).map_err(failed)?;
    }
    all.commit().map_err(failed)?;
    Ok(count)
}

/// Brings the rows that have arrived into the table. A statement for both would take other unique columns for the key.
fn merge(
    all: &mut Transaction<'_>,
    name: &str,
    key: &[String],
    columns: &[Column],
) -> Result<u64, mysql::Error> {
    let names: Vec<String> = columns.iter().map(|column| quoted(&column.name)).collect();
    let joined = |each: &dyn Fn(&String) -> String, names: &[&String]| {
        names.iter().map(|name| each(name)).collect::<Vec<_>>().join(", ")
    };
    let (by, list) = (key.join(", "), names.join(", "));
    let others: Vec<&String> = names.iter().filter(|name| !key.contains(name)).collect();
    if !others.is_empty() {
        let set = joined(&|name| format!("t.{name} = a.{name}"), &others);
        all.query_drop(format!("UPDATE {name} AS t JOIN {ARRIVED} AS a USING ({by}) SET {set}"))?;
    }
    let arrived = joined(&|name| format!("a.{name}"), &names.iter().collect::<Vec<_>>());
    all.query_drop(format!(
        "INSERT INTO {name} ({list}) SELECT {arrived} FROM {ARRIVED} AS a LEFT JOIN {name} AS t USING ({by}) WHERE t.{} IS NULL",
        key[0]
    ))?;
    Ok(all.query_first(format!("SELECT count(*) FROM {ARRIVED}"))?.unwrap_or_default())
}

/// Makes the table of receipts. This ends a transaction.
fn make_receipts(conn: &mut Conn) -> Result<(), mysql::Error> {
    conn.query_drop(format!(
        "CREATE TABLE IF NOT EXISTS {RECEIPTS} (receipt varchar(500) PRIMARY KEY, at timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP) \
         ENGINE = InnoDB DEFAULT CHARSET = utf8mb4 COLLATE = utf8mb4_bin"
    ))
}

/// Notes in the same transaction who has added rows. Returns false if it was noted before.
fn note_receipt(all: &mut Transaction<'_>, receipt: &str) -> Result<bool, mysql::Error> {
    all.exec_drop(format!("INSERT IGNORE INTO {RECEIPTS} (receipt) VALUES (?)"), (receipt,))?;
    Ok(all.affected_rows() == 1)
}

/// Rows as long statements.
struct Inserts<'a, 'b> {
    conn: &'a mut Transaction<'b>,
    columns: &'a [Column],
    /// What stands before the values.
    head: String,
    /// The server takes no statement that is longer.
    most: usize,
    shown: &'a str,
}

impl Inserts<'_, '_> {
    /// Puts all of these rows or none, and all else stays.
    fn try_put(&mut self, rows: &[Row]) -> Result<u64, Error> {
        self.send("SAVEPOINT berth", None)?;
        let put = self.put(rows, None);
        if put.as_ref().is_err_and(|fault| fault.kind == Kind::Refused) {
            self.send("ROLLBACK TO SAVEPOINT berth", None)?;
        }
        put
    }

    /// `before` says how many rows were put before these, so that a fault can name its row.
    fn put(&mut self, rows: &[Row], before: Option<u64>) -> Result<u64, Error> {
        let shown = self.shown;
        let refused = |at: usize, why: &str| {
            let place = before.map(|before| format!(" (row {})", before + at as u64 + 1)).unwrap_or_default();
            Error::new(Kind::Refused, format!("{shown}: {why}{place}"))
        };
        let (mut text, mut first) = (self.head.clone(), 0);
        for (at, row) in rows.iter().enumerate() {
            let start = text.len();
            if row.len() != self.columns.len() {
                let why = format!("a row has {} values for {} columns", row.len(), self.columns.len());
                return Err(refused(at, &why));
            }
            for (number, (column, value)) in self.columns.iter().zip(row).enumerate() {
                text.push(if number == 0 { '(' } else { ',' });
                values::write(column, value.as_deref(), &mut text).map_err(|why| refused(at, &why))?;
            }
            text.push_str("),");
            let length = self.head.len() + text.len() - start;
            if length >= self.most {
                let why = format!("a row is longer than `max_allowed_packet`, which is {}", self.most);
                return Err(refused(at, &why));
            }
            if text.len() > STATEMENT.min(self.most / 2) && start > self.head.len() {
                let next = text.split_off(start);
                self.send(text.trim_end_matches(','), before.map(|before| before + first as u64))?;
                text.truncate(self.head.len());
                text.push_str(&next);
                first = at;
            }
        }
        self.send(text.trim_end_matches(','), before.map(|before| before + first as u64))?;
        Ok(rows.len() as u64)
    }

    /// Sends a statement. The database counts its rows from 1.
    fn send(&mut self, text: &str, before: Option<u64>) -> Result<(), Error> {
        self.conn.query_drop(text).map_err(|error| {
            let Error { kind, text } = fault(self.shown, &error);
            let placed =
                text.rsplit_once(" at row ").and_then(|(what, row)| Some((what, row.parse::<u64>().ok()?)));
            match (placed, before) {
                (Some((what, row)), Some(before)) => {
                    Error::new(kind, format!("{what} (row {})", before + row))
                }
                (Some((what, _)), None) => Error::new(kind, what),
                (None, _) => Error::new(kind, text),
            }
        })
    }
}
