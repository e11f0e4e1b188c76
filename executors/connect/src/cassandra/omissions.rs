//! What a table has besides its columns and their values.

use berth_connector::{ErrorKind, Omission};
use scylla::cluster::metadata::ColumnType;
use scylla::deserialize::row::{ColumnIterator, RawColumn};
use scylla::deserialize::value::DeserializeValue as _;

use super::client::{Client, malformed};
use super::table::{Table, quoted, quoted_list};
use super::value;
use crate::server::Result;

/// Lists how the table differs from one that a load would create from its columns.
pub(super) fn definitions(client: &Client, table: &Table) -> Result<Vec<Omission>> {
    let mut subjects = Vec::new();
    if table.partition_key.len() > 1 {
        subjects.push(format!("the partition key ({})", quoted_list(&table.partition_key)));
    }

    // The names of keyspaces and tables consist of letters, digits and underscores, so they need no escaping.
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
        let selector = format!("TTL({})", quoted(name));
        // Older servers cannot return the TTLs of a collection's elements.
        let is_supported = matches!(cql_type, ColumnType::Native(_))
            || !select(&selector).is_err_and(|error| error.kind == ErrorKind::Invalid);
        if is_supported {
            selectors.push(selector);
        }
    }
    if selectors.is_empty() {
        return Ok(None);
    }

    let mut rows = 0_u64;
    client.scan_pages(select(&selectors.join(", "))?, |page| {
        for ttls in page.rows::<ColumnIterator<'_, '_>>().map_err(malformed)? {
            if ttls.map_err(malformed)?.flatten().any(|ttl| expires(&ttl)) {
                rows += 1;
            }
        }
        Ok(())
    })?;
    if rows == 0 {
        return Ok(None);
    }

    let reason = "the copies do not expire with them; to keep a TTL as a column, select it with `query`";
    Ok(Some(Omission::data(format!("the TTLs of {rows} rows"), reason)))
}

/// A collection has a list with a TTL or null for each element, which the driver's dynamic values cannot hold.
fn expires(ttl: &RawColumn<'_, '_>) -> bool {
    type Ttls = Vec<Option<i32>>;
    if Ttls::type_check(ttl.spec.typ()).is_err() {
        return ttl.slice.is_some();
    }
    Ttls::deserialize(ttl.spec.typ(), ttl.slice).is_ok_and(|ttls| ttls.iter().any(Option::is_some))
}
