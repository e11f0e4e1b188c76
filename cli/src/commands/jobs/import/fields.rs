//! Destructive JSON accessors. Each read removes the value, so whatever remains afterward was not converted
//! and can be reported.

use serde::de::DeserializeOwned;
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

/// Takes the value at a JSON pointer such as `/container/image`. A value of the wrong type is left in place.
pub(super) fn take<T: DeserializeOwned>(from: &mut Value, pointer: &str) -> Option<T> {
    let slot = from.pointer_mut(pointer).filter(|slot| !slot.is_null())?;
    let value = T::deserialize(&*slot).ok()?;
    slot.take();
    Some(value)
}

/// Takes a string. Returns `None` if it is empty.
pub(super) fn text(from: &mut Value, pointer: &str) -> Option<String> {
    take::<String>(from, pointer).filter(|text| !text.is_empty())
}

/// Takes the value if it equals `expected`, ignoring case. Returns true if it did.
pub(super) fn take_if_equal(from: &mut Value, pointer: &str, expected: &str) -> bool {
    let is_match = |slot: &&mut Value| slot.as_str().is_some_and(|text| text.eq_ignore_ascii_case(expected));
    from.pointer_mut(pointer).filter(is_match).map(Value::take).is_some()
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
    items(parent, name).filter_map(|item| convert(item).inspect(|_| *item = Value::Null)).collect()
}

/// Removes fields that do not affect the job's behavior.
pub(super) fn discard(from: &mut Value, names: &[&str]) {
    if let Value::Object(fields) = from {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Reports the path of every value that was not taken. Omits the values, which may be secrets.
pub(super) fn leftovers(value: &Value, path: &str, reasons: &Reasons) -> Vec<Unsupported> {
    let field = |(name, value): (&String, &Value)| {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let nested = leftovers(value, &path, reasons);
        match reasons.explain(name, &path) {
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
        _ if value.is_null() || *value == false || *value == "" || *value == 0.0 => Vec::new(),
        _ => vec![Unsupported::new(path, NO_FIELD)],
    }
}
