//! Deletes the rows of a table that is being replaced, without harm to the tables that reference it.
//!
//! The catalog shows only the foreign keys of tables that the account can access, but a deletion cascades along all of
//! them. Unless the account sees every table, the rows whose keys come back are therefore deleted with foreign keys
//! switched off. To the other tables, that is an update. The remaining rows are deleted as usual.
//!
//! A foreign key can reference any unique index, so each of them is a key here. A row that comes back also keeps its
//! `AUTO_INCREMENT` value, if the load does not write that column.
//!
//! That is not enough if a remaining row may have a referenced value that the source still has. MariaDB reveals whether
//! a hidden cascade exists, though not from which index, and such a load is then refused.

use std::fs::File;
use std::io::{BufReader, Seek, Write};

use mysql::prelude::Queryable;

use super::import::{find_in_catalog, key_condition, list};
use super::{Mysql, quoted, values};
use crate::error::{Error, Kind};
use crate::table::column::{self, Column};
use crate::table::rows::{self, Reader, Row, Rows};
use crate::table::schema::Schema as _;
use crate::table::{Count as _, Deletions, Export, SqlTable as _, Table as _};

/// A query that finds another table with a cascading foreign key to this one.
const CASCADING_TABLE: &str = "SELECT concat(CONSTRAINT_SCHEMA, '.', TABLE_NAME) \
                    FROM information_schema.REFERENTIAL_CONSTRAINTS \
                    WHERE UNIQUE_CONSTRAINT_SCHEMA = ? AND REFERENCED_TABLE_NAME = ? \
                    AND DELETE_RULE IN ('CASCADE', 'SET NULL', 'SET DEFAULT') \
                    AND NOT (CONSTRAINT_SCHEMA = UNIQUE_CONSTRAINT_SCHEMA AND TABLE_NAME = REFERENCED_TABLE_NAME) \
                    LIMIT 1";
const SERIAL_COLUMN: &str = "SELECT COLUMN_NAME FROM information_schema.COLUMNS \
                    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND EXTRA LIKE '%auto_increment%'";
const DELETE_TRIGGER: &str = "SELECT TRIGGER_NAME FROM information_schema.TRIGGERS \
                    WHERE EVENT_OBJECT_SCHEMA = ? AND EVENT_OBJECT_TABLE = ? AND EVENT_MANIPULATION = 'DELETE'";
/// A query for the counters whose sum says how often this session has opened a table.
const OPENED_TABLES: &str =
    "SHOW SESSION STATUS WHERE Variable_name IN ('Table_open_cache_hits', 'Table_open_cache_misses')";
/// The size of the rows whose keys one statement names.
const BATCH_BYTES: usize = 1 << 20;
const DUPLICATE_ENTRY: u16 = 1062;

/// Rows in a temporary file.
pub(super) type Spool = Reader<BufReader<File>>;

/// How to find the old rows that come back.
pub(super) struct Plan {
    written: Vec<Column>,
    /// The key that is tried first: the primary key, if the load writes it.
    first: Key,
    others: Vec<Key>,
    /// The `AUTO_INCREMENT` column, if the load does not write it.
    pub(super) serial: Option<Column>,
    /// Whether a hidden table is known to have a cascading foreign key to this one.
    is_cascading: bool,
    /// If so, the written columns that it may reference although several rows can have the same value.
    shared: Vec<Column>,
}

/// A unique index whose columns are all written.
struct Key {
    identity: Vec<Column>,
    /// The other written columns of unique indexes.
    unique: Vec<Column>,
}

/// Fails if a known foreign key would cascade. Returns the keys to spare, if the table may have unknown ones.
pub(super) fn plan(table: &mut Mysql, written: &[Column]) -> Result<Option<Plan>, Error> {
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

    let is_cascading = has_hidden_cascade(table)?;
    let all = table.columns()?.unwrap_or_default();
    let indexes = table.indexes()?;
    let primary = column::primary_key(&all);
    let mut unique: Vec<Vec<&str>> = vec![primary.clone()];
    for index in indexes.iter().filter(|index| index.is_unique) {
        unique.push(index.columns.iter().map(|part| part.name.as_str()).collect());
    }

    let is_written = |name: &str| written.iter().any(|column| column.name == name);
    let serial = find_in_catalog(table, SERIAL_COLUMN)?.filter(|name| !is_written(name));
    // If a default generates the primary key, none comes back, and its references must not be left dangling.
    let keeps_primary = primary.iter().all(|name| is_written(name) || serial.as_deref() == Some(*name));

    let mut keys = Vec::new();
    for names in unique.iter().filter(|names| !names.is_empty() && names.iter().all(|name| is_written(name)))
    {
        let (identity, mut rest): (Vec<Column>, Vec<Column>) =
            written.iter().cloned().partition(|column| names.contains(&column.name.as_str()));
        rest.retain(|column| unique.iter().any(|other| other.contains(&column.name.as_str())));
        keys.push(Key { identity, unique: rest });
    }
    if keys.is_empty() || !keeps_primary {
        let cause = "the load writes no primary key by which to recognize the rows that stay";
        return if is_cascading { Err(hidden_cascade(table, cause)) } else { Ok(None) };
    }

    // A foreign key can reference the first columns of any index.
    let mut leading: Vec<&str> = primary.first().copied().filter(|_| primary.len() > 1).into_iter().collect();
    for index in indexes.iter().filter(|index| !index.is_unique || index.columns.len() > 1) {
        leading.extend(index.columns.first().map(|part| part.name.as_str()));
    }
    let shared: Vec<Column> = written
        .iter()
        .filter(|column| is_cascading && leading.contains(&column.name.as_str()))
        .cloned()
        .collect();

    // In a new row, NULL stands for the next value.
    let serial = all.iter().find(|column| serial.as_ref() == Some(&column.name));
    let serial = serial.map(|column| Column { is_required: false, key_position: None, ..column.clone() });
    let first = keys.remove(0);
    Ok(Some(Plan { written: written.to_vec(), first, others: keys, serial, is_cascading, shared }))
}

/// Returns `true` if a deletion is known to cascade into another table. Before MariaDB runs a statement, it opens every
/// table that the statement may change, whatever the account can see, and counts that in the session's status.
fn has_hidden_cascade(table: &mut Mysql) -> Result<bool, Error> {
    // The tables that a trigger uses are opened too.
    if !table.is_mariadb || find_in_catalog(table, DELETE_TRIGGER)?.is_some() {
        return Ok(false);
    }

    let own = u64::from(cascades_into_itself(table)?);
    let name = table.name();
    let by_reading = count_opened(table, &format!("SELECT 1 FROM {name} WHERE FALSE"))?;
    let by_deleting = count_opened(table, &format!("DELETE FROM {name} WHERE FALSE"))?;
    Ok(by_deleting > by_reading + own)
}

/// Reads the table's definition, because the catalog hides even its own foreign keys from an account that has rights only
/// on single tables.
fn cascades_into_itself(table: &mut Mysql) -> Result<bool, Error> {
    let query = format!("SHOW CREATE TABLE {}", table.name());
    let found = table.conn.query_first::<(String, Vec<u8>), _>(query);
    let (_, definition) = found.map_err(|error| table.failed(&error))?.unwrap_or_default();

    // How names are quoted depends on the server's settings.
    let unquoted = |text: &str| text.replace(['`', '"'], "");
    let own = format!(" REFERENCES {} (", unquoted(&table.table));
    let cascades = |line: &str| line.contains(" ON DELETE CASCADE") || line.contains(" ON DELETE SET NULL");
    Ok(unquoted(&String::from_utf8_lossy(&definition))
        .lines()
        .any(|line| line.contains(&own) && cascades(line)))
}

/// Returns the number of tables that a statement opens. The lower of two counts leaves out the tables of statistics,
/// which the server reads when a table is not in its cache.
fn count_opened(table: &mut Mysql, statement: &str) -> Result<u64, Error> {
    let total = |table: &mut Mysql| -> Result<u64, Error> {
        let counters = table.conn.query::<(String, u64), _>(OPENED_TABLES);
        Ok(counters.map_err(|error| table.failed(&error))?.into_iter().map(|(_, count)| count).sum())
    };

    let mut lowest = u64::MAX;
    for _ in 0..2 {
        let before = total(table)?;
        table.execute(statement)?;
        lowest = lowest.min(total(table)?.saturating_sub(before));
    }
    Ok(lowest)
}

fn hidden_cascade(table: &Mysql, cause: &str) -> Error {
    let why = format!(
        "cannot replace the rows of {}: a table that this account cannot see has a cascading foreign key to it, and \
         {cause}; use `merge` or `append`, and delete the obsolete rows with SQL",
        table.display_name
    );
    Error::new(Kind::Rejected, why)
}

/// Deletes the rows that are left, and the progress of the loads that wrote them. `has_skipped` says that the source may
/// have keys that the `plan` has not seen.
pub(super) fn delete_all(table: &mut Mysql, plan: Option<&Plan>, has_skipped: bool) -> Result<(), Error> {
    if let Some(plan) = plan
        && has_skipped
        && table.has_rows()?
    {
        plan.ensure_may_skip(table)?;
    }
    table.execute(&format!("DELETE FROM {}", table.name()))?;
    table.forget_progress()
}

impl Plan {
    /// Call this if a bad row may have had the key of an old row that is deleted. Fails if another table would suffer.
    pub(super) fn ensure_may_skip(&self, table: &Mysql) -> Result<(), Error> {
        if self.is_cascading {
            return Err(hidden_cascade(table, "it may reference a row that `bad_rows` skips"));
        }
        Ok(())
    }

    /// Deletes the rows that have a key of `rows`, and returns `rows` again, each followed by the value of the `serial`
    /// column if there is one. The table can take them only once all old rows are gone, because a unique value may have
    /// moved to another key.
    pub(super) fn delete_returning(&self, table: &mut Mysql, rows: &mut Rows<'_>) -> Result<Spool, Error> {
        let mut spool = spool_batches(rows, &mut |batch| {
            if self.serial.is_some() {
                batch.iter_mut().for_each(|row| row.push(None));
            }
            self.spare(table, &self.first, batch, false)
        })?;

        for key in &self.others {
            if !table.has_rows()? {
                break;
            }
            let mut earlier = spool;
            let mut next = || earlier.next().map_err(Error::from_read);
            spool = spool_batches(&mut next, &mut |batch| self.spare(table, key, batch, true))?;
        }

        if self.shared.is_empty() || !table.has_rows()? {
            return Ok(spool);
        }
        let mut next = || spool.next().map_err(Error::from_read);
        spool_batches(&mut next, &mut |batch| self.ensure_unshared(table, batch))
    }

    /// Fails if one of the remaining rows has a value of a `shared` column that is in `batch`. Its deletion would
    /// cascade, even though another row has that value.
    fn ensure_unshared(&self, table: &mut Mysql, batch: &[Row]) -> Result<(), Error> {
        let name = table.name();
        for (index, column) in self.written.iter().enumerate() {
            if self.shared.iter().all(|shared| shared.name != column.name) {
                continue;
            }
            let keys: Vec<Row> =
                batch.iter().filter(|row| row[index].is_some()).map(|row| vec![row[index].clone()]).collect();
            if keys.is_empty() {
                continue;
            }

            let columns = std::slice::from_ref(column);
            let condition = key_condition(columns, &keys)?;
            if table.in_zone_of(columns, |table| has_match(table, &name, &condition))? {
                let cause = format!(
                    "it may reference a value of `{}` that both a deleted and a new row have",
                    column.name
                );
                return Err(hidden_cascade(table, &cause));
            }
        }
        Ok(())
    }

    /// Like [`Plan::delete_returning`], for the rows of staging tables. Returns `None` if they can be copied from there.
    pub(super) fn delete_staged(&self, table: &mut Mysql, names: &[String]) -> Result<Option<Spool>, Error> {
        let mut is_plain = self.serial.is_none() && self.shared.is_empty();
        for key in std::iter::once(&self.first).chain(&self.others) {
            for staging in names {
                is_plain = is_plain && !key.has_changes(table, staging)?;
            }
        }

        if !is_plain {
            let mut staged = self.read_staged(table, names)?;
            return self.delete_returning(table, &mut || staged.next().map_err(Error::from_read)).map(Some);
        }

        for staging in names {
            let statement = format!("DELETE {} FROM {}", table.name(), self.first.join(table, staging));
            without_foreign_keys(table, &statement)?;
        }
        Ok(None)
    }

    /// Returns the rows of staging tables, with their values in the order of the written columns.
    fn read_staged(&self, table: &mut Mysql, names: &[String]) -> Result<Spool, Error> {
        let own_name = table.table.clone();
        let mut file = tempfile::tempfile().map_err(spool_failed)?;

        for staging in names {
            let mut exported = tempfile::tempfile().map_err(spool_failed)?;
            table.switch_to(staging)?;
            let result = table.export(&Export::default(), &mut exported);
            table.switch_to(&own_name)?;
            result?;

            let mut exported = rewound(exported)?;
            let header = exported.read_header().map_err(Error::from_read)?;
            let position = |column: &Column| header.iter().position(|name| *name == column.name);
            let indexes: Vec<usize> = self.written.iter().filter_map(position).collect();
            rows::in_batches(&mut || exported.next_checked().map_err(Error::from_read), |batch| {
                let mut text = Vec::new();
                for row in batch {
                    rows::write(&mut text, indexes.iter().map(|index| row[*index].as_deref()));
                }
                file.write_all(&text).map(|()| 0).map_err(spool_failed)
            })?;
        }
        rewound(file)
    }

    /// Keeps the references to those values of `key` that are in `batch` from being deleted. `is_leftover` says that the
    /// table has only rows whose first key does not come back.
    fn spare(&self, table: &mut Mysql, key: &Key, batch: &mut [Row], is_leftover: bool) -> Result<(), Error> {
        let columns = [key.identity.clone(), key.unique.clone()].concat();
        let position = |wanted: &Column| self.written.iter().position(|column| column.name == wanted.name);
        let indexes: Vec<usize> = columns.iter().filter_map(position).collect();
        let values_of = |row: &Row| indexes.iter().map(|index| row[*index].clone()).collect::<Row>();

        let has_key = |row: &Row| indexes[..key.identity.len()].iter().all(|index| row[*index].is_some());
        let mut batch: Vec<&mut Row> = batch.iter_mut().filter(|row| has_key(row)).collect();
        let mut keys: Vec<Row> = batch.iter().map(|row| values_of(row)).collect();
        let nullable = key.identity.iter().find(|column| is_leftover && !column.is_required);

        table.in_zone_of(&columns, |table| {
            if is_leftover || self.serial.is_some() {
                let serial = self.serial.as_ref().filter(|_| nullable.is_none());
                let found = find_keys(table, &key.identity, &keys, serial)?;
                keys = found.iter().map(|(number, _)| keys[*number].clone()).collect();

                for (number, value) in found.into_iter().filter(|(_, value)| value.is_some()) {
                    let Some(kept) = batch[number].last_mut() else { continue };
                    if std::mem::replace(kept, value).is_some() {
                        return Err(fused_rows(table, key));
                    }
                }
            }

            if keys.is_empty() {
                return Ok(());
            }
            let Some(nullable) = nullable else { return key.delete(table, &keys) };

            // Without this key, the row can be deleted as usual, which affects only the references to its other keys.
            let selection = key_condition(&key.identity, &keys)?;
            let name = table.name();
            without_foreign_keys(
                table,
                &format!("UPDATE {name} SET {} = NULL WHERE {selection}", quoted(&nullable.name)),
            )
        })
    }
}

impl Key {
    fn join(&self, table: &Mysql, staging: &str) -> String {
        let identity = list(&self.identity, |name| name);
        format!("{} JOIN {} AS a USING ({identity})", table.name(), table.qualified(staging))
    }

    /// Returns `true` if a staged row has the key of an old row, but other unique values.
    fn has_changes(&self, table: &mut Mysql, staging: &str) -> Result<bool, Error> {
        if self.unique.is_empty() {
            return Ok(false);
        }

        let name = table.name();
        let old = list(&self.unique, |column| format!("{name}.{column}"));
        let new = list(&self.unique, |column| format!("a.{column}"));
        let join = self.join(table, staging);
        has_match(table, &join, &format!("NOT ({old}) <=> ({new})"))
    }

    /// Deletes rows without affecting other tables. Each of the `keys` has the values of `identity`, followed by the
    /// new ones of `unique`.
    fn delete(&self, table: &mut Mysql, keys: &[Row]) -> Result<(), Error> {
        for (index, column) in (self.identity.len()..).zip(&self.unique) {
            if self.try_update(table, column, index, keys)? {
                continue;
            }

            // A value that another row has is moving, and references will find it. The others must still be followed.
            let new: Vec<Row> = keys.iter().map(|key| vec![key[index].clone()]).collect();
            let taken = find_keys(table, std::slice::from_ref(column), &new, None)?;
            let is_free = |key: &&Row| taken.iter().all(|(number, _)| keys[*number][index] != key[index]);
            let free: Vec<Row> = keys.iter().filter(is_free).cloned().collect();
            if !free.is_empty() {
                self.try_update(table, column, index, &free)?;
            }
        }

        let statement =
            format!("DELETE FROM {} WHERE {}", table.name(), key_condition(&self.identity, keys)?);
        without_foreign_keys(table, &statement)
    }

    /// Sets a unique column to the value at `index` of each key while foreign keys are on, so that the rows that reference
    /// an old value follow it, or make the load fail. Returns `false` if a value is a duplicate, and nothing has changed.
    fn try_update(
        &self,
        table: &mut Mysql,
        column: &Column,
        index: usize,
        keys: &[Row],
    ) -> Result<bool, Error> {
        let name = quoted(&column.name);
        let mut new = String::new();
        let mut is_same = String::new();
        for key in keys {
            let mut value = String::new();
            match &key[index] {
                Some(text) => values::write_literal(column, text, &mut value),
                None => value.push_str("NULL"),
            }

            // Unlike the result of a `CASE`, a literal can be compared with a column of any character set.
            let condition = key_condition(&self.identity, std::slice::from_ref(key))?;
            new.push_str(&format!(" WHEN {condition} THEN {value}"));
            is_same.push_str(&format!(" WHEN {condition} THEN {name} <=> {value}"));
        }

        // An account needs the privilege to update only if a value changes.
        let relation = table.name();
        let selection = key_condition(&self.identity, keys)?;
        let changed = format!("{selection} AND {name} IS NOT NULL AND NOT CASE{is_same} END");
        if !has_match(table, &relation, &changed)? {
            return Ok(true);
        }

        match table.conn.query_drop(format!("UPDATE {relation} SET {name} = CASE{new} END WHERE {changed}")) {
            Err(mysql::Error::MySqlError(error)) if error.code == DUPLICATE_ENTRY => Ok(false),
            result => result.map(|()| true).map_err(|error| table.failed(&error)),
        }
    }
}

/// Returns the numbers of the `keys` that the table has, each with its row's value of `selected`. The server compares
/// them, because it applies the collations.
fn find_keys(
    table: &mut Mysql,
    columns: &[Column],
    keys: &[Row],
    selected: Option<&Column>,
) -> Result<Vec<(usize, Option<String>)>, Error> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }

    let mut cases = String::new();
    for (number, key) in keys.iter().enumerate() {
        cases
            .push_str(&format!(" WHEN {} THEN {number}", key_condition(columns, std::slice::from_ref(key))?));
    }

    let selected = selected.map_or("NULL".to_owned(), |column| quoted(&column.name));
    let selection = key_condition(columns, keys)?;
    let query =
        format!("SELECT DISTINCT CASE{cases} END, {selected} FROM {} WHERE {selection}", table.name());
    let found = table.conn.query::<(Option<usize>, Option<String>), _>(query);
    let found = found.map_err(|error| table.failed(&error))?.into_iter();
    Ok(found
        .filter_map(|(number, value)| Some((number.filter(|number| *number < keys.len())?, value)))
        .collect())
}

fn has_match(table: &mut Mysql, relation: &str, condition: &str) -> Result<bool, Error> {
    let found =
        table.conn.query_first::<u8, _>(format!("SELECT 1 FROM {relation} WHERE {condition} LIMIT 1"));
    Ok(found.map_err(|error| table.failed(&error))?.is_some())
}

fn fused_rows(table: &Mysql, key: &Key) -> Error {
    let names = list(&key.identity, |name| name);
    let cause = format!(
        "a row takes {names} from one old row and another key from a second, and tables that this account cannot see \
         may reference both; delete one of them first"
    );
    Error::new(Kind::Rejected, format!("cannot replace the rows of {}: {cause}", table.display_name))
}

/// Passes each batch of `rows` to `visit`, and returns the rows as it has left them.
fn spool_batches(
    rows: &mut Rows<'_>,
    visit: &mut dyn FnMut(&mut [Row]) -> Result<(), Error>,
) -> Result<Spool, Error> {
    let mut file = tempfile::tempfile().map_err(spool_failed)?;
    loop {
        let mut batch = rows::next_batch(rows, Deletions::STATEMENT_KEYS, BATCH_BYTES)?;
        if batch.is_empty() {
            return rewound(file);
        }
        visit(&mut batch)?;

        let mut text = Vec::new();
        batch.iter().for_each(|row| rows::write(&mut text, row.iter().map(Option::as_deref)));
        file.write_all(&text).map_err(spool_failed)?;
    }
}

fn rewound(mut file: File) -> Result<Spool, Error> {
    file.rewind().map_err(spool_failed)?;
    Ok(Reader::new(BufReader::new(file)))
}

fn spool_failed(error: std::io::Error) -> Error {
    Error::from_disk("keep the rows in a temporary file", &error)
}

fn without_foreign_keys(table: &mut Mysql, statement: &str) -> Result<(), Error> {
    table.execute("SET @berth_checks = @@foreign_key_checks, foreign_key_checks = 0")?;
    let result = table.execute(statement);
    result.and(table.execute("SET foreign_key_checks = @berth_checks"))
}
