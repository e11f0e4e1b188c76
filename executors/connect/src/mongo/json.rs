//! MongoDB Extended JSON v2: <https://www.mongodb.com/docs/manual/reference/mongodb-extended-json/>.

use bson::Bson;
use serde_json::{Number, Value, json};

use crate::text;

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
