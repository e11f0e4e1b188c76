//! Reads JSON by taking values out of it. What stays was not carried over, so nothing gets lost unseen.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::draft::{Lost, NO_FIELD};

/// Reasons, each with the names of the fields for which it holds.
pub(super) type Reasons = [(&'static [&'static str], &'static str)];

/// Takes the value at a pointer such as `/container/image`. A value of another type stays.
pub(super) fn take<T: DeserializeOwned>(from: &mut Value, pointer: &str) -> Option<T> {
    let place = from.pointer_mut(pointer).filter(|place| !place.is_null())?;
    let value = T::deserialize(&*place).ok()?;
    place.take();
    Some(value)
}

/// Takes a text unless it is empty.
pub(super) fn text(from: &mut Value, pointer: &str) -> Option<String> {
    take::<String>(from, pointer).filter(|text| !text.is_empty())
}

/// Takes a number unless it is 0.
pub(super) fn positive(from: &mut Value, pointer: &str) -> Option<u64> {
    take::<u64>(from, pointer).filter(|number| *number > 0)
}

/// Takes a value if it is this text, and says whether it was.
pub(super) fn take_if_equal(from: &mut Value, pointer: &str, wanted: &str) -> bool {
    let is_wanted = |place: &&mut Value| place.as_str().is_some_and(|text| text.eq_ignore_ascii_case(wanted));
    from.pointer_mut(pointer).filter(is_wanted).map(Value::take).is_some()
}

/// The elements of a list, which stay in it.
pub(super) fn items<'a>(of: &'a mut Value, name: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    of.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Takes the elements of a list that can be translated.
pub(super) fn translate<T>(of: &mut Value, name: &str, mut how: impl FnMut(&Value) -> Option<T>) -> Vec<T> {
    items(of, name).filter_map(|item| how(item).inspect(|_| *item = Value::Null)).collect()
}

/// Takes fields that say nothing about what a job does.
pub(super) fn forget(from: &mut Value, names: &[&str]) {
    if let Value::Object(fields) = from {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Lists all that was not taken, by its path. It shows no values, because they may be secrets.
pub(super) fn rest(value: &Value, path: &str, reasons: &Reasons) -> Vec<Lost> {
    let field = |(name, value): (&String, &Value)| {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let within = rest(value, &path, reasons);
        match reasons.iter().find(|(names, _)| names.contains(&name.as_str())) {
            Some((_, why)) if !within.is_empty() => vec![Lost::new(path, *why)],
            _ => within,
        }
    };
    match value {
        Value::Object(fields) => fields.iter().flat_map(field).collect(),
        Value::Array(items) => {
            (0..).zip(items).flat_map(|(at, item)| rest(item, &format!("{path}[{at}]"), reasons)).collect()
        }
        _ if value.is_null() || *value == false || *value == "" || *value == 0.0 => Vec::new(),
        _ => vec![Lost::new(path, NO_FIELD)],
    }
}
