//! Checks that a merge into a MongoDB collection finds the existing documents (`docs/design/row-transfers.md#other-writers`).

use berth_connector::Hello;
use serde_json::{Map, json};

use super::Connector;
use crate::error::Error;
use crate::table::Count as _;

/// Number of documents with generated IDs that are examined.
const SAMPLED_IDS: usize = 1_000;
const LOWEST_OBJECT_ID: &str = "000000000000000000000000";

/// Fails if documents have the fields of the key, but a generated `_id`. A merge makes the key the `_id`, so it would
/// add their rows a second time.
pub(super) fn check_key(destination: &Connector) -> Result<(), Error> {
    let columns = destination.columns.iter().flatten();
    let key: Vec<&str> =
        columns.filter(|column| column.key.is_some()).map(|column| column.name.as_str()).collect();

    // A query would interpret a dot or a dollar sign in a name.
    let Some(first) = key.first() else { return Ok(()) };
    if key.iter().any(|name| *name == "_id" || name.contains(['.', '$'])) {
        return Ok(());
    }

    let mut filter: Map<_, _> =
        key.iter().map(|name| ((*name).to_owned(), json!({ "$exists": true }))).collect();
    // The key can itself be an ObjectId, or the text of one.
    let as_id = json!({ "$convert": { "input": format!("${first}"), "to": "objectId", "onError": null } });
    filter.insert("$expr".to_owned(), json!({ "$ne": ["$_id", as_id] }));

    // A comparison matches only values of the same type, and ObjectIds ascend with the time of their creation.
    let pipeline = json!([
        { "$match": { "_id": { "$gte": { "$oid": LOWEST_OBJECT_ID } } } },
        { "$sort": { "_id": -1 } },
        { "$limit": SAMPLED_IDS },
        { "$match": filter },
    ]);
    let hello = Hello { query: Some(pipeline.to_string()), ..destination.hello.clone() };
    if !Connector::new(destination.program.clone(), hello, destination.display_name.clone()).has_rows()? {
        return Ok(());
    }

    Err(Error::invalid(format!(
        "cannot merge into {}: it has documents with `{}` and a generated `_id`, so their rows would be added a \
         second time; load it once with `rows.mode: replace`",
        destination.display_name,
        key.join(",")
    )))
}
