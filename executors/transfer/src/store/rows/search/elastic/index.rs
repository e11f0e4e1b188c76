//! Finds, creates and describes indexes and data streams, and keeps the state of transfers in their `_meta`.
//!
//! `_meta` is a free-form object in an index's mapping. Keeping the state there means that deleting the index
//! also deletes the record of what was loaded into it. A data stream is a series of backing indexes of which
//! only the newest receives writes, and a rollover starts a new one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_connector::Checkpoints;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use ureq::http::Method;

use super::{Search, encode, error_type};
use crate::error::{Error, Kind};

/// The key of [`State`] in a mapping's `_meta`.
const STATE_KEY: &str = "berth";

/// The definition of a concrete index.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Index {
    #[serde(skip)]
    pub(crate) name: String,
    pub(crate) aliases: Map<String, Value>,
    pub(crate) mappings: Value,
    /// Settings by their full names, such as `index.uuid`.
    pub(crate) settings: Map<String, Value>,
    /// The data stream that this index backs.
    pub(crate) data_stream: Option<String>,
}

impl Index {
    pub(crate) fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name)?.as_str()
    }

    /// Returns the time of its creation, in milliseconds since 1970.
    fn created(&self) -> Option<u64> {
        self.setting("index.creation_date")?.parse().ok()
    }

    fn state(&self) -> Result<Option<State>, Error> {
        Option::deserialize(&self.mappings["_meta"][STATE_KEY]).map_err(|error| {
            let name = &self.name;
            Error::invalid(format!(
                "cannot read `_meta.{STATE_KEY}` of index {name}: {error}; correct or delete it"
            ))
        })
    }
}

/// What one transfer into an index leaves for the next.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    /// The fields that the document IDs are made of. Empty if the rows had no key.
    #[serde(rename = "key")]
    pub(crate) key: Option<Vec<String>>,
    /// A digest of the definition of each top-level field that a transfer derived from its source.
    #[serde(rename = "derived")]
    pub(crate) derived: BTreeMap<String, String>,
    #[serde(rename = "checkpoints")]
    pub(crate) checkpoints: Checkpoints,
    /// The document version that the latest merge of each source stream writes, by the ID of its position.
    #[serde(rename = "versions", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) versions: BTreeMap<String, u64>,
}

/// An existing index, alias or data stream.
#[derive(Debug)]
pub(crate) struct Target {
    /// The index that receives writes.
    pub(crate) index: Index,
    /// Set if a data stream also has older backing indexes.
    pub(crate) has_rolled_over: bool,
    pub(crate) state: State,
}

impl Search {
    /// Resolves a name. Returns `None` if nothing has it.
    ///
    /// # Errors
    /// Returns an error for an alias that is not simply another name for one index.
    pub(crate) fn target(&self, name: &str) -> Result<Option<Target>, Error> {
        let path = format!("/{}?flat_settings", encode(name));
        let response = self.send_json(&Method::GET, &path, &Value::Null)?;
        if error_type(&response).as_deref() == Some("index_not_found_exception") {
            return Ok(None);
        }

        let indexes: BTreeMap<String, Index> = self.parse("inspect", &response)?;
        let mut indexes: Vec<Index> =
            indexes.into_iter().map(|(name, index)| Index { name, ..index }).collect();
        indexes.sort_by_key(Index::created);

        // A rollover does not copy `_meta` to the new backing index, so use the newest index that has a
        // state.
        let state = indexes.iter().rev().find_map(|index| index.state().transpose());
        let state = state.transpose()?.unwrap_or_default();
        let Some(index) = indexes.pop() else { return Ok(None) };

        let is_view = |alias: &Value| {
            ["filter", "index_routing", "search_routing"].iter().any(|key| alias.get(key).is_some())
        };
        let has_several_indexes = index.data_stream.is_none() && !indexes.is_empty();
        if index.aliases.get(name).is_some_and(is_view) || has_several_indexes {
            let cause =
                "it is an alias with a filter, with routing or for several indexes; name one index instead";
            return Err(self.error(Kind::Invalid, "write to", cause));
        }

        Ok(Some(Target { index, has_rolled_over: !indexes.is_empty(), state }))
    }

    /// Returns the indexes that a source stands for, the newest first, or `None` if the account may only read them.
    pub(crate) fn definitions(&self, name: &str) -> Result<Option<Vec<Index>>, Error> {
        let response =
            self.send_json(&Method::GET, &format!("/{}?flat_settings", encode(name)), &Value::Null)?;
        if response.status == 403 {
            return Ok(None);
        }

        let indexes: BTreeMap<String, Index> = self.parse("read", &response)?;
        let mut indexes: Vec<Index> = indexes.into_values().collect();
        indexes.sort_by_key(|index| Reverse(index.created()));
        Ok(Some(indexes))
    }

    /// Resolves a name that existed a moment ago.
    pub(crate) fn existing_target(&self, name: &str) -> Result<Target, Error> {
        let cause = "the index was deleted, or another transfer has started to replace it";
        self.target(name)?.ok_or_else(|| self.error(Kind::Conflict, "write to", cause))
    }

    /// Creates an index, unless it exists. The matching index templates add to `definition`.
    pub(crate) fn create_index(&self, name: &str, definition: &Value) -> Result<(), Error> {
        let response = self.send_json(&Method::PUT, &format!("/{}", encode(name)), definition)?;
        // The request may have been repeated after its response was lost.
        if error_type(&response).as_deref() == Some("resource_already_exists_exception") {
            return Ok(());
        }

        self.parse::<Value>("create", &response).map(drop)
    }

    /// Returns what the index templates would give an index with this name. Returns `None` if none matches,
    /// or the account may not see them.
    pub(crate) fn template_for(&self, name: &str) -> Result<Option<Index>, Error> {
        let path = format!("/_index_template/_simulate_index/{}", encode(name));
        let response = self.send_json(&Method::POST, &path, &Value::Null)?;
        if response.status == 403 {
            return Ok(None);
        }

        let simulated: Value = self.parse("inspect the templates for", &response)?;
        Ok(Index::deserialize(&simulated["template"]).ok())
    }

    /// Creates a data stream. It requires an index template, so one is added if none matches, in which
    /// `@timestamp` has the given definition.
    pub(crate) fn create_data_stream(&self, name: &str, timestamp: &Value) -> Result<(), Error> {
        let encoded = encode(name);
        if self.template_for(name)?.is_none() {
            let mappings = json!({ "properties": { "@timestamp": timestamp } });
            let template =
                json!({ "index_patterns": [name], "data_stream": {}, "template": { "mappings": mappings } });
            let response =
                self.send_json(&Method::PUT, &format!("/_index_template/berth-{encoded}"), &template)?;
            // An account that may not manage templates depends on one that an administrator has added.
            if response.status != 403 {
                self.parse::<Value>("create an index template for", &response)?;
            }
        }

        let response = self.send_json(&Method::PUT, &format!("/_data_stream/{encoded}"), &Value::Null)?;
        if response.status == 405 {
            // Elasticsearch without its data streams module creates one only for a write. This write is invalid,
            // so it adds no document.
            let path = format!("/{encoded}/_bulk?require_data_stream=true");
            self.send_text(&Method::POST, &path, "application/x-ndjson", "{\"create\":{}}\n[]\n")?;

            if self.target(name)?.is_none() {
                let cause = "the index template that matches its name has no `data_stream`";
                return Err(self.error(Kind::Invalid, "create", cause));
            }
            return Ok(());
        }

        if error_type(&response).as_deref() == Some("resource_already_exists_exception") {
            return Ok(());
        }
        self.parse::<Value>("create", &response).map(drop)
    }

    /// Adds fields to the mapping of a target, and stores its state.
    pub(crate) fn update_mapping(
        &self,
        target: &Target,
        properties: &Map<String, Value>,
    ) -> Result<(), Error> {
        let Target { index, state, .. } = target;
        // The server replaces `_meta` as a whole.
        let mut meta = index.mappings["_meta"].as_object().cloned().unwrap_or_default();
        meta.insert(STATE_KEY.to_owned(), json!(state));

        let path = match &index.data_stream {
            Some(stream) => format!("/{}/_mapping?write_index_only=true", encode(stream)),
            None => format!("/{}/_mapping", encode(&index.name)),
        };
        let body = json!({ "_meta": meta, "properties": properties });
        self.call("update the mapping of", &Method::PUT, &path, &body).map(drop)
    }

    /// Returns the types of all fields and multi-fields by their paths. A field has several if `name` stands for
    /// indexes that disagree. Unlike the mapping, this needs only the privilege `read`.
    pub(crate) fn field_types(&self, name: &str) -> Result<BTreeMap<String, Vec<String>>, Error> {
        let path = format!("/{}/_field_caps?fields=*", encode(name));
        let response = self.call("list the fields of", &Method::GET, &path, &Value::Null)?;

        let types = |field: &Value| field.as_object().into_iter().flat_map(Map::keys).cloned().collect();
        let fields = response["fields"].as_object().into_iter().flatten();
        Ok(fields.map(|(path, field)| (path.clone(), types(field))).collect())
    }

    /// Makes all writes so far visible to searches.
    pub(crate) fn refresh(&self, name: &str) -> Result<(), Error> {
        self.call_all_shards("refresh", &format!("/{}/_refresh", encode(name))).map(drop)
    }

    /// Counts the documents as of the last refresh.
    pub(crate) fn count(&self, name: &str) -> Result<u64, Error> {
        let response =
            self.call_all_shards("count the documents of", &format!("/{}/_count", encode(name)))?;
        Ok(response["count"].as_u64().unwrap_or_default())
    }

    fn call_all_shards(&self, operation: &str, path: &str) -> Result<Value, Error> {
        let response = self.call(operation, &Method::POST, path, &Value::Null)?;
        if response["_shards"]["failed"] != 0 {
            return Err(self.error(Kind::Unavailable, operation, "some shards did not answer"));
        }
        Ok(response)
    }
}

/// Removes the state from a mapping that is copied to an index with other documents.
pub(super) fn remove_state(mappings: &mut Value) {
    if let Some(meta) = mappings.get_mut("_meta").and_then(Value::as_object_mut) {
        meta.remove(STATE_KEY);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn state_keeps_its_names_and_is_never_taken_for_missing() {
        let state = |meta| Index { mappings: json!({ "_meta": meta }), ..Index::default() }.state();

        let stored = json!({ "key": ["id"], "derived": { "id": "0f" }, "checkpoints": { "receipt/1": "2" } });
        assert_eq!(json!(state(json!({ "berth": stored })).unwrap()), stored);
        assert_eq!(state(json!({ "other": 1 })), Ok(None));
        assert!(state(json!({ "berth": { "checkpoints": [] } })).is_err());
    }
}
