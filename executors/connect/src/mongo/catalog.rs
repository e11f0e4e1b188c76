//! The options and indexes of collections.

use berth_connector::Omission;
use bson::{Bson, Document, doc};
use mongodb::sync::Database;

use super::ID;
use super::client::failure;
use crate::server::{Result, empty_if_denied};

/// The attributes of a collection or an index that do not affect its behavior.
const INCIDENTAL: [&str; 5] = ["v", "name", "ns", "background", "storageEngine"];

pub(super) fn entry(database: &Database, name: &str) -> Result<Option<Document>> {
    Ok(list(database, doc! { "listCollections": 1, "filter": { "name": name } })?.pop())
}

/// Returns the ID that a collection keeps when it is renamed. A view has none.
pub(super) fn collection_uuid(database: &Database, name: &str) -> Result<Option<Bson>> {
    Ok(entry(database, name)?.and_then(|entry| entry.get_document("info").ok()?.get("uuid").cloned()))
}

/// Runs a listing command. Unlike the driver's typed listings, it keeps the options that the driver does not know.
fn list(database: &Database, command: Document) -> Result<Vec<Document>> {
    database.run_cursor_command(command).run().and_then(Iterator::collect).map_err(failure)
}

/// Returns `false` for a view, a time series and a clustered collection, and if the user cannot tell.
pub(super) fn has_id_index(database: &Database, name: &str) -> Result<bool> {
    Ok(empty_if_denied(entry(database, name))?.is_some_and(|entry| entry.contains_key("idIndex")))
}

/// Returns the lowest and the highest `_id`, unless the collection is empty. IDs are ordered by type first.
pub(super) fn id_bounds(database: &Database, name: &str) -> Result<Vec<Bson>> {
    let collection = database.collection::<Document>(name);
    let mut bounds = Vec::new();
    for order in [1, -1] {
        let found = collection.find_one(doc! {}).sort(doc! { ID: order }).projection(doc! { ID: 1 }).run();
        bounds.extend(found.map_err(failure)?.and_then(|mut document| document.remove(ID)));
    }
    Ok(bounds)
}

pub(super) fn secondary_indexes(database: &Database, name: &str) -> Result<Vec<Document>> {
    let mut indexes = list(database, doc! { "listIndexes": name })?;
    indexes.retain(|index| index.get_str("name").ok() != Some("_id_") && !index.contains_key("clustered"));
    Ok(indexes)
}

/// Lists all options and indexes, including those of later releases. The copy of a view needs none.
pub(super) fn definitions(database: &Database, name: &str) -> Result<Vec<Omission>> {
    let Some(entry) = entry(database, name)?.filter(|entry| entry.get_str("type").ok() != Some("view"))
    else {
        return Ok(Vec::new());
    };
    let options = entry.get_document("options").map(attributes).unwrap_or_default();
    let options = options.iter().map(|option| format!("the option {option}"));
    let indexes = secondary_indexes(database, name)?;
    let indexes = indexes.iter().map(|index| format!("the index ({})", attributes(index).join(", ")));
    Ok(options.chain(indexes).map(Omission::definition).collect())
}

/// Returns the attributes that matter and do not have their default value, in a fixed order.
fn attributes(definition: &Document) -> Vec<String> {
    let defaults = doc! { "validationLevel": "strict", "validationAction": "error" };
    let mut attributes: Vec<String> = definition
        .iter()
        .filter(|(name, _)| !INCIDENTAL.contains(&name.as_str()))
        .filter(|(name, value)| *value != defaults.get(name).unwrap_or(&Bson::Boolean(false)))
        .map(|(name, value)| format!("{name} = {value}"))
        .collect();
    attributes.sort_unstable();
    attributes
}
