//! A JSON tree that keeps every digit of its numbers and the order of its members. `serde_json::Value` rounds
//! numbers to 64 bits.

use std::fmt;

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::format::json::extended;

/// Maximum nesting of arrays and objects, which bounds recursion.
const MAX_DEPTH: usize = 64;

/// The members of an object.
pub(super) type Members = Vec<(String, Json)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Json {
    Null,
    Bool(bool),
    /// A number, as it was written.
    Number(String),
    String(String),
    Array(Vec<Json>),
    Object(Members),
}

impl Json {
    pub(super) fn parse(text: &str) -> Result<Json, String> {
        serde_json::from_str(text).and_then(|raw| Json::from_raw(raw, 0)).map_err(|error| error.to_string())
    }

    /// Parses the values of an object's members.
    pub(super) fn parse_members<'a>(
        members: impl Iterator<Item = (String, &'a RawValue)>,
    ) -> Result<Members, String> {
        let members = members.map(|(name, value)| Ok((name, Json::from_raw(value, 1)?)));
        members.collect::<serde_json::Result<_>>().map_err(|error| error.to_string())
    }

    fn from_raw(raw: &RawValue, depth: usize) -> serde_json::Result<Json> {
        if depth > MAX_DEPTH {
            return Err(serde::de::Error::custom(format!("more than {MAX_DEPTH} levels of nesting")));
        }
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
                let members =
                    serde_json::Deserializer::from_str(text).deserialize_map(RawMembers)?.into_iter();
                let members = members.map(|(name, value)| Ok((name, Json::from_raw(value, depth + 1)?)));
                Json::Object(members.collect::<serde_json::Result<_>>()?)
            }
            _ => Json::Number(text.to_owned()),
        })
    }

    /// Returns the value that a piece of untyped text denotes, if it is not a string.
    pub(super) fn from_untyped(text: &str) -> Option<Json> {
        match text {
            "true" | "false" => Some(Json::Bool(text == "true")),
            _ => Decimal::parse(text).map(|_| Json::Number(text.to_owned())),
        }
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

    /// Returns the value as a cell of the common row format.
    pub(super) fn to_cell(&self) -> Option<String> {
        (*self != Json::Null).then(|| self.scalar().map_or_else(|| self.to_string(), str::to_owned))
    }

    /// Compares values, regardless of the order of members and the notation of numbers.
    pub(super) fn is_equivalent(&self, other: &Json) -> bool {
        match (self, other) {
            (Json::Number(one), Json::Number(two)) => Decimal::parse(one) == Decimal::parse(two),
            (Json::Array(one), Json::Array(two)) => {
                one.len() == two.len() && one.iter().zip(two).all(|(one, two)| one.is_equivalent(two))
            }
            (Json::Object(one), Json::Object(two)) => {
                let is_in_other =
                    |(name, one): &(String, Json)| other.get(name).is_some_and(|two| one.is_equivalent(two));
                one.len() == two.len() && one.iter().all(is_in_other)
            }
            _ => self == other,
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

/// Collects all members of an object, including those with a repeated name.
struct RawMembers;

impl<'a> Visitor<'a> for RawMembers {
    type Value = Vec<(String, &'a RawValue)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

/// The exact value of a number: `digits` times ten to the power of `exponent`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Decimal {
    is_negative: bool,
    /// Without leading and trailing zeros. Empty for zero.
    digits: String,
    exponent: i64,
}

impl Decimal {
    /// Parses a number in JSON's syntax, which excludes text such as `007` and `+1`.
    pub(super) fn parse(text: &str) -> Option<Decimal> {
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
        if !is_digits(whole) || !is_digits(fraction) || (whole.len() > 1 && whole.starts_with('0')) {
            return None;
        }
        let exponent = i64::from(exponent.parse::<i32>().ok()?);
        let all = format!("{whole}{fraction}");
        let significant = all.trim_end_matches('0');
        if significant.is_empty() {
            return Some(Decimal::default());
        }
        Some(Decimal {
            is_negative: text.starts_with('-'),
            digits: significant.trim_start_matches('0').to_owned(),
            exponent: exponent + i64::try_from(whole.len()).ok()? - i64::try_from(significant.len()).ok()?,
        })
    }

    /// Returns the value if it is an integer that fits into 128 bits.
    pub(super) fn to_integer(&self) -> Option<i128> {
        let digits = if self.digits.is_empty() { 0 } else { self.digits.parse::<i128>().ok()? };
        let value = digits.checked_mul(10_i128.checked_pow(u32::try_from(self.exponent).ok()?)?)?;
        Some(if self.is_negative { -value } else { value })
    }

    /// Returns `true` if the shortest notation of a floating-point number is this value.
    pub(super) fn equals_float(&self, float: impl fmt::LowerExp) -> bool {
        Decimal::parse(&format!("{float:e}")).as_ref() == Some(self)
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

    #[test]
    fn compares_numbers_by_value() {
        for (text, integer) in
            [("10.00", Some(10)), ("-1e2", Some(-100)), ("0.0", Some(0)), ("0.5", None), ("1e99", None)]
        {
            assert_eq!(Decimal::parse(text).unwrap().to_integer(), integer, "{text}");
        }
        for text in ["007", "+1", "1.", ".5", "", "NaN", "1e", " 1"] {
            assert_eq!(Decimal::parse(text), None, "{text}");
        }
        assert!(Decimal::parse("19.990").unwrap().equals_float(19.99_f32));
        assert!(!Decimal::parse("9007199254740993").unwrap().equals_float(9_007_199_254_740_992_f64));
    }
}
