//! Reads list parameters and the fields of array items, both of which are JSON (RFC 8259).
//!
//! A string yields its contents, and any other value its source text, so that numbers are never rounded.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

pub fn is_valid(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Returns the items of a JSON array, or `None` if `text` is not one or an item contains a NUL.
pub fn items(text: &str) -> Option<Vec<String>> {
    serde_json::from_str::<Vec<&RawValue>>(text).ok()?.into_iter().map(|item| unquote(item.get())).collect()
}

/// Returns the field of a JSON object at a path such as `image.tag`, or `None` if it is missing or contains a NUL.
pub fn field(text: &str, path: &str) -> Option<String> {
    unquote(path.split('.').try_fold(text, |object, name| {
        Some(serde_json::from_str::<BTreeMap<String, &RawValue>>(object).ok()?.remove(name)?.get())
    })?)
}

fn unquote(value: &str) -> Option<String> {
    let text: String =
        if value.starts_with('"') { serde_json::from_str(value).ok()? } else { value.to_owned() };
    (!text.contains('\0')).then_some(text)
}
