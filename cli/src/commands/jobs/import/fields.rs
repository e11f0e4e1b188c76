//! Destructive JSON accessors. Each read removes the value, so whatever remains afterward was not converted
//! and can be reported.
//!
//! The importer reads another scheduler's job definition through these functions, which replace what they
//! take with null, and finally calls `leftovers`. No setting is thus dropped silently, even one that the
//! importer does not know. A leftover is either *blocking*, so that the user must resolve it before applying
//! the spec, or a note.

use std::str::FromStr;

use serde_json::Value;

use super::draft::{NO_FIELD, Unsupported};

/// Groups of field names, each with the reason those fields are unsupported.
pub(super) type Table = [(&'static [&'static str], &'static str)];

/// Explanations for the fields that an importer does not convert. A field in neither table is blocking.
#[derive(Debug)]
pub(super) struct Reasons {
    pub(super) blocking: &'static Table,
    /// Fields that do not affect the job's behavior.
    pub(super) notes: &'static Table,
}

impl Reasons {
    /// Reports the field `name` as `what`, if either table lists it.
    fn explain(&self, name: &str, what: &str) -> Option<Unsupported> {
        let find =
            |table: &Table| table.iter().find(|(names, _)| names.contains(&name)).map(|(_, reason)| *reason);
        let blocking = find(self.blocking).map(|reason| Unsupported::new(what, reason));
        blocking.or_else(|| find(self.notes).map(|reason| Unsupported::note(what, reason)))
    }
}

/// Returns the text of a string, a number or a boolean. Chronos accepts each in place of the others.
pub(super) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

pub(super) fn boolean(value: &Value) -> Option<bool> {
    scalar(value)?.to_lowercase().parse().ok()
}

/// Takes the value at a JSON pointer such as `/container/image`. A value that `convert` rejects is left in place.
fn take<T>(from: &mut Value, pointer: &str, convert: impl Fn(&Value) -> Option<T>) -> Option<T> {
    let slot = from.pointer_mut(pointer)?;
    let value = convert(slot)?;
    slot.take();
    Some(value)
}

/// Takes a string. Returns `None` if it is empty.
pub(super) fn text(from: &mut Value, pointer: &str) -> Option<String> {
    take(from, pointer, scalar).filter(|text| !text.is_empty())
}

pub(super) fn number<T: FromStr>(from: &mut Value, pointer: &str) -> Option<T> {
    take(from, pointer, |value| scalar(value)?.parse().ok())
}

pub(super) fn flag(from: &mut Value, pointer: &str) -> Option<bool> {
    take(from, pointer, boolean)
}

/// Takes the value if it equals `expected`, ignoring case. Returns true if it did.
pub(super) fn take_if_equal(from: &mut Value, pointer: &str, expected: &str) -> bool {
    let Some(slot) = from.pointer_mut(pointer) else { return false };

    let is_match = slot.as_str().is_some_and(|text| text.eq_ignore_ascii_case(expected));
    if is_match {
        *slot = Value::Null;
    }
    is_match
}

/// Iterates over an array's elements without removing them.
fn items<'a>(parent: &'a mut Value, name: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    parent.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Takes the array elements that `convert` accepts.
pub(super) fn translate<T>(
    parent: &mut Value,
    name: &str,
    mut convert: impl FnMut(&Value) -> Option<T>,
) -> Vec<T> {
    let mut converted = Vec::new();
    for item in items(parent, name) {
        let Some(value) = convert(item) else { continue };
        converted.push(value);

        // A null keeps the indexes of the other elements, by which they are reported.
        *item = Value::Null;
    }
    converted
}

/// Removes fields that do not affect the job's behavior.
pub(super) fn discard(from: &mut Value, names: &[&str]) {
    if let Value::Object(fields) = from {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Reports the path of every value that was not taken. Omits the values of unknown fields, which may be secrets.
pub(super) fn leftovers(value: &Value, path: &str, reasons: &Reasons) -> Vec<Unsupported> {
    let field = |(name, value): (&String, &Value)| {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let nested = leftovers(value, &path, reasons);

        // If anything remains of a field with a known reason, report it once as a whole, instead of each
        // nested value.
        match reasons.explain(name, &with_value(&path, value)) {
            Some(unsupported) if !nested.is_empty() => vec![unsupported],
            _ => nested,
        }
    };
    match value {
        Value::Object(fields) => fields.iter().flat_map(field).collect(),
        Value::Array(items) => (0..)
            .zip(items)
            .flat_map(|(at, item)| leftovers(item, &format!("{path}[{at}]"), reasons))
            .collect(),
        _ if is_unset(value) => Vec::new(),
        _ => vec![Unsupported::new(path, NO_FIELD)],
    }
}

/// Returns true for a value that asks for nothing, and so need not be reported.
fn is_unset(value: &Value) -> bool {
    value.is_null() || boolean(value) == Some(false) || *value == "" || *value == 0.0
}

/// Formats a field with its unconverted value, so that the user finds the value in the generated spec's
/// notes. Leaves out a value that may contain credentials.
fn with_value(path: &str, value: &Value) -> String {
    let mut rest = value.clone();
    if let Value::Array(items) = &mut rest {
        items.retain(|item| !item.is_null());
    }

    let text = rest.to_string();
    if may_hold_credentials(&text) { path.to_owned() } else { format!("{path} {text}") }
}

/// Returns true if `text` may have a URL with a password or a signature.
pub(super) fn may_hold_credentials(text: &str) -> bool {
    text.contains("://") && text.contains(['@', '?'])
}

/// Recursively removes nulls, which importers use for fields that the spec should omit.
pub(super) fn remove_nulls(value: &mut Value) {
    if let Value::Array(items) = value {
        items.iter_mut().for_each(remove_nulls);
    } else if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}
