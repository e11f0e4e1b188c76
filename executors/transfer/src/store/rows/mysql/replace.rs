//! Deletes the rows of a table that is being replaced, without harm to the tables that reference it.
//!
//! The catalog shows only the foreign keys of tables that the account can access, but a deletion cascades along all of
//! them. Unless the account sees every table, the rows whose keys come back are therefore deleted with foreign keys
//! switched off. To the other tables, that is an update. The remaining rows are deleted as usual.

use std::fs::File;
use std::io::{BufReader, Seek, Write};

use mysql::prelude::Queryable;

use super::import::{find_in_catalog, key_condition, list};
use super::{Mysql, quoted, values};
use crate::error::{Error, Kind};
use crate::table::column::{self, Column};
use crate::table::rows::{self, Reader, Row, Rows};
use crate::table::schema::Schema as _;
use crate::table::{Count as _, Deletions, SqlTable as _, Table as _};

/// A query that finds another table with a cascading foreign key to this one.
const CASCADING_TABLE: &str = "SELECT concat(CONSTRAINT_SCHEMA, '.', TABLE_NAME) \
                    FROM information_schema.REFERENTIAL_CONSTRAINTS \
                    WHERE UNIQUE_CONSTRAINT_SCHEMA = ? AND REFERENCED_TABLE_NAME = ? \
                    AND DELETE_RULE IN ('CASCADE', 'SET NULL', 'SET DEFAULT') \
                    AND NOT (CONSTRAINT_SCHEMA = UNIQUE_CONSTRAINT_SCHEMA AND TABLE_NAME = REFERENCED_TABLE_NAME) \
                    LIMIT 1";
/// The size of the rows whose keys one statement names.
const BATCH_BYTES: usize = 1 << 20;
const DUPLICATE_ENTRY: u16 = 1062;

/// The written columns that another table can reference.
pub(super) struct Keys {
    /// What identifies a row: the primary key, or else a unique index.
    identity: Vec<Column>,
    /// The other columns of unique indexes.
    unique: Vec<Column>,
}

/// Fails if a known foreign key would cascade. Returns the keys to spare, if the table may have unknown ones.
pub(super) fn plan(table: &mut Mysql, written: &[Column]) -> Result<Option<Keys>, Error> {
    // A reload has switched foreign keys off.
    if table.is_reloading {
        return Ok(None);
    }
    if let Some(other) = find_in_catalog(table, CASCADING_TABLE)? {
        let why = format!(
            "cannot replace the rows of {}: a cascading foreign key would delete or modify rows in {other}",
            table.display_name
        );
        return Err(Error::new(Kind::Rejected, why));
    }
    if table.has_global_privilege("DELETE")? || !table.has_rows()? {
        return Ok(None);
    }

    let all = table.columns()?.unwrap_or_default();
    let indexes = table.indexes()?;
    let unique = indexes.iter().filter(|index| index.is_unique).map(|index| &index.columns);
    let unique: Vec<Vec<&str>> =
        unique.map(|parts| parts.iter().map(|part| part.name.as_str()).collect()).collect();

    let primary = column::primary_key(&all);
    let identity = if primary.is_empty() { unique.first().cloned().unwrap_or_default() } else { primary };
    let select = |is_wanted: &dyn Fn(&str) -> bool| -> Vec<Column> {
        written.iter().filter(|column| is_wanted(&column.name)).cloned().collect()
    };
    let keys = Keys {
        identity: select(&|name| identity.contains(&name)),
        unique: select(&|name| !identity.contains(&name) && unique.iter().any(|index| index.contains(&name))),
    };

    // If the table generates its keys, none of them comes back.
    Ok((!identity.is_empty() && keys.identity.len() == identity.len()).then_some(keys))
}

/// Deletes the rows that are left, and the progress of the loads that wrote them.
pub(super) fn delete_all(table: &mut Mysql) -> Result<(), Error> {
    table.execute(&format!("DELETE FROM {}", table.name()))?;
    table.forget_progress()
}

impl Keys {
    /// Deletes the rows that have the keys of `rows`, and returns a reader of those rows. The table can take them only
    /// once all old rows are gone, because a unique value may have moved to another key.
    pub(super) fn delete_returning(
        &self,
        table: &mut Mysql,
        columns: &[Column],
        rows: &mut Rows<'_>,
    ) -> Result<Reader<BufReader<File>>, Error> {
        let failed = |error| Error::from_disk("keep the rows in a temporary file", &error);
        let mut file = tempfile::tempfile().map_err(failed)?;
        let position = |key: &Column| columns.iter().position(|column| column.name == key.name);
        let indexes: Vec<usize> = self.identity.iter().chain(&self.unique).filter_map(position).collect();

        while let batch @ [_, ..] = &rows::next_batch(rows, Deletions::STATEMENT_KEYS, BATCH_BYTES)?[..] {
            let mut text = Vec::new();
            batch.iter().for_each(|row| rows::write(&mut text, row.iter().map(Option::as_deref)));
            file.write_all(&text).map_err(failed)?;

            let keys =
                batch.iter().map(|row| indexes.iter().map(|index| row[*index].clone()).collect::<Row>());
            let keys: Vec<Row> = keys.filter(|key| !key[..self.identity.len()].contains(&None)).collect();
            if !keys.is_empty() {
                table.in_zone_of(&self.identity, |table| self.delete_keys(table, &keys))?;
            }
        }

        file.rewind().map_err(failed)?;
        Ok(Reader::new(BufReader::new(file)))
    }

    /// Like [`Keys::delete_returning`], for the rows of a staging table.
    pub(super) fn delete_staged(&self, table: &mut Mysql, staging: &str) -> Result<(), Error> {
        let name = table.name();
        let join = format!(
            "{name} JOIN {} AS a USING ({})",
            table.qualified(staging),
            list(&self.identity, |key| key)
        );
        if !self.unique.is_empty() {
            let changed = list(&self.unique, |column| format!("{name}.{column}"));
            let changed =
                format!("NOT ({changed}) <=> ({})", list(&self.unique, |column| format!("a.{column}")));
            let set = list(&self.unique, |column| format!("{name}.{column} = a.{column}"));
            update_unique(table, &join, &set, &changed)?;
        }
        without_foreign_keys(table, &format!("DELETE {name} FROM {join}"))
    }

    /// Each of the `keys` has the values of `identity`, followed by those of `unique`.
    fn delete_keys(&self, table: &mut Mysql, keys: &[Row]) -> Result<(), Error> {
        let name = table.name();
        let selection = key_condition(&self.identity, keys)?;

        for (index, column) in (self.identity.len()..).zip(&self.unique) {
            let mut value = "CASE".to_owned();
            for key in keys {
                value.push_str(&format!(
                    " WHEN {} THEN ",
                    key_condition(&self.identity, std::slice::from_ref(key))?
                ));
                match &key[index] {
                    Some(text) => values::write_literal(column, text, &mut value),
                    None => value.push_str("NULL"),
                }
            }

            let column = quoted(&column.name);
            let changed = format!("{selection} AND {column} IS NOT NULL AND NOT {column} <=> {value} END");
            update_unique(table, &name, &format!("{column} = {value} END"), &changed)?;
        }
        without_foreign_keys(table, &format!("DELETE FROM {name} WHERE {selection}"))
    }
}

/// Gives rows their new unique values while foreign keys are on, so that the rows that reference an old value follow
/// it, or make the load fail.
fn update_unique(table: &mut Mysql, relation: &str, set: &str, changed: &str) -> Result<(), Error> {
    // An account needs the privilege to update only if a value changes.
    let found = table.conn.query_first::<u8, _>(format!("SELECT 1 FROM {relation} WHERE {changed} LIMIT 1"));
    if found.map_err(|error| table.failed(&error))?.is_none() {
        return Ok(());
    }

    match table.conn.query_drop(format!("UPDATE {relation} SET {set} WHERE {changed}")) {
        // A value has moved to another row, where references will find it.
        Err(mysql::Error::MySqlError(error)) if error.code == DUPLICATE_ENTRY => Ok(()),
        result => result.map_err(|error| table.failed(&error)),
    }
}

fn without_foreign_keys(table: &mut Mysql, statement: &str) -> Result<(), Error> {
    table.execute("SET @berth_checks = @@foreign_key_checks, foreign_key_checks = 0")?;
    let result = table.execute(statement);
    result.and(table.execute("SET foreign_key_checks = @berth_checks"))
}
