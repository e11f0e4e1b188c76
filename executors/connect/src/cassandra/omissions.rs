//! What a table has besides its columns and their values.

use berth_connector::{ErrorKind, Omission};
use scylla::cluster::metadata::ColumnType;
use scylla::value::CqlValue;

use super::client::Client;
use super::table::{Table, quoted, quoted_list};
use super::value;
use crate::server::Result;

/// Lists how the table differs from one that a load would create from its columns.
pub(super) fn definitions(client: &Client, table: &Table) -> Result<Vec<Omission>> {
    let mut subjects = Vec::new();
    if table.partition_key.len() > 1 {
        subjects.push(format!("the partition key ({})", quoted_list(&table.partition_key)));
    }
    // The names of keyspaces and tables consist of letters, digits and underscores.
    let own = format!("keyspace_name = '{}' AND table_name = '{}'", client.keyspace, table.name);
    for (subject, column, catalog, condition) in [
        ("the descending order of", "column_name", "columns", "AND clustering_order = 'desc'"),
        ("the modifier STATIC of", "column_name", "columns", "AND kind = 'static'"),
        ("the default TTL of", "default_time_to_live", "tables", "AND default_time_to_live > 0"),
        ("the index", "options", "indexes", ""),
    ] {
        let select =
            format!("SELECT {column} FROM system_schema.{catalog} WHERE {own} {condition} ALLOW FILTERING");
        client.scan(client.prepare(&select)?, |values| {
            let found = values.iter().flatten().filter_map(value::to_text);
            subjects.extend(found.map(|text| format!("{subject} {text}")));
            Ok(())
        })?;
    }
    Ok(subjects.into_iter().map(Omission::definition).collect())
}

/// Scans the table for values that expire, because any write can set a TTL.
pub(super) fn expiry(client: &Client, table: &Table) -> Result<Option<Omission>> {
    let select =
        |selectors: &str| client.prepare(&format!("SELECT {selectors} FROM {}", table.quoted_name()));
    let mut selectors = Vec::new();
    for (name, cql_type) in table.types.iter().filter(|(name, _)| table.key_position(name).is_none()) {
        let selector = format!("toJson(TTL({}))", quoted(name));
        // Older servers cannot return the TTLs of a collection's elements.
        let is_supported = matches!(cql_type, ColumnType::Native(_))
            || !select(&selector).is_err_and(|error| error.kind == ErrorKind::Invalid);
        selectors.extend(is_supported.then_some(selector));
    }
    if selectors.is_empty() {
        return Ok(None);
    }
    let mut rows = 0_u64;
    client.scan(select(&selectors.join(", "))?, |ttls| {
        rows += u64::from(ttls.iter().flatten().any(expires));
        Ok(())
    })?;
    let reason = "the copies do not expire with them; to keep a TTL as a column, select it with `query`";
    Ok((rows > 0).then(|| Omission::data(format!("the TTLs of {rows} rows"), reason)))
}

/// A TTL is a number, or for a collection a list. It is read as JSON, because the driver rejects null in a list.
fn expires(ttl: &CqlValue) -> bool {
    ttl.as_text().is_some_and(|json| json.contains(|c: char| c.is_ascii_digit()))
}
