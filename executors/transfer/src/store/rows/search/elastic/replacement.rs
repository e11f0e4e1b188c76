//! Replaces an index atomically: a new index is filled, and then an alias is moved to it.
//!
//! A new index is in one of three states, each marked by an alias:
//!
//! ```text
//! INDEX-loading ──publish──> the destination's name
//!       └────────discard──> INDEX-discarded ──> deleted
//! ```
//! Both transitions remove `INDEX-loading` and fail if it is gone, so only one of them can happen. A transfer
//! can therefore discard whatever it finds loading, without knowing whether its writer is still alive.

use std::collections::BTreeMap;
use std::rc::Rc;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use ureq::http::Method;

use super::index::{self, Index};
use super::{Search, encode};
use crate::error::{Error, Kind};

/// Separates the destination's name from the time at which an index for it was created.
const INFIX: &str = "-berth-";
/// Prefixes of the settings that describe one index's identity or history, and cannot be given to another.
const PRIVATE_SETTINGS: [&str; 12] = [
    "index.blocks.",
    "index.creation_date",
    "index.history.uuid",
    "index.lifecycle.indexing_complete",
    "index.provided_name",
    "index.remote_store.",
    "index.resize.",
    "index.routing.allocation.initial_recovery.",
    "index.shrink.",
    "index.uuid",
    "index.verified_",
    "index.version.",
];

/// A new index that is not yet visible under the destination's name.
#[derive(Debug)]
pub(crate) struct Replacement<'a> {
    search: Rc<Search>,
    /// The destination's name.
    name: &'a str,
    index: String,
    /// The aliases that templates give the index. They are withheld until it is complete.
    aliases: Map<String, Value>,
}

impl<'a> Replacement<'a> {
    /// Discards unfinished replacements of `name`, and creates one with the settings and mappings of `model`.
    pub(crate) fn create(
        search: Rc<Search>,
        name: &'a str,
        mut model: Index,
    ) -> Result<Replacement<'a>, Error> {
        let write_blocks = ["index.blocks.write", "index.blocks.read_only"];
        if let Some(block) = write_blocks.into_iter().find(|block| model.setting(block) == Some("true")) {
            return Err(search.error(Kind::AccessDenied, "replace", format!("it has the setting `{block}`")));
        }

        discard_unfinished(&search, name)?;

        let index = format!("{name}{INFIX}{}", Timestamp::now().strftime("%Y%m%d-%H%M%S-%6f"));
        let loading = loading_alias(&index);
        let is_private = |setting: &str| PRIVATE_SETTINGS.iter().any(|prefix| setting.starts_with(prefix));
        model.settings.retain(|setting, _| !is_private(setting));
        index::remove_state(&mut model.mappings);

        let mut definition = json!({ "settings": model.settings, "aliases": { &loading: {} } });
        if model.mappings.is_object() {
            definition["mappings"] = model.mappings;
        }
        search.create_index(&index, &definition)?;

        // Templates may have added aliases, through which readers would see the incomplete index.
        let mut aliases = search.existing_target(&index)?.index.aliases;
        aliases.remove(&loading);
        if !aliases.is_empty() {
            change_aliases(&search, aliases.keys().map(|alias| remove(&index, alias)).collect())?;
        }

        aliases.extend(model.aliases);
        Ok(Replacement { search, name, index, aliases })
    }

    /// Returns the aliases that still lead to `previous` after `name` has been replaced.
    pub(crate) fn aliases_left_behind<'i>(previous: &'i Index, name: &str) -> Vec<&'i str> {
        if is_deleted(previous, name) {
            return Vec::new();
        }
        previous.aliases.keys().map(String::as_str).filter(|alias| *alias != name).collect()
    }

    /// Returns the alias through which the index is filled.
    pub(crate) fn write_alias(&self) -> String {
        loading_alias(&self.index)
    }

    /// Atomically points the destination's name at the new index.
    ///
    /// The previous index is deleted in the same step, and its aliases move, if it holds that name itself or
    /// an earlier replacement created it. Any other index belongs to the user, and only loses the alias.
    pub(crate) fn publish(&self) -> Result<(), Error> {
        let Replacement { search, name, index, .. } = self;
        let mut actions = vec![remove(index, &self.write_alias())];
        let mut aliases = self.aliases.clone();
        match search.target(name)?.map(|target| target.index) {
            Some(previous) if is_deleted(&previous, name) => {
                actions.push(json!({ "remove_index": { "index": previous.name } }));
                aliases.extend(previous.aliases);
            }
            Some(previous) => actions.push(remove(&previous.name, name)),
            None => {}
        }

        aliases.entry(*name).or_insert_with(|| json!({}));
        actions.extend(aliases.into_iter().map(|(alias, definition)| add(index, &alias, definition)));

        let Err(error) = change_aliases(search, actions) else { return Ok(()) };

        // The request may have been repeated after its response was lost.
        let is_published = search.target(name)?.is_some_and(|target| target.index.name == *index);
        if is_published { Ok(()) } else { Err(error) }
    }

    /// Deletes the index unless it has been published.
    pub(crate) fn discard(&self) -> Result<(), Error> {
        discard(&self.search, &self.index)
    }
}

/// Returns `true` if replacing `name` deletes the index that it stands for.
fn is_deleted(previous: &Index, name: &str) -> bool {
    previous.name == name || previous.name.starts_with(&format!("{name}{INFIX}"))
}

fn loading_alias(index: &str) -> String {
    format!("{index}-loading")
}

fn discarded_alias(index: &str) -> String {
    format!("{index}-discarded")
}

/// Deletes the indexes that other transfers to `name` are still loading, or have discarded but not deleted.
fn discard_unfinished(search: &Search, name: &str) -> Result<(), Error> {
    let response =
        search.send_json(&Method::GET, &format!("/{}{INFIX}*/_alias", encode(name)), &Value::Null)?;
    if response.status == 404 {
        return Ok(());
    }

    let indexes: BTreeMap<String, Index> = search.parse("list the indexes of", &response)?;
    for (index, Index { aliases, .. }) in &indexes {
        if aliases.contains_key(&loading_alias(index)) {
            discard(search, index)?;
        } else if aliases.contains_key(&discarded_alias(index)) {
            delete(search, index)?;
        }
    }
    Ok(())
}

fn discard(search: &Search, index: &str) -> Result<(), Error> {
    let actions = vec![remove(index, &loading_alias(index)), add(index, &discarded_alias(index), json!({}))];
    match change_aliases(search, actions) {
        // It has just been published or discarded.
        Err(error) if error.kind == Kind::Conflict => Ok(()),
        Err(error) => Err(error),
        Ok(()) => delete(search, index),
    }
}

fn delete(search: &Search, index: &str) -> Result<(), Error> {
    let path = format!("/{}?ignore_unavailable=true", encode(index));
    search.call("delete an unfinished index of", &Method::DELETE, &path, &Value::Null).map(drop)
}

fn add(index: &str, alias: &str, definition: Value) -> Value {
    let mut action = if let Value::Object(definition) = definition { definition } else { Map::new() };
    action.extend([("index".to_owned(), index.into()), ("alias".to_owned(), alias.into())]);
    json!({ "add": action })
}

fn remove(index: &str, alias: &str) -> Value {
    json!({ "remove": { "index": index, "alias": alias, "must_exist": true } })
}

/// Applies all actions or none.
fn change_aliases(search: &Search, actions: Vec<Value>) -> Result<(), Error> {
    let response = search.send_json(&Method::POST, "/_aliases", &json!({ "actions": actions }))?;
    if response.status == 404 {
        let cause = "another transfer is replacing it at the same time";
        return Err(search.error(Kind::Conflict, "replace", cause));
    }
    search.parse::<Value>("change the aliases of", &response).map(drop)
}
