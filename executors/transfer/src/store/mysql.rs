//! A table of MySQL or MariaDB, or what a query gives.

use std::io::Write;
use std::os::fd::AsRawFd;

use mysql::prelude::Queryable;
use mysql::{Conn, Row};
use nix::sys::socket::{Shutdown, shutdown};

use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::table::column::{self, Column};
use crate::table::{Export, Import, LATE_MAX_MINUTES, LATE_MAX_NUMBERS, PIECE, Table, rows};
pub(crate) use connect::connect;
use values::of_row;

mod connect;
mod import;
mod types;
mod values;

/// The word of this database in addresses.
const WORD: &str = "mysql";
/// The first line makes the same text of the same values everywhere, and lets the database refuse what it would cut. The others say how
/// long the server waits: for the reader of its rows, and for a copy that is gone, whose locks stay until then. We wait as
/// long for the locks of others.
const SETTINGS: &str = "SET NAMES utf8mb4, time_zone = '+00:00', sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,NO_ENGINE_SUBSTITUTION', \
                        net_write_timeout = 3600, wait_timeout = 3600, innodb_lock_wait_timeout = 3600";
/// In MariaDB, JSON is a text that is checked.
const IS_JSON: &str = "EXISTS (SELECT 1 FROM information_schema.CHECK_CONSTRAINTS j WHERE j.CONSTRAINT_SCHEMA = ? AND j.TABLE_NAME = ? \
                       AND j.CHECK_CLAUSE = concat('json_valid(`', c.COLUMN_NAME, '`)'))";

/// What the database tells of a column: name, type, collation, whether it has values always, and the place in the key from 1.
type Told = (String, String, Option<String>, bool, Option<u16>);

/// A table or a query, over a connection of its own.
pub(crate) struct Mysql {
    conn: Conn,
    schema: String,
    table: String,
    /// What is read in place of the table.
    query: Option<String>,
    /// For messages: `mysql://shop/orders`.
    shown: String,
    is_mariadb: bool,
    has_uuid: bool,
    /// With this one, texts that differ are different, also by spaces at their end, as they are in other databases.
    collation: &'static str,
}

fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

impl Mysql {
    /// # Errors
    /// The connection does not say all that is needed, or the database does not let us in.
    pub(crate) fn open(
        (name, connection): (&str, &Connection),
        table: &str,
        query: Option<&str>,
    ) -> Result<Mysql, Error> {
        let shown = format!("{WORD}://{name}/{table}");
        let (schema, table) =
            table.split_once('.').map_or((None, table), |(schema, table)| (Some(schema), table));
        if query.is_none() && (table.is_empty() || schema == Some("")) {
            return Err(Error::invalid(format!("{shown} names no table: write {WORD}://{name}/TABLE")));
        }
        let (mut conn, database) = connect(connection, &shown)?;
        let failed = |error: mysql::Error| fault(&shown, &error);
        conn.query_drop(SETTINGS).map_err(failed)?;
        let version: String = conn.query_first("SELECT version()").map_err(failed)?.unwrap_or_default();
        let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or_default());
        let number = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
        let is_mariadb = version.contains("MariaDB");
        Ok(Mysql {
            conn,
            schema: schema.map_or(database, str::to_owned),
            table: table.to_owned(),
            query: query.map(|query| query.trim().trim_end_matches(';').to_owned()),
            shown,
            is_mariadb,
            has_uuid: is_mariadb && number >= (10, 7),
            collation: match (is_mariadb, number) {
                (true, _) => "utf8mb4_nopad_bin",
                (false, (8.., _)) => "utf8mb4_0900_bin",
                (false, _) => "utf8mb4_bin",
            },
        })
    }

    /// Quoted for the database.
    fn name(&self) -> String {
        format!("{}.{}", quoted(&self.schema), quoted(&self.table))
    }

    /// What stands after `FROM`.
    fn relation(&self) -> String {
        self.query.as_ref().map_or_else(|| self.name(), |query| format!("({query}) AS query"))
    }

    fn failed(&self, error: &mysql::Error) -> Error {
        fault(&self.shown, error)
    }

    /// The columns and the primary key, as they stand in the making of a table.
    fn declared(&self, columns: &[Column]) -> Result<String, Error> {
        let typed = column::declared(&self.shown, columns, quoted, |column| {
            let of = types::write(column, self.has_uuid)?;
            let required = match (column.is_required, column.kind) {
                (false, _) => " NULL".to_owned(),
                // Without a default, old releases change the first such column with each change of its row.
                (true, column::Kind::Instant) => {
                    format!(" NOT NULL DEFAULT {}", of.replacen("timestamp", "CURRENT_TIMESTAMP", 1))
                }
                (true, _) => " NOT NULL".to_owned(),
            };
            Some(of + &required)
        })?;
        let order = self.collation;
        Ok(format!("({typed}) ENGINE = InnoDB DEFAULT CHARSET = utf8mb4 COLLATE = {order}"))
    }

    fn column(&mut self, name: &str) -> Result<Column, Error> {
        let columns = self.columns()?.unwrap_or_default();
        let found = columns.into_iter().find(|column| column.name.eq_ignore_ascii_case(name));
        found.ok_or_else(|| Error::invalid(format!("{} has no column `{name}`", self.shown)))
    }
}

impl Table for Mysql {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        if self.query.is_some() {
            let query = format!("SELECT * FROM {}", self.relation());
            let prepared = self.conn.prep(query).map_err(|error| self.failed(&error))?;
            return Ok(Some(prepared.columns().iter().map(types::of_query).collect()));
        }
        let is_json = if self.is_mariadb { IS_JSON } else { "? <> ? AND FALSE" };
        let query = format!(
            "SELECT c.COLUMN_NAME, if({is_json}, 'json', c.COLUMN_TYPE), c.COLLATION_NAME, c.IS_NULLABLE = 'NO', k.ORDINAL_POSITION \
             FROM information_schema.COLUMNS c LEFT JOIN information_schema.KEY_COLUMN_USAGE k \
             ON k.TABLE_SCHEMA = ? AND k.TABLE_NAME = ? AND k.CONSTRAINT_NAME = 'PRIMARY' AND k.COLUMN_NAME = c.COLUMN_NAME \
             WHERE c.TABLE_SCHEMA = ? AND c.TABLE_NAME = ? AND coalesce(c.GENERATION_EXPRESSION, '') = '' ORDER BY c.ORDINAL_POSITION"
        );
        let (schema, table) = (&self.schema, &self.table);
        let place = (schema, table, schema, table, schema, table);
        let found: Result<Vec<Told>, mysql::Error> = self.conn.exec(query, place);
        let columns = found.map_err(|error| self.failed(&error))?.into_iter();
        let columns = columns.map(|(name, mut of, collation, is_required, in_key)| {
            if let Some(collation) = collation.filter(|_| of != "json") {
                of.push_str(&format!(" COLLATE {collation}"));
            }
            let in_key = in_key.map(|place| place.saturating_sub(1));
            Column { is_required, in_key, ..types::column(&name, &of) }
        });
        let columns: Vec<Column> = columns.collect();
        // A table has at least one.
        Ok((!columns.is_empty()).then_some(columns))
    }

    fn make(&mut self, columns: &[Column]) -> Result<(), Error> {
        let declared = self.declared(columns)?;
        let make = format!("CREATE TABLE {} {declared}", self.name());
        self.conn.query_drop(make).map_err(|error| self.failed(&error))
    }

    fn export(&mut self, what: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        let columns = self.columns()?.unwrap_or_default();
        let select = columns.iter().map(|column| values::selected(column, quoted(&column.name)));
        let mut query = format!("SELECT {} FROM {}", select.collect::<Vec<_>>().join(", "), self.relation());
        if let Some((name, value)) = what.since {
            let column = self.column(name)?;
            let mut least = String::new();
            values::write(&column, Some(value), &mut least).map_err(Error::invalid)?;
            if column.kind.is_time() {
                least = format!("CAST({least} AS DATETIME(6)) - INTERVAL {LATE_MAX_MINUTES} MINUTE");
            } else if matches!(column.kind, column::Kind::Int(_)) {
                least = format!("CAST({least} AS DECIMAL(30)) - {LATE_MAX_NUMBERS}");
            }
            let name = quoted(&column.name);
            query.push_str(&format!(" WHERE {name} >= {least} OR {name} IS NULL"));
        }
        let socket = self.conn.as_raw_fd();
        let mut found = self.conn.query_iter(query).map_err(|error| fault(&self.shown, &error))?;
        let mut text = Vec::with_capacity(PIECE);
        rows::write(&mut text, columns.iter().map(|column| Some(column.name.as_str())));
        let written = (|| {
            for row in found.by_ref() {
                let row = row.map_err(|error| fault(&self.shown, &error))?;
                let row = of_row(&columns, row)
                    .map_err(|why| Error::new(Kind::Refused, format!("{}: {why}", self.shown)))?;
                rows::write(&mut text, row.iter().map(Option::as_deref));
                if text.len() >= PIECE {
                    to.write_all(&text).map_err(|error| Error::of_disk("write the rows", &error))?;
                    text.clear();
                }
            }
            to.write_all(&text).map_err(|error| Error::of_disk("write the rows", &error))
        })();
        if written.is_err() {
            // Otherwise the library reads all rows that are left.
            let _ = shutdown(socket, Shutdown::Both);
        }
        written
    }

    fn import(&mut self, from: &mut dyn std::io::Read, how: &mut Import) -> Result<u64, Error> {
        import::import(self, from, how)
    }

    fn lock(&mut self) -> Result<bool, Error> {
        // It ends with the connection.
        let name = format!("berth {}", &blake3::hash(self.name().as_bytes()).to_hex()[..32]);
        let locked = self.conn.exec_first::<Option<u8>, _, _>("SELECT get_lock(?, 0)", (name,));
        locked.map(|locked| locked.flatten() == Some(1)).map_err(|error| self.failed(&error))
    }

    fn greatest(&mut self, column: &str) -> Result<Option<String>, Error> {
        let column = self.column(column)?;
        let greatest = values::selected(&column, format!("max({})", quoted(&column.name)));
        let found = self.conn.query_first(format!("SELECT {greatest} FROM {}", self.name()));
        let found: Option<Row> = found.map_err(|error| self.failed(&error))?;
        let row = found.map(|row| of_row(&[column], row)).transpose().map_err(Error::invalid)?;
        Ok(row.and_then(|row| row.into_iter().next().flatten()))
    }

    fn count(&mut self) -> Result<u64, Error> {
        let found = self.conn.query_first(format!("SELECT count(*) FROM {}", self.relation()));
        found.map(Option::unwrap_or_default).map_err(|error| self.failed(&error))
    }
}

/// What an error of the database means.
fn fault(shown: &str, error: &mysql::Error) -> Error {
    let mysql::Error::MySqlError(told) = error else {
        return Error::new(Kind::Away, format!("{shown} cannot be reached: {error}"));
    };
    let kind = match (told.code, told.state.get(..2).unwrap_or_default()) {
        // Nobody has this name, password or right.
        (1044 | 1045 | 1142 | 1143 | 1227 | 1370 | 1698, _) => Kind::Access,
        // There is no such database or table.
        (1049 | 1146, _) => Kind::Absent,
        // A new table would have too long a key or row.
        (1071 | 1118, _) => {
            return Error::new(Kind::Refused, format!("{shown}: make the table first: {}", told.message));
        }
        // What the rows hold does not fit into the table.
        (1265 | 1364 | 1366 | 3819, _) | (_, "22" | "23") => Kind::Refused,
        // It is full of connections, another copy has the rows, or it ends.
        (1020 | 1040 | 1053 | 1203 | 1205 | 1213 | 1226 | 1317 | 1927, _) | (_, "08" | "40") => Kind::Away,
        _ => Kind::Invalid,
    };
    Error::new(kind, format!("{shown}: {}", told.message))
}
