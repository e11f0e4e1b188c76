//! Loads a table: the rows go to a staging table, and one transaction publishes them.
//!
//! This serves Oracle and SQL Server, whose differences are in the dialect `D`. A `Column` describes incoming
//! values, and a `Field` is the database's column that receives them.
//!
//! 1. `Staged::start` matches columns to fields, and creates the temporary staging table.
//! 2. `add` fills it, and rejects bad rows individually. The destination is not touched yet.
//! 3. `commit` creates or extends the destination, locks it, and replaces, appends or merges the rows. The
//!    same transaction updates the checkpoints, in which an incremental transfer records how far it has got.

use std::collections::BTreeMap;

use berth_connector::{Column, Commit, Error, ErrorKind, Mode, Rejection, Row, Type};

use super::catalog::{self, Field, Generated, Table, TableName};
use super::dialect::Dialect;
use super::staging::Staging;
use super::{Database, checkpoints, join};
use crate::server::{self, Load, Result};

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

        let existing = match &table {
            Some(table) => database.fields(table)?,
            None => Vec::new(),
        };
        let mut fields = Vec::new();
        let mut added = Vec::new();
        for column in columns {
            let native = types.get(&column.name).map(String::as_str);
            let field = match catalog::find::<D>(&existing, &column.name) {
                Some(field) => {
                    if let Some(native) = native {
                        ensure_declared::<D>(field, native)?;
                    }
                    field.clone()
                }
                None if table.is_none() => Field::for_column::<D>(column, native),
                None => {
                    // A column that is added to an existing table must allow NULL for the existing rows.
                    let optional = Column { required: false, key: None, ..column.clone() };
                    let field = Field::for_column::<D>(&optional, native);
                    added.push(field.clone());
                    field
                }
            };
            ensure_writable(&field)?;
            fields.push(field);
        }

        // A part of the primary key does not identify a row, so it is treated as no key at all.
        let key_width = catalog::primary_key(&fields).len();
        let has_key = key_width > 0 && key_width >= catalog::primary_key(&existing).len();
        if !has_key {
            fields.iter_mut().for_each(|field| field.key = None);
        }
        Ok(Target { table, fields, added, has_key })
    }

    /// Returns the fields of the key, in the order of the columns.
    fn key(&self) -> impl Iterator<Item = &Field> {
        self.fields.iter().filter(|field| field.key.is_some())
    }

    fn identity(&self) -> Option<&Field> {
        self.fields.iter().find(|field| field.generated == Some(Generated::Identity))
    }

    fn ensure_mergeable(&self) -> Result<()> {
        let problem = if !self.has_key {
            "a primary key, and all of its columns; add them".to_owned()
        } else if let Some(field) = self.identity().filter(|field| field.key.is_none()) {
            format!("updating the identity column `{}`; `drop` it", field.name)
        } else {
            return Ok(());
        };
        Err(Error::invalid(format!("`rows.mode: merge` requires {problem}, or use `rows.mode: replace`")))
    }

    fn ensure_replaceable<D: Dialect>(&self, database: &Database<D>) -> Result<()> {
        let Some(table) = &self.table else { return Ok(()) };
        let rows = database.session.rows(D::CATALOG.cascades, &table.name.parameters())?;
        let Some(other) = rows.into_iter().flatten().flatten().next() else { return Ok(()) };
        let cause = format!("deleting the old rows would change `{other}` through its foreign key");
        Err(Error::invalid(format!("{cause}; use `rows.mode: merge`")))
    }
}

/// Fails if `types` contradicts an existing field.
fn ensure_declared<D: Dialect>(field: &Field, native: &str) -> Result<()> {
    let declared = Field::new::<D>(field.name.clone(), native);
    // Only text and bytes need their lengths compared. The kind of any other type includes its size.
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
        // JSON that is stored in a text column keeps the type JSON, so that the transfer sends arrays in JSON
        // syntax.
        if (column.kind, stored.kind) == (Type::Json, Type::Text) {
            Column { kind: Type::Json, ..stored }
        } else {
            stored
        }
    });
    Ok(mapped.collect())
}

/// A load whose rows are in a staging table.
pub(super) struct Staged<D: Dialect> {
    database: Database<D>,
    name: TableName,
    target: Target,
    mode: Mode,
    rows: Staging<D>,
    /// The keys that a merge deletes, once there are any.
    deletions: Option<Staging<D>>,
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

        let rows = Staging::create(&database, &format!("rows of {name}"), &target.fields)?;
        Ok(Staged { database, name, target, mode, rows, deletions: None })
    }

    /// Creates the table or adds its new columns, locks it, and checks that it was not replaced during the
    /// load.
    ///
    /// This must be the first step of the transaction, because DDL in Oracle commits everything before it.
    fn define_table(&self) -> Result<Table> {
        let session = &self.database.session;
        let name = &self.name;
        if self.target.table.is_none() {
            let definitions = catalog::definitions::<D>(&self.target.fields, "PRIMARY KEY");
            session.execute(&format!("CREATE TABLE {name} ({definitions})"))?;
        }
        for field in &self.target.added {
            session.execute(&format!("ALTER TABLE {name} ADD {}", field.definition::<D>()))?;
        }

        session.execute(&D::lock(&name.to_string()))?;
        match self.database.table(name)? {
            Some(now) if self.target.table.as_ref().is_none_or(|before| before.id == now.id) => Ok(now),
            _ => Err(Error::new(
                ErrorKind::Conflict,
                "the table was dropped during the load; run the transfer again",
            )),
        }
    }

    /// Copies the staged rows to the table, of which there are `count`.
    fn publish_rows(&self, count: u64) -> Result<()> {
        let session = &self.database.session;
        let name = &self.name;
        match self.mode {
            Mode::Merge => return self.merge_rows(count),
            Mode::Replace => session.execute(&format!("DELETE FROM {name}"))?,
            Mode::Append => {}
        }

        let columns = catalog::list(&self.target.fields);
        let sql = format!("INSERT INTO {name} ({columns}) SELECT {columns} FROM {}", self.rows.name);
        server::ensure_complete(session.modify(&sql, &[&[]])?, count)
    }

    /// Applies the staged deletions, and then updates or inserts the `count` staged rows.
    fn merge_rows(&self, count: u64) -> Result<()> {
        let session = &self.database.session;
        let name = &self.name;
        let staging = &self.rows.name;
        let fields = &self.target.fields;
        let columns = catalog::list(fields);

        let same_key = |table: &str, other: &str| {
            join(self.target.key().map(|field| format!("{table}.{0} = {other}.{0}", field.quoted())), " AND ")
        };
        if let Some(Staging { name: keys, .. }) = &self.deletions {
            let on = same_key(&catalog::quote(&name.name), keys);
            session.execute(&format!("DELETE FROM {name} WHERE EXISTS (SELECT 1 FROM {keys} WHERE {on})"))?;
        }

        let on = same_key("d", "s");
        let others: Vec<_> = fields.iter().filter(|field| field.key.is_none()).collect();
        let set = join(others.iter().map(|field| format!("{0} = s.{0}", field.quoted())), ", ");
        let update =
            if others.is_empty() { String::new() } else { format!(" WHEN MATCHED THEN UPDATE SET {set}") };
        let values = join(fields.iter().map(|field| format!("s.{}", field.quoted())), ", ");
        let insert = format!("WHEN NOT MATCHED THEN INSERT ({columns}) VALUES ({values})");

        let affected = session
            .modify(&format!("MERGE INTO {name} d USING {staging} s ON ({on}){update} {insert}"), &[&[]])?;

        // If all columns belong to the key, the statement has no `UPDATE` clause. `affected` then excludes
        // the rows that already existed, and cannot be compared with `count`.
        if others.is_empty() { Ok(()) } else { server::ensure_complete(affected, count) }
    }

    fn allow_identity_values(&self, allow: bool) -> Result<()> {
        if self.target.identity().is_none() {
            return Ok(());
        }

        let Some(statement) = D::allow_identity_values(&self.name.to_string(), allow) else { return Ok(()) };
        self.database.session.execute(&statement)
    }
}

impl<D: Dialect> Load for Staged<D> {
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        self.rows.add(rows)
    }

    fn delete(&mut self, keys: &[Row]) -> Result<()> {
        let deletions = match &mut self.deletions {
            Some(deletions) => deletions,
            absent => {
                // This staging table has no unique key, because a key may be deleted twice.
                let fields: Vec<_> =
                    self.target.key().map(|field| Field { key: None, ..field.clone() }).collect();
                absent.insert(Staging::create(
                    &self.database,
                    &format!("deletions of {}", self.name),
                    &fields,
                )?)
            }
        };

        let Some(rejection) = deletions.add(keys)?.pop() else { return Ok(()) };
        Err(Error::new(ErrorKind::Rejected, format!("cannot delete a key: {}", rejection.reason)))
    }

    fn commit(self: Box<Self>, commit: &Commit) -> Result<()> {
        let database = &self.database;
        server::ensure_complete(database.count(&self.rows.name)?, commit.rows)?;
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
