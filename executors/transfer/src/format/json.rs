//! Rows as JSON objects (RFC 8259). Values stay text, so that numbers keep all their digits.

use std::collections::HashSet;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::table::column::{Column, Kind};

pub(crate) mod extended;
pub(crate) mod nulls;
mod splitter;
mod writer;

pub(super) use splitter::Splitter;
pub(crate) use writer::{ObjectWriter, to_json};

/// A JSON object whose members have distinct names.
#[derive(Debug)]
pub(crate) struct Object {
    /// The names and the JSON text of the values, in their original order.
    pub(crate) members: Vec<(String, Box<RawValue>)>,
}

impl Object {
    /// Parses an object, or returns the reason why `text` is not one.
    pub(crate) fn parse(text: &[u8]) -> Result<Object, String> {
        let text = str::from_utf8(text).map_err(|_| "the text is not valid UTF-8")?;
        let object: Object = serde_json::from_str(text).map_err(|error| {
            // The position is relative to the record, so it would contradict the line number in the file.
            let message = error.to_string();
            format!(
                "invalid JSON: {}",
                message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause)
            )
        })?;
        let mut seen = HashSet::with_capacity(object.members.len());
        match object.members.iter().find(|(name, _)| !seen.insert(name)) {
            Some((name, _)) => Err(format!("the object has the field `{name}` twice")),
            None => Ok(object),
        }
    }
}

/// Formats the object on one line.
impl fmt::Display for Object {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("{")?;
        for (index, (name, value)) in self.members.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            let name = serde_json::Value::from(name.as_str());
            // In valid JSON, a line break can only be white space between tokens.
            write!(formatter, "{comma}{name}:{}", value.get().replace(['\n', '\r'], " "))?;
        }
        formatter.write_str("}")
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Object, D::Error> {
        deserializer.deserialize_map(ObjectVisitor)
    }
}

struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Object;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Object, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry()? {
            if members.len() == super::csv::MAX_FIELDS {
                return Err(serde::de::Error::custom("the object has too many fields"));
            }
            members.push(member);
        }
        Ok(Object { members })
    }
}

/// Converts a JSON value to the common row format, for a column of the destination. In a JSON column, `null`
/// is a value like any other, except as [`nulls`] describes.
pub(super) fn read_value(column: &Column, value: &RawValue) -> Result<Option<String>, String> {
    match value.get() {
        text if column.kind == Kind::Json => Ok(Some(text.to_owned())),
        text => read_scalar(text),
    }
}

/// Returns the content of a string, `None` for `null`, and the JSON text of any other value. A scalar of Extended
/// JSON counts as the string or number in it.
pub(crate) fn read_scalar(text: &str) -> Result<Option<String>, String> {
    match &*extended::plain(text) {
        "null" => Ok(None),
        text if text.starts_with('"') => {
            serde_json::from_str(text).map_err(|_| "a string has an unpaired surrogate escape".to_owned())
        }
        text => Ok(Some(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_digits_and_rejects_ambiguous_objects() {
        let object = Object::parse(br#"{"a": 1e999, "b": 0.10000000000000000001, "c": "\ud800"}"#).unwrap();
        let read = |index: usize| read_value(&Column::text("x"), &object.members[index].1);
        assert_eq!(read(0).unwrap().unwrap(), "1e999");
        assert_eq!(read(1).unwrap().unwrap(), "0.10000000000000000001");
        assert!(read(2).is_err());
        for text in [r#"{"a":1,"\u0061":2}"#, "[1]", "{} {}", "{\"a\":NaN}"] {
            assert!(Object::parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
