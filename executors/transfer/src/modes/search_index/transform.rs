//! Applies `lookup`, `mask`, `drop`, `rename` and `add` to the records of files. Unlike the rows of a table,
//! JSON objects differ in their fields and have nested values, so they are not made into columns first.

use std::collections::BTreeSet;

use super::json::{Json, Members};
use crate::error::Error;
use crate::format::json::write_value;
use crate::modes::table_copy::source::Resources;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::options::Transforms;
use crate::table::column::Column;

pub(super) struct FieldTransformer<'a> {
    steps: &'a Transforms,
    resources: Resources,
    /// The fields that the steps refer to, and that no record has had so far.
    unseen: BTreeSet<&'a str>,
}

impl<'a> FieldTransformer<'a> {
    pub(super) fn new(spec: &'a TransferSpec) -> Result<FieldTransformer<'a>, Error> {
        let steps = &spec.options.transforms;
        Ok(FieldTransformer { steps, resources: Resources::load(spec)?, unseen: inputs(steps) })
    }

    /// Returns the names that the columns of a CSV file have afterwards.
    ///
    /// # Errors
    /// Returns an error if the file lacks a column that a step refers to.
    pub(super) fn names(&mut self, columns: &[String]) -> Result<Vec<String>, Error> {
        self.unseen = inputs(self.steps);
        let members = self.apply(columns.iter().map(|name| (name.clone(), Json::Null)).collect())?;
        self.ensure_all_seen()?;
        Ok(members.into_iter().map(|(name, _)| name).collect())
    }

    /// Transforms a record. A step does nothing if the record lacks its field.
    pub(super) fn apply(&mut self, mut members: Members) -> Result<Members, Error> {
        let steps = self.steps;
        if let Some(path) = steps.mask.iter().chain(&steps.drop).find(|path| leads_into_value(path, &members))
        {
            let cause = "only top-level fields can be masked or dropped";
            return Err(Error::invalid(format!("cannot transform `{path}`: {cause}")));
        }
        for (lookup, table) in steps.lookups.iter().zip(&self.resources.lookups) {
            let key = members.iter().find(|(name, _)| *name == lookup.by);
            if key.is_some() {
                self.unseen.remove(lookup.by.as_str());
            }
            let row = key.and_then(|(_, key)| table.get(&key.to_cell()?));
            for (at, column) in table.columns.iter().enumerate() {
                let value = row.and_then(|row| row[at].as_deref());
                members.push((column.name.clone(), value.map_or(Json::Null, |text| typed(column, text))));
            }
        }
        for name in &steps.mask {
            if let Some(at) = self.find(&members, name)
                && let Some(text) = members[at].1.to_cell()
            {
                members[at].1 = Json::String(self.resources.mask(&text));
            }
        }
        for name in &steps.drop {
            if let Some(at) = self.find(&members, name) {
                members.remove(at);
            }
        }
        for (name, _) in &mut members {
            if let Some((old, new)) = steps.rename.iter().find(|(old, _)| old == name) {
                self.unseen.remove(old.as_str());
                name.clone_from(new);
            }
        }
        members.extend(steps.add.iter().map(|(name, value)| (name.clone(), Json::String(value.clone()))));
        let taken = steps.lookups.iter().flat_map(|lookup| &lookup.take);
        let mut made = taken
            .chain(steps.rename.iter().map(|(_, new)| new))
            .chain(steps.add.iter().map(|(name, _)| name));
        match made.find(|made| members.iter().filter(|(name, _)| name == *made).count() > 1) {
            Some(name) => {
                Err(Error::invalid(format!("cannot transform the rows: they would have `{name}` twice")))
            }
            None => Ok(members),
        }
    }

    /// Reports the records that a lookup did not match. Call it after the last one.
    pub(super) fn report(&self, report: &Report) {
        self.resources.report(report);
    }

    /// Fails if a step refers to a field that no record had. A misspelled `mask` would publish the values.
    pub(super) fn ensure_all_seen(&self) -> Result<(), Error> {
        let Some(name) = self.unseen.first() else { return Ok(()) };
        Err(Error::invalid(format!(
            "cannot transform `{name}`: the rows have no top-level field with this name"
        )))
    }

    fn find(&mut self, members: &Members, name: &str) -> Option<usize> {
        let at = members.iter().position(|(known, _)| known == name)?;
        self.unseen.remove(name);
        Some(at)
    }
}

/// Returns a looked-up value as the JSON that its column has in a table source.
fn typed(column: &Column, text: &str) -> Json {
    let mut json = Vec::new();
    write_value(column, text, &mut json);
    Json::parse(&String::from_utf8_lossy(&json)).unwrap_or_else(|_| Json::String(text.to_owned()))
}

/// Returns `true` if a name such as `user.mail` also denotes a nested field, as it does to the server.
fn leads_into_value(path: &str, members: &Members) -> bool {
    members.iter().any(|(name, value)| {
        matches!(value, Json::Object(_) | Json::Array(_))
            && path.strip_prefix(name.as_str()).is_some_and(|rest| rest.starts_with('.'))
    })
}

/// Returns the fields that the steps read.
fn inputs(steps: &Transforms) -> BTreeSet<&str> {
    let keys = steps.lookups.iter().map(|lookup| &lookup.by);
    let renamed = steps.rename.iter().map(|(old, _)| old);
    keys.chain(&steps.mask).chain(&steps.drop).chain(renamed).map(String::as_str).collect()
}
