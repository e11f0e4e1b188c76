//! The table `berth_checkpoints`, which has a row for each table of its schema that has checkpoints.

use berth_connector::{CheckpointUpdate, Checkpoints, Column, Error, Type};
use serde_json::json;

use super::catalog::{self, Field, Table, TableName};
use super::dialect::Dialect;
use super::value::Value;
use super::{Database, join};
use crate::server::{Result, conflict};

struct Layout {
    table: TableName,
    /// The name of the other table, its ID, and its checkpoints as JSON.
    fields: [Field; 3],
}

impl Layout {
    fn beside<D: Dialect>(table: &TableName) -> Layout {
        let columns = [
            Column { key: Some(0), ..Column::new("table_name", Type::Text) },
            Column::new("table_id", Type::Text),
            Column::new("checkpoints", Type::Json),
        ];
        Layout {
            table: TableName { name: catalog::stored_name::<D>("berth_checkpoints"), ..table.clone() },
            fields: columns.map(|column| Field::for_column::<D>(&column, None)),
        }
    }

    /// Returns the `FROM` and `WHERE` clauses for one table, whose name is the parameter.
    fn row<D: Dialect>(&self) -> String {
        let [name, ..] = &self.fields;
        format!("FROM {} WHERE {} = {}", self.table, name.quoted(), D::parameter(name, 1))
    }
}

/// Creates the table if necessary. Must precede the transaction, which the statement might end.
pub(super) fn prepare<D: Dialect>(database: &Database<D>, table: &TableName) -> Result<()> {
    let layout = Layout::beside::<D>(table);
    database.ensure_table(&layout.table, &layout.fields)
}

pub(super) fn read<D: Dialect>(database: &Database<D>, table: &Table) -> Result<Checkpoints> {
    let layout = Layout::beside::<D>(&table.name);
    if database.table(&layout.table)?.is_none() {
        return Ok(Checkpoints::new());
    }
    let [_, id, checkpoints] = &layout.fields;
    let sql = format!("SELECT {}, {} {}", D::select(id), D::select(checkpoints), layout.row::<D>());
    match database.session.rows(&sql, &[Value::text(&table.name.name)])?.pop().as_deref() {
        // With another ID, they belong to a table that was dropped.
        Some([Some(id), Some(checkpoints)]) if *id == table.id => {
            serde_json::from_str(checkpoints).map_err(|error| {
                Error::invalid(format!(
                    "the table's row in {} is malformed: {error}; delete it",
                    layout.table
                ))
            })
        }
        _ => Ok(Checkpoints::new()),
    }
}

/// Compares and sets the checkpoints of a table, which the transaction has locked.
pub(super) fn update<D: Dialect>(
    database: &Database<D>,
    table: &Table,
    update: &CheckpointUpdate,
) -> Result<()> {
    if read(database, table)? != update.previous {
        return Err(conflict());
    }
    delete(database, table)?;
    let Layout { table: name, fields } = Layout::beside::<D>(&table.name);
    let parameters = join(fields.iter().zip(1..).map(|(field, number)| D::parameter(field, number)), ", ");
    let sql = format!("INSERT INTO {name} ({}) VALUES ({parameters})", catalog::list(&fields));
    let row = [&table.name.name, &table.id, &json!(update.next).to_string()].map(Value::text);
    database.session.modify(&sql, &[&row]).map(drop)
}

pub(super) fn delete<D: Dialect>(database: &Database<D>, table: &Table) -> Result<()> {
    let layout = Layout::beside::<D>(&table.name);
    if database.table(&layout.table)?.is_some() {
        database
            .session
            .modify(&format!("DELETE {}", layout.row::<D>()), &[&[Value::text(&table.name.name)]])?;
    }
    Ok(())
}
