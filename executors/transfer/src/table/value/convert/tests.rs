//! Tests that a value is converted to a column's type without loss, unless a `cast` rule permits the loss.
//!
//! The number in a `Kind` is the width in bytes for `Int` and `Float`, the length for `Char` and `Text`, and
//! the fractional digits for times. `Decimal` has a precision and a scale.

use proptest::prelude::*;

use super::*;

/// Converts text from a file. Returns the value, or the error.
fn convert(kind: Kind, rules: &str, value: &str) -> String {
    let element = (kind == Kind::Array).then_some(Kind::Decimal(Some((3, 1))));
    let to = Column { kind, element, native_type: Some(("pg", "type".to_owned())), ..Column::text("a") };
    let cast = Cast::parse(rules).ok();
    let mut converter = Converter::new(&Column::text("a"), &to, cast.as_ref()).unwrap();
    converter.convert(value).map_or_else(|error| error, |value| value.unwrap_or("NULL".to_owned()))
}

#[test]
fn values_that_fit_need_no_cast() {
    for (kind, value, stored) in [
        (Kind::Int(2), "5.00", "5"),
        (Kind::Decimal(Some((3, 1))), "-12.500", "-12.5"),
        (Kind::Decimal(None), "1.50", "1.50"),
        (Kind::Float(4), "0.1", "1e-1"),
        (Kind::Float(8), "0.10000000000000001", "1e-1"),
        (Kind::Char(3), "DE ", "DE"),
        (Kind::Bytes, "a\\", "\\x615c"),
        (Kind::Date, "2026-01-31T00:00", "2026-01-31"),
        (Kind::Date, "0044-03-15 BC", "0044-03-15 BC"),
        (Kind::Time(0), "-838:59:59.000", "-838:59:59"),
        (Kind::TimestampTz(3), "9999-12-31T23:59:59.5+0100", "9999-12-31 22:59:59.5+00"),
        (Kind::Array, "[1.5, null]", r#"{"1.5",NULL}"#),
        (Kind::Array, "[0:0]={1}", r#"[0:0]={"1"}"#),
    ] {
        assert_eq!(convert(kind, "", value), stored);
    }
}

#[test]
fn lossy_conversions_need_their_rule() {
    for (kind, rules, value, stored) in [
        (Kind::Int(4), "round", "-2.5", "-3"),
        (Kind::Decimal(Some((8, 2))), "truncate", "0.999", "0.99"),
        // 2^24 + 1 and 2^53 + 1 are the first integers that the two widths cannot represent.
        (Kind::Float(4), "round", "16777217", "1.6777216e7"),
        (Kind::Float(8), "round", "9007199254740993", "9.007199254740992e15"),
        (Kind::Float(4), "round", "1e-60", "0e0"),
        (Kind::Text(Some(2)), "truncate", "éé ", "éé"),
        (Kind::Char(3), "truncate", "a ", "a"),
        (Kind::Text(None), "strip_nul", "a\0b", "ab"),
        (Kind::Bool, "nonzero_is_true", "2", "t"),
        (Kind::Date, "zero_date_to_null", "0000-00-00", "NULL"),
        (Kind::Date, "truncate", "1969-12-31 23:00", "1969-12-31"),
        (Kind::Date, "format=%d/%m/%Y", "03/04/2026", "2026-04-03"),
        (Kind::Time(0), "round", "10:00:00.5", "10:00:01"),
        (Kind::DateTime(0), "round", "2026-01-31 23:59:59.999999", "2026-02-01 00:00:00"),
        (Kind::DateTime(6), "zone=+02:00", "2026-01-31 23:00:00Z", "2026-02-01 01:00:00"),
        (Kind::TimestampTz(6), "zone=-05:00", "2026-01-31", "2026-01-31 05:00:00+00"),
        (Kind::TimestampTz(6), "format=%s", "86400", "1970-01-02 00:00:00+00"),
        (Kind::Array, "round", "{1.25}", r#"{"1.3"}"#),
    ] {
        let error = convert(kind, "", value);
        assert!(error.starts_with("cannot convert") && error.contains("`cast: {a: "), "{value}: {error}");
        assert_eq!(convert(kind, rules, value), stored);
    }
}

/// The first two values overflow only once they are rounded, to 32768 and 100.0.
#[test]
fn no_rule_permits_overflow() {
    for (kind, value) in
        [(Kind::Int(2), "32767.5"), (Kind::Decimal(Some((3, 1))), "99.95"), (Kind::Float(4), "1e39")]
    {
        assert!(convert(kind, "round", value).contains("is out of range"), "{value}");
    }
}

proptest! {
    #[test]
    fn no_text_panics(value in r#"(2026-01-31[ T])?[-+0-9:.eZ{}\[\]",\\= é]{0,24}"#) {
        for kind in [Kind::Int(8), Kind::Float(4), Kind::Decimal(None), Kind::Time(3), Kind::TimestampTz(0), Kind::Array] {
            convert(kind, "round", &value);
        }
    }
}
