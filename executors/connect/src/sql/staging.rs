//! The temporary table that holds the rows of a load.
//!
//! Databases round, pad and replace characters without an error. Each frame of rows is therefore read back, and a row
//! that has changed is rejected.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use berth_connector::{Column, Error, ErrorKind, Rejection, Row, Type};

use super::catalog::{self, Field};
use super::dialect::Dialect;
use super::value::{self, Value};
use super::{Database, join, read, unexpected};
use crate::server::Result;
use crate::text;

/// A row of the staging table.
struct StagedRow {
    /// The position in its frame.
    index: usize,
    /// The normalized values of [`Staging::fields`].
    values: Row,
    parameters: Vec<Value>,
}

/// A staging table. Dropping this value rolls back any open transaction and removes the table.
pub(super) struct Staging<D: Dialect> {
    database: Database<D>,
    pub(super) name: String,
    /// The row's number, and then the fields of a received row in the order of `positions`.
    fields: Vec<Field>,
    /// For each field after the row's number, its position in a received row.
    positions: Vec<usize>,
    /// The number of the next frame's first row.
    next_number: usize,
}

impl<D: Dialect> Staging<D> {
    /// Creates a table for rows with these fields, in which their key is unique. `purpose` tells it from others.
    pub(super) fn create(database: &Database<D>, purpose: &str, received: &[Field]) -> Result<Self> {
        let mut positions: Vec<usize> = (0..received.len()).collect();
        positions.sort_by_key(|&position| D::is_bound_last(&received[position]));
        let number = Column { required: true, ..Column::new("berth_row", Type::Int64) };
        let mut fields = vec![Field::for_column::<D>(&number, None)];
        fields.extend(positions.iter().map(|&position| received[position].clone()));

        let definitions = catalog::definitions::<D>(&fields, "UNIQUE");
        let definition = format!("{definitions}, PRIMARY KEY ({})", fields[0].quoted());
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((purpose, &definition));
        let (name, create) = D::staging_table(&format!("BERTH_STAGING_{hash:016X}"), &definition);
        database.create_if_absent(&create)?;
        Ok(Staging { database: database.clone(), name, fields, positions, next_number: 0 })
    }

    /// Adds the rows that the table holds exactly, and returns the others.
    pub(super) fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        if rows.iter().any(|row| row.len() != self.positions.len()) {
            return Err(Error::invalid(
                "a row has the wrong number of values; install the same release of both binaries",
            ));
        }

        let mut encoded = Vec::new();
        let mut rejected = BTreeMap::new();
        for (index, row) in rows.iter().enumerate() {
            match self.encode(index, row) {
                Ok(row) => encoded.push(row),
                Err(reason) => {
                    rejected.insert(index, reason);
                }
            }
        }

        for batch in encoded.chunks(D::rows_per_insert(self.fields.len())) {
            self.insert(batch, &mut rejected)?;
        }
        self.reject_altered(&encoded, &mut rejected)?;

        self.next_number += rows.len();
        Ok(rejected.into_iter().map(|(index, reason)| Rejection { index, reason }).collect())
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
        // With array binding, one tuple of placeholders serves all rows.
        let tuple_count = if D::BINDS_ARRAYS { 1 } else { rows.len() };
        let tuples = (0..tuple_count).map(|row| {
            let first_parameter = row * self.fields.len() + 1;
            let numbered = self.fields.iter().zip(first_parameter..);
            format!("({})", join(numbered.map(|(field, number)| D::parameter(field, number)), ", "))
        });
        let sql = format!(
            "INSERT INTO {} ({}) VALUES {}",
            self.name,
            catalog::list(&self.fields),
            join(tuples, ", ")
        );

        let parameters: Vec<_> = rows.iter().map(|row| row.parameters.as_slice()).collect();
        let Err(error) = self.database.session.modify(&sql, &parameters) else { return Ok(()) };
        if error.kind != ErrorKind::Rejected {
            return Err(error);
        }
        if let [row] = rows {
            rejected.insert(row.index, error.message);
            return Ok(());
        }

        for half in rows.chunks(rows.len().div_ceil(2)) {
            self.insert(half, rejected)?;
        }
        Ok(())
    }

    /// Reads the inserted rows of a frame back, and deletes and rejects those that have changed.
    fn reject_altered(&self, rows: &[StagedRow], rejected: &mut BTreeMap<usize, String>) -> Result<()> {
        let session = &self.database.session;
        let number = &self.fields[0];
        let condition = |operator| format!("{} {operator} {}", number.quoted(), D::parameter(number, 1));
        let values = join(self.fields.iter().map(D::select), ", ");
        let sql = format!(
            "SELECT {values} FROM {} s WHERE {} ORDER BY s.{}",
            self.name,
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

            let delete = format!("DELETE FROM {} WHERE {}", self.name, condition("="));
            let row_number = &row.parameters[..1];
            session.modify(&delete, &[row_number])?;
            rejected.insert(row.index, reason);
        }
        Ok(())
    }
}

/// Returns the reason for rejecting a value, unless it was stored as it was sent.
fn alteration(field: &Field, sent: Option<&str>, stored: Option<&str>) -> Option<String> {
    let is_same = match (sent, stored) {
        (Some(sent), Some(stored)) => value::is_same(field, sent, stored),
        _ => sent == stored,
    };
    if is_same {
        return None;
    }

    let target = format!("{}, which would store `{:.60}`", field.native.text, stored.unwrap_or("NULL"));
    Some(text::unfit(&field.name, sent.unwrap_or("NULL"), &target))
}

impl<D: Dialect> Drop for Staging<D> {
    /// The server discards the rows anyway when the session ends, but Oracle keeps the definition.
    fn drop(&mut self) {
        let session = &self.database.session;
        // In Oracle, these statements would commit an open transaction.
        let dropped = session.roll_back().and_then(|()| {
            session.execute(&format!("TRUNCATE TABLE {}", self.name))?;
            session.execute(&format!("DROP TABLE {}", self.name))
        });
        if let Err(error) = dropped {
            tracing::debug!(kind = ?error.kind, "cannot drop the staging table");
        }
    }
}
