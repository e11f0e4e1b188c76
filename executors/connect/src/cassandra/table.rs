//! The definition of a table or materialized view.

use std::collections::{HashMap, HashSet};

use scylla::cluster::metadata::ColumnKind;

use super::client::Client;
use super::types::CqlType;
use crate::server::Result;

#[derive(Default)]
pub(super) struct Table {
    pub(super) name: String,
    pub(super) partition_key: Vec<String>,
    pub(super) clustering_key: Vec<String>,
    /// The columns that have one value for a whole partition.
    pub(super) statics: HashSet<String>,
    pub(super) types: HashMap<String, CqlType>,
}

impl Table {
    pub(super) fn find(client: &Client, name: &str) -> Option<Table> {
        client.with_keyspace(|keyspace| {
            let view = || keyspace.views.get(name).map(|view| &view.view_metadata);
            let found = keyspace.tables.get(name).or_else(view)?;
            let statics = found.columns.iter().filter(|(_, column)| column.kind == ColumnKind::Static);
            Some(Table {
                name: name.to_owned(),
                partition_key: found.partition_key.clone(),
                clustering_key: found.clustering_key.clone(),
                statics: statics.map(|(name, _)| name.clone()).collect(),
                types: found
                    .columns
                    .iter()
                    .map(|(name, column)| (name.clone(), column.typ.clone()))
                    .collect(),
            })
        })?
    }

    pub(super) fn quoted_name(&self) -> String {
        quoted(&self.name)
    }

    /// Returns the columns of the primary key, in order.
    pub(super) fn key(&self) -> impl Iterator<Item = &String> {
        self.partition_key.iter().chain(&self.clustering_key)
    }

    pub(super) fn key_position(&self, column: &str) -> Option<u16> {
        self.key().position(|name| name == column)?.try_into().ok()
    }

    pub(super) fn type_of(&self, column: &str) -> Option<&CqlType> {
        self.types.get(column)
    }

    /// Returns the cheapest statement that has one result for each row.
    pub(super) fn select_partition_keys(&self) -> String {
        format!("SELECT {} FROM {}", quoted_list(&self.partition_key), self.quoted_name())
    }

    pub(super) fn is_empty(&self, client: &Client) -> Result<bool> {
        let first = client.prepare(&format!("{} LIMIT 1", self.select_partition_keys()))?;
        Ok(client.block_on(client.execute(&first, ()))?.is_none())
    }
}

/// Quotes an identifier, which also keeps its case.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(super) fn quoted_list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ")
}
