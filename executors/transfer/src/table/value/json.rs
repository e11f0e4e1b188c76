//! A canonical form of JSON, in which documents with equal content have equal text.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::number::Decimal;

/// Each level parses its content again, so the depth bounds both the stack and the time.
const MAX_DEPTH: usize = 128;

/// A document without white space, with sorted members and normalized numbers and strings.
#[derive(Debug, Default)]
pub(super) struct Canonical {
    pub(super) text: String,
    pub(super) has_duplicate_keys: bool,
}

impl Canonical {
    /// Returns `None` if the text is not JSON, or is nested too deeply.
    pub(super) fn of(text: &str) -> Option<Canonical> {
        let mut canonical = Canonical::default();
        canonical.push(serde_json::from_str(text).ok()?, 0)?;
        Some(canonical)
    }

    fn push(&mut self, raw: &RawValue, depth: usize) -> Option<()> {
        if depth >= MAX_DEPTH {
            return None;
        }

        let text = raw.get();
        match text.as_bytes().first()? {
            b'{' => {
                let RawMembers(mut members) = serde_json::from_str(text).ok()?;
                members.sort_by(|(one, _), (other, _)| one.cmp(other));
                self.has_duplicate_keys |= members.windows(2).any(|pair| pair[0].0 == pair[1].0);

                self.text.push('{');
                for (name, value) in members {
                    self.text.push_str(&format!("{}:", Value::from(name)));
                    self.push(value, depth + 1)?;
                    self.text.push(',');
                }
                self.text.push('}');
            }
            b'[' => {
                self.text.push('[');
                for item in serde_json::from_str::<Vec<&RawValue>>(text).ok()? {
                    self.push(item, depth + 1)?;
                    self.text.push(',');
                }
                self.text.push(']');
            }
            b'"' => self.text.push_str(&serde_json::from_str::<Value>(text).ok()?.to_string()),
            _ => match Decimal::parse(text) {
                Some(number) => self.text.push_str(&number.to_scientific()),
                // `true`, `false` and `null` have only one notation.
                None => self.text.push_str(text),
            },
        }
        Some(())
    }
}

/// Compares two documents, regardless of the order of members and the notation of numbers.
pub(crate) fn is_equivalent(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }

    let Some(one) = Canonical::of(one) else { return false };
    let Some(other) = Canonical::of(other) else { return false };
    one.text == other.text
}

/// The members of an object, including those with the same name.
pub(crate) struct RawMembers<'a>(pub(crate) Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for RawMembers<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(RawMembers(Vec::new()))
    }
}

impl<'de> Visitor<'de> for RawMembers<'de> {
    type Value = RawMembers<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
