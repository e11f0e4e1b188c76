//! A JSON tree that keeps every digit of its numbers and the order of its members. `serde_json::Value` rounds
//! numbers to 64 bits.

use std::fmt;

use serde_json::value::RawValue;

use crate::format::json::extended;
use crate::table::value::json::RawMembers;

/// Maximum nesting of arrays and objects, which bounds recursion.
const MAX_DEPTH: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Json {
    Null,
    Bool(bool),
    /// A number, as it was written.
    Number(String),
    String(String),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    pub(super) fn parse(text: &str) -> Result<Json, String> {
        serde_json::from_str(text).and_then(|raw| Json::from_raw(raw, 0)).map_err(|error| error.to_string())
    }

    fn from_raw(raw: &RawValue, depth: usize) -> serde_json::Result<Json> {
        if depth > MAX_DEPTH {
            return Err(serde::de::Error::custom(format!("more than {MAX_DEPTH} levels of nesting")));
        }

        // The text is valid JSON, so its first byte tells its type.
        let text = raw.get();
        Ok(match text.as_bytes().first() {
            Some(b'n') => Json::Null,
            Some(b't' | b'f') => Json::Bool(text == "true"),
            Some(b'"') => Json::String(serde_json::from_str(text)?),
            Some(b'[') => {
                let items = serde_json::from_str::<Vec<&RawValue>>(text)?.into_iter();
                Json::Array(items.map(|item| Json::from_raw(item, depth + 1)).collect::<Result<_, _>>()?)
            }
            Some(b'{') => {
                let RawMembers(members) = serde_json::from_str(text)?;
                let members =
                    members.into_iter().map(|(name, value)| Ok((name, Json::from_raw(value, depth + 1)?)));
                Json::Object(members.collect::<serde_json::Result<_>>()?)
            }
            _ => Json::Number(text.to_owned()),
        })
    }

    /// Replaces the scalars of Extended JSON, at any depth, with plain strings and numbers.
    pub(super) fn unwrap_extended(&mut self) {
        match self {
            Json::Object(members) if matches!(&members[..], [(name, _)] if name.starts_with('$')) => {
                if let Ok(plain) = Json::parse(&extended::plain(&self.to_string())) {
                    *self = plain;
                }
            }
            Json::Object(members) => members.iter_mut().for_each(|(_, value)| value.unwrap_extended()),
            Json::Array(items) => items.iter_mut().for_each(Json::unwrap_extended),
            Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {}
        }
    }

    /// Returns a member of an object.
    pub(super) fn get(&self, name: &str) -> Option<&Json> {
        let Json::Object(members) = self else { return None };
        members.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Returns the text of a string, a number or a Boolean.
    pub(super) fn scalar(&self) -> Option<&str> {
        match self {
            Json::Bool(value) => Some(if *value { "true" } else { "false" }),
            Json::Number(text) | Json::String(text) => Some(text),
            Json::Null | Json::Array(_) | Json::Object(_) => None,
        }
    }

    /// Calls `visit` with the text of the value, or of each of its elements.
    pub(super) fn visit_texts(&self, visit: &mut dyn FnMut(&str)) {
        match self {
            Json::Array(items) => items.iter().for_each(|item| item.visit_texts(visit)),
            value => value.to_cell().iter().for_each(|text| visit(text)),
        }
    }

    /// Returns the value as a cell of the common row format.
    pub(super) fn to_cell(&self) -> Option<String> {
        match self {
            Json::Null => None,
            Json::Number(text) | Json::String(text) => Some(text.clone()),
            Json::Bool(_) | Json::Array(_) | Json::Object(_) => Some(self.to_string()),
        }
    }
}

/// Writes the value on one line, without tabs.
impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |text: &str| serde_json::to_string(text).map_err(|_| fmt::Error);
        let comma = |at: usize| if at > 0 { "," } else { "" };
        match self {
            Json::Null => f.write_str("null"),
            Json::Bool(value) => value.fmt(f),
            Json::Number(text) => f.write_str(text),
            Json::String(text) => f.write_str(&quoted(text)?),
            Json::Array(items) => {
                f.write_str("[")?;
                items.iter().enumerate().try_for_each(|(at, item)| write!(f, "{}{item}", comma(at)))?;
                f.write_str("]")
            }
            Json::Object(members) => {
                f.write_str("{")?;
                for (at, (name, value)) in members.iter().enumerate() {
                    write!(f, "{}{}:{value}", comma(at), quoted(name)?)?;
                }
                f.write_str("}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_digits_and_order_and_bounds_nesting() {
        let text = r#"{"b":12345678901234567890.10,"a":[true,null,"x\ty"],"b":{}}"#;
        assert_eq!(Json::parse(&text.replace(',', " ,\n")).unwrap().to_string(), text);
        assert!(Json::parse(&("[".repeat(1000) + &"]".repeat(1000))).is_err());
    }
}
