//! Keeps checkpoints in the table `berth_checkpoints` of the keyspace.
//!
//! They are stored under the table's ID, so a table that is dropped and created again has none.

use berth_connector::{CheckpointUpdate, Checkpoints, Error, ErrorKind};
use scylla::value::CqlValue;

use super::client::Client;
use super::table::Table;
use crate::server::{Result, conflict};

const NAME: &str = "berth_checkpoints";
const ROW: &str = "table_name = ? AND table_id = ?";

pub(super) fn read(client: &Client, table: &Table) -> Result<Checkpoints> {
    if Table::find(client, NAME).is_none() {
        return Ok(Checkpoints::new());
    }

    let select = format!("SELECT checkpoints FROM {NAME} WHERE {ROW}");
    let stored = client.first_value(&select, (&table.name, table_id(client, table)?))?;
    let entries = stored.and_then(CqlValue::into_pair_vec).unwrap_or_default();
    Ok(entries.into_iter().filter_map(|(name, value)| name.into_string().zip(value.into_string())).collect())
}

/// Replaces the checkpoints in a lightweight transaction.
pub(super) fn store(client: &Client, table: &Table, update: &CheckpointUpdate) -> Result<()> {
    if Table::find(client, NAME).is_none() {
        client.define(&format!(
            "CREATE TABLE IF NOT EXISTS {NAME} (table_name text, table_id uuid, \
             checkpoints frozen<map<text, text>>, PRIMARY KEY (table_name, table_id))"
        ))?;
    }

    // No checkpoints are stored as NULL, which is also what the condition finds if the row does not exist.
    let previous = if update.previous.is_empty() { None } else { Some(&update.previous) };
    let next = if update.next.is_empty() { None } else { Some(&update.next) };

    let statement = format!("UPDATE {NAME} SET checkpoints = ? WHERE {ROW} IF checkpoints = ?");
    let applied = client.first_value(&statement, (next, &table.name, table_id(client, table)?, previous))?;
    if applied == Some(CqlValue::Boolean(true)) { Ok(()) } else { Err(conflict()) }
}

fn table_id(client: &Client, table: &Table) -> Result<CqlValue> {
    let select = "SELECT id FROM system_schema.tables WHERE keyspace_name = ? AND table_name = ?";
    let id = client.first_value(select, (&client.keyspace, &table.name))?;
    id.ok_or_else(|| Error::new(ErrorKind::NotFound, "it is a view, or was dropped; load a table"))
}
