//! MySQL as the source and the destination of a split load.

use std::collections::BTreeMap;

use mysql::prelude::Queryable;

use super::{Mysql, import, quoted, values};
use crate::error::{self, Error};
use crate::table::column::{self, Column, Kind};
use crate::table::split::{self, Range, RangeSource, Splittable, Staging};
use crate::table::{CHECKPOINTS_TABLE, Import, Table, sql};

/// The condition for a table's records whose names have a prefix. It takes the table, and the prefix twice.
const RECORDS: &str = "destination = ? AND name >= ? AND name < concat(?, '~')";

impl Splittable for Mysql {
    fn plan(&mut self, count: u32) -> Result<Option<Vec<String>>, Error> {
        split::plan_ranges(self, count)
    }

    fn select_split(&mut self, split: Option<&str>) -> Result<(), Error> {
        self.split = None;
        let Some(split) = split else { return Ok(()) };

        let range = Range::parse(split)?;
        let column = self.columns()?.into_iter().flatten().find(|column| column.name == range.column);
        let column = column.unwrap_or_else(|| Column::text(&range.column));
        self.split = Some(condition(&column, &range));
        Ok(())
    }

    /// Returns nothing, because connections cannot share a snapshot.
    fn share(&mut self) -> Result<String, Error> {
        Ok(String::new())
    }

    fn join(&mut self, _: &str) -> Result<(), Error> {
        Ok(())
    }

    fn snapshot_id(&mut self) -> Result<Option<String>, Error> {
        self.conn.query_first("SELECT uuid()").map_err(|error| self.failed(&error))
    }

    fn checksum(&mut self, columns: &[Column]) -> Result<Option<String>, Error> {
        let hash = |column| {
            format!("coalesce(md5({}), '')", values::select_expression(column, values::Timestamps::Instants))
        };
        let hashes = columns.iter().map(hash).collect::<Vec<_>>().join(", ");

        // Each row becomes a 64-bit number. Their sum does not depend on the order of the rows.
        let number = format!("cast(conv(left(md5(concat_ws(',', {hashes})), 16), 16, 10) AS unsigned)");
        let query = format!("SELECT concat_ws('/', count(*), sum({number})) FROM {}", self.rows());
        self.conn.query_first(query).map_err(|error| self.failed(&error))
    }
}

fn condition(column: &Column, range: &Range) -> String {
    range.condition(&quoted(&column.name), |value| {
        let mut literal = String::new();
        values::write_literal(column, value, &mut literal);
        literal
    })
}

impl RangeSource for Mysql {
    /// Leaves out enums, which sort by position, fractions, whose literals compare as doubles, and `timestamp`,
    /// which compares in local time.
    fn can_split_by(&self, column: &Column) -> bool {
        use Kind::{Bytes, Char, Date, DateTime, Decimal, Int, Text, Uuid};
        matches!(
            column.kind,
            Int(_) | Decimal(Some((_, 0))) | Text(Some(_)) | Char(_) | Bytes | Date | DateTime(_) | Uuid
        )
    }

    fn value_at(&mut self, column: &Column, range: &Range, offset: u64) -> Result<Option<String>, Error> {
        let value = values::select_expression(column, values::Timestamps::Utc);
        let name = quoted(&column.name);
        let table = self.name();
        let condition = condition(column, range);
        let query =
            format!("SELECT {value} FROM {table} WHERE {condition} ORDER BY {name} LIMIT 1 OFFSET {offset}");

        let bytes = self.conn.query_first(query).map_err(|error| self.failed(&error))?;
        bytes.map(|bytes| values::read(column, bytes)).transpose().map_err(|cause| {
            Error::new(error::Kind::Rejected, format!("cannot split {}: {cause}", self.display_name))
        })
    }
}

impl Mysql {
    /// Evaluates a call to a function of named locks, whose parameter is the name.
    fn call_lock(&mut self, call: &str, name: &str) -> Result<Option<u64>, Error> {
        // The name of a lock can have at most 64 characters.
        let digest = blake3::hash((self.name() + name).as_bytes()).to_hex();
        let name = format!("berth {}", &digest[..32]);

        let result = self.conn.exec_first::<Option<u64>, _, _>(format!("SELECT {call}"), (name,));
        result.map(Option::flatten).map_err(|error| self.failed(&error))
    }
}

impl Staging for Mysql {
    fn try_lock(&mut self, name: &str) -> Result<bool, Error> {
        Ok(self.call_lock("get_lock(?, 0)", name)? == Some(1))
    }

    fn unlock(&mut self, name: &str) -> Result<(), Error> {
        self.call_lock("release_lock(?)", name).map(drop)
    }

    fn disconnect_holder(&mut self, name: &str) -> Result<(), Error> {
        let Some(holder) = self.call_lock("is_used_lock(?)", name)? else { return Ok(()) };
        self.conn.query_drop(format!("KILL CONNECTION {holder}")).map_err(|error| self.failed(&error))
    }

    fn records(&mut self, table: &str, prefix: &str) -> Result<BTreeMap<String, String>, Error> {
        let query = format!("SELECT name, value FROM {} WHERE {RECORDS}", self.qualified(CHECKPOINTS_TABLE));
        match self.conn.exec(query, (table, prefix, prefix)).map_err(|error| self.failed(&error)) {
            Err(error) if matches!(error.kind, error::Kind::NotFound | error::Kind::AccessDenied) => {
                Ok(BTreeMap::new())
            }
            records => Ok(records?.into_iter().collect()),
        }
    }

    fn read_only_records(&mut self, table: &str) -> Result<Vec<String>, Error> {
        let checks = sql::privilege_checks(&self.qualified(CHECKPOINTS_TABLE));
        match checks.iter().try_for_each(|statement| self.execute(statement)) {
            Err(error) if error.kind == error::Kind::AccessDenied => {
                Ok(self.records(table, "")?.into_keys().collect())
            }
            Err(error) if error.kind != error::Kind::NotFound => Err(error),
            _ => Ok(Vec::new()),
        }
    }

    fn create_records(&mut self) -> Result<(), Error> {
        let records = self.qualified(CHECKPOINTS_TABLE);
        self.ensure_table(
            &records,
            "destination varchar(64), name varchar(64), value longtext NOT NULL, PRIMARY KEY (destination, name)",
        )?;

        sql::privilege_checks(&records).iter().try_for_each(|statement| self.execute(statement))
    }

    fn put_record(&mut self, table: &str, name: &str, value: &str) -> Result<(), Error> {
        let records = self.qualified(CHECKPOINTS_TABLE);
        let statement = format!("INSERT INTO {records} VALUES (?, ?, ?) ON DUPLICATE KEY UPDATE value = ?");
        self.conn.exec_drop(statement, (table, name, value, value)).map_err(|error| self.failed(&error))
    }

    fn delete_records(&mut self, table: &str, prefix: &str) -> Result<(), Error> {
        // Deleting a range would take a gap lock, which blocks the loads of other tables until the commit.
        let mut values: Vec<String> = self.records(table, prefix)?.into_keys().collect();
        if values.is_empty() {
            return Ok(());
        }

        let records = self.qualified(CHECKPOINTS_TABLE);
        let names = vec!["?"; values.len()].join(", ");
        values.push(table.to_owned());
        let statement = format!("DELETE FROM {records} WHERE name IN ({names}) AND destination = ?");
        self.conn.exec_drop(statement, values).map_err(|error| self.failed(&error))
    }

    fn create_staging(&mut self, name: &str, columns: &[Column]) -> Result<(), Error> {
        let all = self.columns()?.unwrap_or_default();
        let (mut staged, omitted): (Vec<Column>, Vec<Column>) =
            all.into_iter().partition(|own| columns.iter().any(|column| column.name == own.name));

        // Some servers require a primary key, but a part of one would not be unique.
        if !column::primary_key(&omitted).is_empty() {
            for column in &mut staged {
                column.key_position = None;
            }
        }

        let declared = column::table_definition(&staged, quoted, |column| self.column_definition(column));
        self.ensure_table(&self.qualified(name), &declared)
    }

    fn drop_staging(&mut self, name: &str) -> Result<(), Error> {
        self.execute(&format!("DROP TABLE IF EXISTS {}", self.qualified(name)))
    }

    fn import_staged(&mut self, names: &[String], options: &mut Import) -> Result<u64, Error> {
        import::import_staged(self, names, options)
    }
}
