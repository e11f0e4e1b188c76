//! Reads the keys of a section in the file of channels. No error shows a value, because it may be a secret.

use toml::{Table, Value};

/// Refuses keys that have no meaning. `of` names the kind of the channel.
pub(crate) fn check_keys(section: &Table, of: &str, keys: &[&str]) -> Result<(), String> {
    match section.keys().find(|key| !keys.contains(&key.as_str())) {
        Some(other) => Err(format!("{of} has no key `{other}`; it has {}", keys.join(", "))),
        None => Ok(()),
    }
}

/// Returns a text that must be there.
pub(super) fn text<'a>(section: &'a Table, key: &str) -> Result<&'a str, String> {
    section.get(key).and_then(Value::as_str).ok_or_else(|| format!("it needs a text `{key}`"))
}

/// Whether the receiver may have an address that is not public.
pub(super) fn private(section: &Table) -> Result<bool, String> {
    match section.get("private") {
        None => Ok(false),
        Some(value) => value.as_bool().ok_or_else(|| "`private` is `true` or `false`".to_owned()),
    }
}
