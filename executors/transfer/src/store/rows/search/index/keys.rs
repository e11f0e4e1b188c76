//! Finds the stored documents that a merge would add a second time (`docs/design/row-transfers.md#other-writers`).
//!
//! A merge replaces the document whose ID is the row's key. Another program may have stored the same key under
//! another ID, so before anything is written, the destination is searched for the keys of each [`Batch`] of rows.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::builder::HASHED_ID_PREFIX;
use super::documents::{Documents, Fit};
use super::json::Json;
use super::spool::Record;
use crate::error::Error;
use crate::table::value::number::Decimal;
use crate::table::value::parse_bool;
use crate::table::value::time::Moment;

pub(super) const REMEDY: &str = "load it once with `rows.mode: replace`";

/// The fields that identify a row.
pub(super) struct Key<'a> {
    pub(super) names: &'a [String],
    /// For each field, whether it tells `7` from `7.0`.
    pub(super) are_text: Vec<bool>,
}

/// The keys of some rows.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) ids: HashSet<String>,
    /// The values of each field of the key, as the destination would get them.
    pub(super) values: Vec<BTreeSet<String>>,
    /// The IDs by their keys in a normal notation.
    by_key: HashMap<Vec<String>, String>,
}

impl Key<'_> {
    /// Calls `visit` with the keys of up to `size` documents at a time, except for those that their fields reject.
    pub(super) fn in_batches(
        &self,
        documents: &mut Documents,
        fields: &impl Fit,
        size: usize,
        mut visit: impl FnMut(&Batch) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut batch = Batch::default();
        documents.spool().for_each(|mut record, _| {
            self.add(&mut batch, fields, &mut record);
            if batch.ids.len() < size { Ok(()) } else { visit(&std::mem::take(&mut batch)) }
        })?;

        if batch.ids.is_empty() { Ok(()) } else { visit(&batch) }
    }

    fn add(&self, batch: &mut Batch, fields: &impl Fit, record: &mut Record) {
        let Some(id) = record.header.id.clone() else { return };
        if let Json::Object(members) = &mut record.document {
            members.retain(|(name, _)| self.names.contains(name));
        }
        if fields.fit(&id, record).is_err() {
            return;
        }

        batch.values.resize_with(self.names.len(), BTreeSet::new);
        for (name, values) in self.names.iter().zip(&mut batch.values) {
            values.extend(value(&record.document, name).map(str::to_owned));
        }

        if let Some(key) = self.normal_key(&id) {
            batch.by_key.insert(key, id.clone());
        }
        batch.ids.insert(id);
    }

    /// Returns why a merge would add a stored document a second time: its ID is not its key, or a row of the `batch`
    /// has that key in another notation, such as `7` for `7.0`. `is_rounded` tells whether a field turns the text of
    /// an ID into a stored value.
    pub(super) fn find_conflict(
        &self,
        batch: &Batch,
        id: &str,
        document: &Json,
        is_rounded: impl Fn(&str, &str, &str) -> bool,
    ) -> Option<String> {
        if batch.ids.contains(id) || id.starts_with(HASHED_ID_PREFIX) {
            return None;
        }

        // A document without the key is not a version of any row.
        let values: Vec<&str> = self.names.iter().map(|name| value(document, name)).collect::<Option<_>>()?;
        let parts = self.split_id(id);
        let is_key = parts.len() == values.len()
            && (0..parts.len()).all(|at| {
                is_same_value(&parts[at], values[at]) || is_rounded(&self.names[at], &parts[at], values[at])
            });
        if !is_key {
            return Some(format!(
                "its document `{id:.60}` has the `{}` `{:.60}`, so that row would be added a second time; {REMEDY}, \
                 or set `id` to the fields that its IDs are made of",
                self.names.join(","),
                values.join(",")
            ));
        }

        let other = batch.by_key.get(&self.normal_key(id)?)?;
        Some(format!("its document `{id:.60}` would be added a second time, as `{other:.60}`; {REMEDY}"))
    }

    /// Returns the same texts for all notations of the key that an ID is made of.
    fn normal_key(&self, id: &str) -> Option<Vec<String>> {
        let parts = self.split_id(id);
        if parts.len() != self.names.len() {
            return None;
        }

        let parts = parts.into_iter().zip(&self.are_text);
        Some(parts.map(|(part, is_text)| if *is_text { part } else { normalize(part) }).collect())
    }

    /// Returns the values that an ID is made of, or none if it does not have the form of this key.
    fn split_id(&self, id: &str) -> Vec<String> {
        if self.names.len() == 1 { vec![id.to_owned()] } else { serde_json::from_str(id).unwrap_or_default() }
    }
}

/// Returns the only value of a field.
fn value<'d>(document: &'d Json, name: &str) -> Option<&'d str> {
    match document.get(name)? {
        Json::Array(items) if items.len() == 1 => items[0].scalar(),
        value => value.scalar(),
    }
}

/// Compares a part of an ID with its field. The ID has the source's text, and the field the notation of its type.
fn is_same_value(part: &str, stored: &str) -> bool {
    if part == stored {
        return true;
    }

    if let Some(number) = Decimal::parse_quantity(stored) {
        return Decimal::parse_quantity(part) == Some(number);
    }
    if let Some(time) = Moment::parse(stored) {
        return Moment::parse(part).map(Moment::utc) == Some(time.utc());
    }
    stored.parse::<bool>().is_ok_and(|value| parse_bool(part) == Some(value))
}

/// Returns the same text for all notations of a number, a time or a Boolean.
fn normalize(text: String) -> String {
    if let Some(number) = Decimal::parse_quantity(&text) {
        return format!("{number:?}");
    }
    if let Some(time) = Moment::parse(&text) {
        return time.utc().to_string();
    }
    parse_bool(&text).map_or(text, |value| normalize(u8::from(value).to_string()))
}
