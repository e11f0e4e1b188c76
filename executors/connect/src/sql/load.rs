//! Loads a table: the rows go to a temporary table, and one transaction publishes them.
//!
//! Databases round, pad and replace characters without an error. Each frame of rows is therefore read back from the
//! temporary table, and a row that has changed is rejected.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use berth_connector::{Column, Commit, Error, ErrorKind, Mode, Rejection, Row, Type};

use super::catalog::{self, Field, Generated, Table, TableName};
use super::dialect::Dialect;
use super::value::{self, Value};
use super::{Database, checkpoints, join, read, unexpected};
use crate::server::{self, Load, Result};
use crate::text;

/// The fields of a destination that receive the columns of a load.
struct Target {
    /// `None` if the load creates the table.
    table: Option<Table>,
    /// One for each column.
    fields: Vec<Field>,
    /// The fields that an existing table lacks.
    added: Vec<Field>,
    /// The table has a primary key, and the load has all of its columns.
    has_key: bool,
}

impl Target {
    fn find<D: Dialect>(
        database: &Database<D>,
        name: &TableName,
        columns: &[Column],
        types: &BTreeMap<String, String>,
    ) -> Result<Target> {
        let table = database.table(name)?;
        if table.as_ref().is_some_and(|table| table.is_view) {
            return Err(Error::invalid(format!("{name} is a view; write to a table")));
        }
        let existing = table.as_ref().map(|table| database.fields(table)).transpose()?.unwrap_or_default();
        let (mut fields, mut added) = (Vec::new(), Vec::new());
        for column in columns {
            let native = types.get(&column.name).map(String::as_str);
            let field = match catalog::find::<D>(&existing, &column.name) {
                Some(field) => native
                    .map_or(Ok(()), |native| ensure_declared::<D>(field, native))
                    .map(|()| field.clone())?,
                None if table.is_none() => Field::for_column::<D>(column, native),
                None => {
                    let optional = Column { required: false, key: None, ..column.clone() };
                    let field = Field::for_column::<D>(&optional, native);
                    added.push(field.clone());
                    field
                }
            };
            ensure_writable(&field)?;
            fields.push(field);
        }
        let key_width = catalog::primary_key(&fields).len();
        let has_key = key_width > 0 && key_width >= catalog::primary_key(&existing).len();
        if !has_key {
            fields.iter_mut().for_each(|field| field.key = None);
        }
        Ok(Target { table, fields, added, has_key })
    }

    fn identity(&self) -> Option<&Field> {
        self.fields.iter().find(|field| field.generated == Some(Generated::Identity))
    }

    fn ensure_mergeable(&self) -> Result<()> {
        let problem = match self.identity().filter(|field| field.key.is_none()) {
            _ if !self.has_key => "a primary key, and all of its columns; add them".to_owned(),
            Some(field) => format!("updating the identity column `{}`; `drop` it", field.name),
            None => return Ok(()),
        };
        Err(Error::invalid(format!("`rows: merge` requires {problem}, or use `rows: replace`")))
    }

    fn ensure_replaceable<D: Dialect>(&self, database: &Database<D>) -> Result<()> {
        let Some(table) = &self.table else { return Ok(()) };
        let rows = database.session.rows(D::CATALOG.cascades, &table.name.parameters())?;
        let Some(other) = rows.into_iter().flatten().flatten().next() else { return Ok(()) };
        let cause = format!("deleting the old rows would change `{other}` through its foreign key");
        Err(Error::invalid(format!("{cause}; use `rows: merge`")))
    }
}

/// Fails if `types` contradicts an existing field.
fn ensure_declared<D: Dialect>(field: &Field, native: &str) -> Result<()> {
    let declared = Field::new::<D>(field.name.clone(), native);
    // The kind of other types includes their size, however they are spelled.
    let size = |field: &Field| {
        let has_length = matches!(field.kind, Some(Type::Text | Type::Bytes));
        has_length.then(|| (field.native.base.clone(), field.native.argument(0, 1_u32)))
    };
    if declared.kind == field.kind && size(&declared) == size(field) {
        return Ok(());
    }
    let cause = format!("column `{}` exists as {}, not {native}", field.name, field.native.text);
    Err(Error::invalid(format!("{cause}; alter the table, or change `types`")))
}

fn ensure_writable(field: &Field) -> Result<()> {
    let problem = match (field.kind, field.generated) {
        (None, _) => format!("has the unsupported type `{}`; change the type, or", field.native),
        (_, Some(Generated::Computed)) => "is computed by the database;".to_owned(),
        _ => return Ok(()),
    };
    Err(Error::invalid(format!("column `{}` {problem} `drop` the column", field.name)))
}

/// Returns the columns with the types in which the table stores them, or would.
pub(super) fn map<D: Dialect>(
    database: &Database<D>,
    name: &TableName,
    columns: &[Column],
    types: &BTreeMap<String, String>,
) -> Result<Vec<Column>> {
    let fields = Target::find(database, name, columns, types)?.fields;
    let mapped = columns.iter().zip(fields).map(|(column, field)| {
        let stored = Column { name: column.name.clone(), ..field.to_column::<D>() };
        // JSON is usually stored as text. An array must arrive there as JSON too.
        if (column.kind, stored.kind) == (Type::Json, Type::Text) {
            Column { kind: Type::Json, ..stored }
        } else {
            stored
        }
    });
    Ok(mapped.collect())
}

/// A row of the staging table.
struct StagedRow {
    /// The position in its frame.
    index: usize,
    /// The normalized values of [`Staged::fields`].
    values: Row,
    parameters: Vec<Value>,
}

/// A load whose rows are in a staging table.
pub(super) struct Staged<D: Dialect> {
    database: Database<D>,
    name: TableName,
    target: Target,
    mode: Mode,
    staging: String,
    /// The fields of the staging table: the row's number, and then the target's in the order of `positions`.
    fields: Vec<Field>,
    /// The position in a received row of each of these but the first.
    positions: Vec<usize>,
    /// The number of the next frame's first row.
    next_number: usize,
}

impl<D: Dialect> Staged<D> {
    pub(super) fn start(
        database: Database<D>,
        name: TableName,
        columns: &[Column],
        mode: Mode,
    ) -> Result<Self> {
        let target = Target::find(&database, &name, columns, &BTreeMap::new())?;
        match mode {
            Mode::Replace => target.ensure_replaceable(&database)?,
            Mode::Merge => target.ensure_mergeable()?,
            Mode::Append => {}
        }
        let mut positions: Vec<usize> = (0..target.fields.len()).collect();
        positions.sort_by_key(|&position| D::is_bound_last(&target.fields[position]));
        let number =
            Field::for_column::<D>(&Column { required: true, ..Column::new("berth_row", Type::Int64) }, None);
        let primary_key = number.quoted();
        let fields: Vec<_> = [number]
            .into_iter()
            .chain(positions.iter().map(|&position| target.fields[position].clone()))
            .collect();

        let definition =
            format!("{}, PRIMARY KEY ({primary_key})", catalog::definitions::<D>(&fields, "UNIQUE"));
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(format!("{name} {definition}"));
        let (staging, create) = D::staging_table(&definition, hash);
        database.create_if_absent(&create)?;
        Ok(Staged { database, name, target, mode, staging, fields, positions, next_number: 0 })
    }

    /// Returns the row's parameters, or why it is rejected.
    fn encode(&self, index: usize, row: &Row) -> Result<StagedRow, String> {
        let number = (self.next_number + index).to_string();
        let received = self.positions.iter().map(|&position| row[position].as_deref());
        let mut staged = StagedRow { index, values: Vec::new(), parameters: Vec::new() };
        for (field, value) in self.fields.iter().zip([Some(number.as_str())].into_iter().chain(received)) {
            let unfit = |value| text::unfit(&field.name, value, &field.native.text);
            let value =
                value.map(|value| value::normalize(field, value).ok_or_else(|| unfit(value))).transpose()?;
            let parameter = Value::of(field, value.as_deref());
            if let Some(reason) = D::refuse(&parameter) {
                return Err(format!("column `{}` has {reason}, or skip its row with `bad_rows`", field.name));
            }
            staged.values.push(value);
            staged.parameters.push(parameter);
        }
        Ok(staged)
    }

    /// Inserts rows. If the database refuses them, bisects to find those that it does not accept.
    fn insert(&self, rows: &[StagedRow], rejected: &mut BTreeMap<usize, String>) -> Result<()> {
        let tuples = (0..if D::BINDS_ARRAYS { 1 } else { rows.len() }).map(|row| {
            let numbered = self.fields.iter().zip(row * self.fields.len() + 1..);
            format!("({})", join(numbered.map(|(field, number)| D::parameter(field, number)), ", "))
        });
        let sql = format!(
            "INSERT INTO {} ({}) VALUES {}",
            self.staging,
            catalog::list(&self.fields),
            join(tuples, ", ")
        );
        let parameters: Vec<_> = rows.iter().map(|row| row.parameters.as_slice()).collect();
        match (self.database.session.modify(&sql, &parameters), rows) {
            (Ok(_), _) => Ok(()),
            (Err(error), _) if error.kind != ErrorKind::Rejected => Err(error),
            (Err(error), [row]) => {
                rejected.insert(row.index, error.message);
                Ok(())
            }
            (Err(_), _) => {
                rows.chunks(rows.len().div_ceil(2)).try_for_each(|half| self.insert(half, rejected))
            }
        }
    }

    /// Reads the inserted rows of a frame back, and deletes and rejects those that have changed.
    fn reject_altered(&self, rows: &[StagedRow], rejected: &mut BTreeMap<usize, String>) -> Result<()> {
        let (session, number) = (&self.database.session, &self.fields[0]);
        let condition = |operator| format!("{} {operator} {}", number.quoted(), D::parameter(number, 1));
        let values = join(self.fields.iter().map(D::select), ", ");
        let sql = format!(
            "SELECT {values} FROM {} s WHERE {} ORDER BY s.{}",
            self.staging,
            condition(">="),
            number.quoted()
        );
        let stored = session.rows(&sql, &[Value::text(self.next_number.to_string())])?;
        let inserted: Vec<_> = rows.iter().filter(|row| !rejected.contains_key(&row.index)).collect();
        if stored.len() != inserted.len() {
            return Err(unexpected(&format!("{} of {} inserted rows", stored.len(), inserted.len())));
        }
        let fields: Vec<_> = self.fields.iter().collect();
        for (row, stored) in inserted.into_iter().zip(stored) {
            let stored = read::decode(&fields, stored)?;
            let mut values = self.fields.iter().zip(&row.values).zip(&stored);
            let Some(reason) = values
                .find_map(|((field, sent), stored)| alteration(field, sent.as_deref(), stored.as_deref()))
            else {
                continue;
            };
            session.modify(
                &format!("DELETE FROM {} WHERE {}", self.staging, condition("=")),
                &[&row.parameters[..1]],
            )?;
            rejected.insert(row.index, reason);
        }
        Ok(())
    }

    /// Creates the table or adds its new columns. Must start the transaction, because Oracle commits here.
    fn define_table(&self) -> Result<Table> {
        let (session, name) = (&self.database.session, &self.name);
        if self.target.table.is_none() {
            let definitions = catalog::definitions::<D>(&self.target.fields, "PRIMARY KEY");
            session.execute(&format!("CREATE TABLE {name} ({definitions})"))?;
        }
        for field in &self.target.added {
            session.execute(&format!("ALTER TABLE {name} ADD {}", field.definition::<D>()))?;
        }
        session.execute(&D::lock(&name.to_string()))?;
        let table = self.database.table(name)?;
        table.filter(|now| self.target.table.as_ref().is_none_or(|before| before.id == now.id)).ok_or_else(
            || {
                Error::new(
                    ErrorKind::Conflict,
                    "the table was dropped during the load; run the transfer again",
                )
            },
        )
    }

    /// Copies the staged rows to the table, of which there are `count`.
    fn publish_rows(&self, count: u64) -> Result<()> {
        let Staged { database: Database { session, .. }, name, staging, .. } = self;
        let fields = &self.target.fields;
        let columns = catalog::list(fields);
        if self.mode == Mode::Replace {
            session.execute(&format!("DELETE FROM {name}"))?;
        }
        if self.mode != Mode::Merge {
            let sql = format!("INSERT INTO {name} ({columns}) SELECT {columns} FROM {staging}");
            return server::ensure_complete(session.modify(&sql, &[&[]])?, count);
        }
        let (key, others): (Vec<_>, Vec<_>) = fields.iter().partition(|field| field.key.is_some());
        let on = join(key.iter().map(|field| format!("d.{0} = s.{0}", field.quoted())), " AND ");
        let set = join(others.iter().map(|field| format!("{0} = s.{0}", field.quoted())), ", ");
        let update =
            if others.is_empty() { String::new() } else { format!(" WHEN MATCHED THEN UPDATE SET {set}") };
        let values = join(fields.iter().map(|field| format!("s.{}", field.quoted())), ", ");
        let insert = format!("WHEN NOT MATCHED THEN INSERT ({columns}) VALUES ({values})");
        let affected = session
            .modify(&format!("MERGE INTO {name} d USING {staging} s ON ({on}){update} {insert}"), &[&[]])?;
        // Without an update, existing rows do not count.
        if others.is_empty() { Ok(()) } else { server::ensure_complete(affected, count) }
    }

    fn allow_identity_values(&self, allow: bool) -> Result<()> {
        let statement =
            self.target.identity().and_then(|_| D::allow_identity_values(&self.name.to_string(), allow));
        statement.map_or(Ok(()), |statement| self.database.session.execute(&statement))
    }
}

/// Returns the reason for rejecting a value, unless it was stored as it was sent.
fn alteration(field: &Field, sent: Option<&str>, stored: Option<&str>) -> Option<String> {
    let is_same =
        sent.zip(stored).map_or(sent == stored, |(sent, stored)| value::is_same(field, sent, stored));
    (!is_same).then(|| {
        let target = format!("{}, which would store `{:.60}`", field.native.text, stored.unwrap_or("NULL"));
        text::unfit(&field.name, sent.unwrap_or("NULL"), &target)
    })
}

impl<D: Dialect> Load for Staged<D> {
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        if rows.iter().any(|row| row.len() != self.positions.len()) {
            return Err(Error::invalid(
                "a row has the wrong number of values; install the same release of both binaries",
            ));
        }
        let (mut encoded, mut rejected) = (Vec::new(), BTreeMap::new());
        for (index, row) in rows.iter().enumerate() {
            match self.encode(index, row) {
                Ok(row) => encoded.push(row),
                Err(reason) => drop(rejected.insert(index, reason)),
            }
        }
        for batch in encoded.chunks(D::rows_per_insert(self.fields.len())) {
            self.insert(batch, &mut rejected)?;
        }
        self.reject_altered(&encoded, &mut rejected)?;
        self.next_number += rows.len();
        Ok(rejected.into_iter().map(|(index, reason)| Rejection { index, reason }).collect())
    }

    fn commit(self: Box<Self>, commit: &Commit) -> Result<()> {
        let database = &self.database;
        server::ensure_complete(database.count(&self.staging)?, commit.rows)?;
        if commit.checkpoints.is_some() {
            checkpoints::prepare(database, &self.name)?;
        }
        database.session.begin()?;
        let table = self.define_table()?;
        match &commit.checkpoints {
            Some(update) => checkpoints::update(database, &table, update)?,
            None if self.mode == Mode::Replace => checkpoints::delete(database, &table)?,
            None => {}
        }
        self.allow_identity_values(true)?;
        self.publish_rows(commit.rows).map_err(|error| match error.kind {
            ErrorKind::Rejected => Error {
                message: format!(
                    "{}. The table refused the load as a whole, so `bad_rows` does not apply",
                    error.message
                ),
                ..error
            },
            _ => error,
        })?;
        self.allow_identity_values(false)?;
        database.session.commit()
    }
}

impl<D: Dialect> Drop for Staged<D> {
    /// The server discards the rows anyway when the session ends, but Oracle keeps the definition.
    fn drop(&mut self) {
        let session = &self.database.session;
        // In Oracle, these statements would commit an open transaction.
        if session.roll_back().is_ok() {
            let _ = ["TRUNCATE", "DROP"]
                .iter()
                .try_for_each(|verb| session.execute(&format!("{verb} TABLE {}", self.staging)));
        }
    }
}
