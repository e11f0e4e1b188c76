//! MongoDB Extended JSON v2: <https://www.mongodb.com/docs/manual/reference/mongodb-extended-json/>.

use bson::{Bson, Document, JavaScriptCodeWithScope};
use serde_json::{Number, Value, json};

use super::value::ISO_DATES;
use crate::text;

/// After a `$`, each of these keys makes an object stand for another type.
const TYPE_KEYS: &str = "binary code date dbPointer maxKey minKey numberDecimal numberDouble numberInt numberLong oid \
    regularExpression symbol timestamp undefined uuid";

/// Returns `true` for a key that marks a type, also if it was escaped.
pub(super) fn is_reserved(key: &str) -> bool {
    key.starts_with('$') && TYPE_KEYS.split(' ').any(|name| name == key.trim_start_matches('$'))
}

/// Returns the relaxed form. The library's own would turn every date after the year 9999 into the end of that year.
pub(super) fn to_relaxed(value: Bson) -> Value {
    match value {
        Bson::Array(items) => items.into_iter().map(to_relaxed).collect(),
        Bson::Document(fields) => fields.into_iter().map(|(key, value)| (key, to_relaxed(value))).collect(),
        Bson::DateTime(date) if !ISO_DATES.contains(&date.timestamp_millis()) => {
            value.into_canonical_extjson()
        }
        Bson::JavaScriptCodeWithScope(_) => value.into_canonical_extjson(),
        _ => value.into_relaxed_extjson(),
    }
}

/// Returns the canonical form. Extended JSON cannot express a document with a reserved key, so that gets another `$`.
pub(super) fn to_escaped(value: Bson) -> Value {
    rename_reserved(value, |key| format!("${key}")).into_canonical_extjson()
}

/// The inverse of [`to_escaped`].
pub(super) fn parse_escaped(text: &str) -> Result<Bson, String> {
    Ok(rename_reserved(parse(text)?, |key| key.replacen('$', "", 1)))
}

fn rename_reserved(value: Bson, rename: fn(&str) -> String) -> Bson {
    let field = |(key, value): (String, Bson)| {
        (if is_reserved(&key) { rename(&key) } else { key }, rename_reserved(value, rename))
    };
    match value {
        Bson::Array(items) => items.into_iter().map(|item| rename_reserved(item, rename)).collect(),
        Bson::Document(fields) => fields.into_iter().map(field).collect::<Document>().into(),
        Bson::JavaScriptCodeWithScope(JavaScriptCodeWithScope { code, scope }) => {
            JavaScriptCodeWithScope { code, scope: scope.into_iter().map(field).collect() }.into()
        }
        _ => value,
    }
}

/// Parses Extended JSON in either form. A number that neither an integer nor a double holds exactly becomes a
/// Decimal128.
///
/// # Errors
/// Returns the reason if the text is malformed, or a number has more than 34 significant digits.
pub(super) fn parse(text: &str) -> Result<Bson, String> {
    let mut value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    protect_digits(&mut value);
    Bson::try_from(value).map_err(|error| error.to_string())
}

fn protect_digits(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(protect_digits),
        Value::Object(members) => members.values_mut().for_each(protect_digits),
        Value::Number(number) if !is_native(number) => *value = json!({ "$numberDecimal": number.as_str() }),
        _ => {}
    }
}

/// Returns `true` if the number is a 64-bit integer, or has a fraction or exponent and survives as a double.
fn is_native(number: &Number) -> bool {
    number.is_i64() || text::is_double(number.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_digits() {
        assert_eq!(
            parse("[1, 4294967296, 1.0, 0.1]").unwrap(),
            bson::bson!([1, 4_294_967_296_i64, 1.0, 0.1])
        );
        for text in ["18446744073709551615", "0.10000000000000000001", "1e-400", "1e400"] {
            assert_eq!(parse(text).unwrap(), Bson::Decimal128(text.parse().unwrap()));
        }
        assert!(parse(&"1".repeat(35)).is_err());
    }
}
