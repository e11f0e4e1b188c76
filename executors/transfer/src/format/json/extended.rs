//! The scalars of MongoDB's Extended JSON, such as `{"$oid": "..."}`, which only MongoDB understands:
//! <https://www.mongodb.com/docs/manual/reference/mongodb-extended-json/>.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::table::rows::hex;
use crate::table::value::parse_uuid;

const UUID_SUBTYPE: &str = "04";

/// Returns the JSON text of the string or number that `text` wraps, or else `text` itself.
pub(crate) fn plain(text: &str) -> Cow<'_, str> {
    unwrap(text).map_or(Cow::Borrowed(text), Cow::Owned)
}

fn unwrap(text: &str) -> Option<String> {
    text.strip_prefix('{')?.trim_start().strip_prefix("\"$")?;
    let Ok(Value::Object(object)) = serde_json::from_str(text) else { return None };
    if object.len() != 1 {
        return None;
    }

    let (name, value) = object.iter().next()?;
    match (name.as_str(), value) {
        ("$oid" | "$uuid" | "$date", Value::String(_)) => Some(value.to_string()),
        ("$date", _) => {
            let millis = value.get("$numberLong")?.as_str()?.parse().ok()?;
            Some(format!("\"{}\"", Timestamp::from_millisecond(millis).ok()?))
        }
        ("$binary", _) => {
            let bytes = hex(&BASE64.decode(value.get("base64")?.as_str()?).ok()?);
            let is_uuid = value.get("subType")? == UUID_SUBTYPE;
            Some(
                Value::from(if is_uuid { parse_uuid(bytes.strip_prefix("\\x")?)? } else { bytes })
                    .to_string(),
            )
        }
        ("$numberInt" | "$numberLong" | "$numberDouble" | "$numberDecimal", Value::String(number)) => {
            // `NaN` and `Infinity` stay strings.
            let is_number =
                number.parse::<f64>().is_ok() && serde_json::from_str::<&RawValue>(number).is_ok();
            Some(if is_number { number.clone() } else { value.to_string() })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwraps_only_scalars() {
        for (text, expected) in [
            (r#"{ "$oid": "00ff" }"#, r#""00ff""#),
            (r#"{"$date":{"$numberLong":"-1"}}"#, r#""1969-12-31T23:59:59.999Z""#),
            (r#"{"$numberDecimal":"0.10000000000000000001"}"#, "0.10000000000000000001"),
            (r#"{"$binary":{"base64":"AP8=","subType":"00"}}"#, r#""\\x00ff""#),
            (
                r#"{"$binary":{"base64":"AAAAAAAAAAAAAAAAAAAA/w==","subType":"04"}}"#,
                r#""00000000-0000-0000-0000-0000000000ff""#,
            ),
            (r#"{"$numberDouble":"NaN"}"#, r#""NaN""#),
            (r#"{"$numberInt":"[1]"}"#, r#""[1]""#),
        ] {
            assert_eq!(plain(text), expected);
        }
        for text in [r#"{"$oid":"a","b":1}"#, r#"{"$ref":"a"}"#, r#"{"$date":{}}"#, r#""$oid""#] {
            assert_eq!(plain(text), text);
        }
    }
}
