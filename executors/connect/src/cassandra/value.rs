//! Converts between CQL values and the text in which the connector protocol carries values between stores.
//!
//! Reads use `to_text`, and loads use `to_cell`. A conversion never rounds or drops anything: it returns
//! `None` for `1.5` as a `varint`, or for `[1, 1]` as a set.
//!
//! Lists, sets, tuples and vectors are JSON arrays. User-defined types and maps are JSON objects, so the map
//! `{1: 'a'}` becomes `{"1":"a"}`.

use std::collections::HashSet;
use std::fmt::{LowerExp, Write as _};
use std::str::FromStr;

use berth_connector::Type;
use jiff::fmt::temporal::Pieces;
use num_bigint::BigInt;
use scylla::cluster::metadata::{CollectionType, ColumnType, NativeType};
use scylla::value::{
    CqlDate, CqlDecimal, CqlDuration, CqlTime, CqlTimestamp, CqlTimeuuid, CqlValue, CqlVarint,
};
use serde_json::{Map, Value};

use super::types::{self, CqlType};
use crate::text::{self, UTC, Unit};

const MILLIS: Unit = Unit::with_digits(3);
const NANOS: Unit = Unit::with_digits(9);
/// The number of 1970-01-01 as a `date`.
const EPOCH_DAY: i64 = 1 << 31;
/// Maximum number of zeros that are written out in place of an exponent.
const MAX_ZEROS: u16 = 1000;
/// The indexes of a duration's three fields.
const MONTHS: usize = 0;
const DAYS: usize = 1;
const NANOSECONDS: usize = 2;
/// The units of a duration, each with the field that it counts and its size.
const DURATION_UNITS: [(&str, usize, u64); 9] = [
    ("y", MONTHS, 12),
    ("mo", MONTHS, 1),
    ("d", DAYS, 1),
    ("h", NANOSECONDS, 3_600_000_000_000),
    ("m", NANOSECONDS, 60_000_000_000),
    ("s", NANOSECONDS, 1_000_000_000),
    ("ms", NANOSECONDS, 1_000_000),
    ("us", NANOSECONDS, 1_000),
    ("ns", NANOSECONDS, 1),
];

pub(super) fn to_text(value: &CqlValue) -> Option<String> {
    Some(match value {
        CqlValue::Boolean(value) => text::format_bool(*value),
        CqlValue::TinyInt(number) => number.to_string(),
        CqlValue::SmallInt(number) => number.to_string(),
        CqlValue::Int(number) => number.to_string(),
        CqlValue::BigInt(number) => number.to_string(),
        CqlValue::Counter(counter) => counter.0.to_string(),
        CqlValue::Float(number) => text::format_float(*number),
        CqlValue::Double(number) => text::format_float(*number),
        CqlValue::Varint(number) => {
            BigInt::from_signed_bytes_be(number.as_signed_bytes_be_slice()).to_string()
        }
        CqlValue::Decimal(number) => Decimal::from(number).format(),
        CqlValue::Text(text) | CqlValue::Ascii(text) => text.clone(),
        CqlValue::Inet(address) => address.to_string(),
        CqlValue::Duration(duration) => format_duration(duration),
        CqlValue::Blob(bytes) => text::format_bytes(bytes),
        CqlValue::Date(date) => Unit::DAY.format_date(i64::from(date.0) - EPOCH_DAY)?,
        CqlValue::Time(time) => NANOS.format_time(time.0)?,
        CqlValue::Timestamp(time) => MILLIS.format_timestamp(time.0, UTC),
        CqlValue::Uuid(uuid) => text::format_uuid(uuid.as_bytes()),
        CqlValue::Timeuuid(uuid) => text::format_uuid(uuid.as_bytes()),
        CqlValue::List(_)
        | CqlValue::Set(_)
        | CqlValue::Vector(_)
        | CqlValue::Tuple(_)
        | CqlValue::Map(_)
        | CqlValue::UserDefinedType { .. } => to_json(value)?.to_string(),
        _ => return None,
    })
}

fn to_json(value: &CqlValue) -> Option<Value> {
    let nullable = |value: &Option<CqlValue>| value.as_ref().map_or(Some(Value::Null), to_json);
    match value {
        CqlValue::List(items) | CqlValue::Set(items) | CqlValue::Vector(items) => items.iter().map(to_json).collect(),
        CqlValue::Tuple(items) => items.iter().map(nullable).collect(),
        CqlValue::Map(entries) => entries.iter().map(|(key, value)| to_text(key).zip(to_json(value))).collect(),
        CqlValue::UserDefinedType { fields, .. } => {
            fields.iter().map(|(name, value)| Some((name.clone(), nullable(value)?))).collect()
        }
        CqlValue::Boolean(value) => Some(Value::Bool(*value)),
        CqlValue::TinyInt(_)
        | CqlValue::SmallInt(_)
        | CqlValue::Int(_)
        | CqlValue::BigInt(_)
        | CqlValue::Varint(_)
        | CqlValue::Decimal(_)
        | CqlValue::Float(_)
        // JSON has no number for NaN and the infinities.
        | CqlValue::Double(_) => to_text(value).map(|text| text.parse().map_or(Value::String(text), Value::Number)),
        _ => to_text(value).map(Value::String),
    }
}

/// Returns what a column stores for a text: `Some(None)` for NULL, and `None` if the text does not fit the type.
pub(super) fn to_cell(text: &str, cql_type: &CqlType, is_key: bool) -> Option<Option<CqlValue>> {
    // Types other than scalars arrive as JSON, whose `null` can only be stored as NULL. For a scalar, the
    // text `null` has no special meaning.
    if text == "null" && !matches!(cql_type, ColumnType::Native(_)) {
        return Some(None);
    }

    let value = from_text(text, cql_type)?;
    let is_empty = match &value {
        CqlValue::List(items) | CqlValue::Set(items) => items.is_empty(),
        other => other.as_map().is_some_and(Vec::is_empty),
    };

    // Unless a collection is frozen, Cassandra does not distinguish an empty one from NULL.
    let is_unfrozen = matches!(cql_type, ColumnType::Collection { frozen: false, .. }) && !is_key;
    let is_null = is_unfrozen && is_empty;
    Some((!is_null).then_some(value))
}

/// Sorts all sets and maps within a value by their text, so that equal values have equal texts.
pub(super) fn sort(value: &mut CqlValue) {
    match value {
        CqlValue::Set(items) => {
            items.iter_mut().for_each(sort);
            items.sort_by_cached_key(to_text);
        }
        CqlValue::Map(entries) => {
            entries.iter_mut().flat_map(|(key, value)| [key, value]).for_each(sort);
            entries.sort_by_cached_key(|(key, _)| to_text(key));
        }
        CqlValue::List(items) | CqlValue::Vector(items) => items.iter_mut().for_each(sort),
        CqlValue::Tuple(items) => items.iter_mut().flatten().for_each(sort),
        CqlValue::UserDefinedType { fields, .. } => {
            fields.iter_mut().flat_map(|(_, value)| value).for_each(sort)
        }
        _ => {}
    }
}

fn from_text(text: &str, cql_type: &CqlType) -> Option<CqlValue> {
    let ColumnType::Native(native) = cql_type else {
        return from_json(&serde_json::from_str(text).ok()?, cql_type);
    };

    Some(match native {
        NativeType::Boolean => CqlValue::Boolean(text::parse_bool(text)?),
        NativeType::TinyInt => CqlValue::TinyInt(text.parse().ok()?),
        NativeType::SmallInt => CqlValue::SmallInt(text.parse().ok()?),
        NativeType::Int => CqlValue::Int(text.parse().ok()?),
        NativeType::BigInt => CqlValue::BigInt(text.parse().ok()?),
        NativeType::Float => CqlValue::Float(parse_float(text)?),
        NativeType::Double => CqlValue::Double(parse_float(text)?),
        NativeType::Varint => {
            // After normalizing, an integer has a scale of at most 0: 1200 is 12 with the scale -2. A number
            // with a fraction has a positive scale, and fails the conversion to `u16`.
            let number = Decimal::parse(text)?.normalize();
            let zeros =
                u16::try_from(number.scale.checked_neg()?).ok().filter(|zeros| *zeros <= MAX_ZEROS)?;
            let number = number.unscaled * BigInt::from(10).pow(zeros.into());
            CqlValue::Varint(CqlVarint::from_signed_bytes_be(number.to_signed_bytes_be()))
        }
        NativeType::Decimal => {
            let Decimal { unscaled, scale } = Decimal::parse(text)?;
            let bytes = unscaled.to_signed_bytes_be();
            let scale = scale.try_into().ok()?;
            CqlValue::Decimal(CqlDecimal::from_signed_be_bytes_and_exponent(bytes, scale))
        }
        NativeType::Text => CqlValue::Text(text.to_owned()),
        NativeType::Ascii if text.is_ascii() => CqlValue::Ascii(text.to_owned()),
        NativeType::Inet => CqlValue::Inet(text.parse().ok()?),
        NativeType::Duration => CqlValue::Duration(parse_duration(text)?),
        NativeType::Blob => CqlValue::Blob(text::parse_bytes(text)?),
        NativeType::Date => {
            CqlValue::Date(CqlDate((Unit::DAY.parse_timestamp(text)? + EPOCH_DAY).try_into().ok()?))
        }
        NativeType::Time => CqlValue::Time(CqlTime(NANOS.parse_time(text)?)),
        NativeType::Timestamp => {
            // Within JSON, a timestamp can have any offset.
            let pieces = Pieces::parse(text).ok()?;
            let local = MILLIS.parse_timestamp(&pieces.date().to_datetime(pieces.time()?).to_string())?;
            let offset_millis = i64::from(pieces.to_numeric_offset()?.seconds()) * 1000;
            CqlValue::Timestamp(CqlTimestamp(local - offset_millis))
        }
        NativeType::Uuid => CqlValue::Uuid(CqlTimeuuid::from_bytes(text::parse_uuid(text)?).into()),
        NativeType::Timeuuid => {
            let is_version_1 = |bytes: &[u8; 16]| bytes[6] >> 4 == 1;
            CqlValue::Timeuuid(CqlTimeuuid::from_bytes(text::parse_uuid(text).filter(is_version_1)?))
        }
        _ => return None,
    })
}

fn from_json(json: &Value, cql_type: &CqlType) -> Option<CqlValue> {
    let nullable = |json: &Value, cql_type| {
        if json.is_null() { Some(None) } else { from_json(json, cql_type).map(Some) }
    };
    let elements = |items: &[Value], element| {
        items.iter().map(|item| from_json(item, element)).collect::<Option<Vec<_>>>()
    };

    match (json, cql_type) {
        (Value::Bool(value), ColumnType::Native(NativeType::Boolean)) => Some(CqlValue::Boolean(*value)),
        (Value::String(text), ColumnType::Native(_)) => from_text(text, cql_type),
        (Value::Number(number), ColumnType::Native(_))
            if types::column("", cql_type).ok()?.kind != Type::Text =>
        {
            from_text(number.as_str(), cql_type)
        }
        (Value::Array(items), ColumnType::Collection { typ: CollectionType::List(element), .. }) => {
            elements(items, element).map(CqlValue::List)
        }
        (Value::Array(items), ColumnType::Collection { typ: CollectionType::Set(element), .. }) => {
            elements(items, element).filter(|items| are_distinct(items.iter())).map(CqlValue::Set)
        }
        (Value::Array(items), ColumnType::Vector { typ, dimensions })
            if items.len() == usize::from(*dimensions) =>
        {
            elements(items, typ).map(CqlValue::Vector)
        }
        (Value::Array(items), ColumnType::Tuple(types)) if items.len() == types.len() => items
            .iter()
            .zip(types)
            .map(|(item, typ)| nullable(item, typ))
            .collect::<Option<_>>()
            .map(CqlValue::Tuple),
        (Value::Object(members), ColumnType::Collection { typ: CollectionType::Map(key, value), .. }) => {
            map_from_json(members, key, value)
        }
        (Value::Object(members), ColumnType::UserDefinedType { definition, .. }) => {
            let types = &definition.field_types;
            let is_field = |member: &String| types.iter().any(|(name, _)| name == member);
            if !members.keys().all(is_field) {
                return None;
            }

            let fields = types.iter().map(|(name, typ)| {
                Some((name.to_string(), nullable(members.get(name.as_ref()).unwrap_or(&Value::Null), typ)?))
            });
            let keyspace = definition.keyspace.to_string();
            let name = definition.name.to_string();
            Some(CqlValue::UserDefinedType { keyspace, name, fields: fields.collect::<Option<_>>()? })
        }
        _ => None,
    }
}

fn map_from_json(members: &Map<String, Value>, key: &CqlType, value: &CqlType) -> Option<CqlValue> {
    let entries = members.iter().map(|(name, json)| from_text(name, key).zip(from_json(json, value)));
    let entries: Vec<_> = entries.collect::<Option<_>>()?;
    are_distinct(entries.iter().map(|(key, _)| key)).then_some(CqlValue::Map(entries))
}

fn are_distinct<'a>(mut values: impl Iterator<Item = &'a CqlValue>) -> bool {
    let mut seen = HashSet::new();
    values.all(|value| seen.insert(identity(value)))
}

/// Returns a text by which to detect duplicate keys and set elements.
///
/// Like Cassandra, it treats the decimals `1.0` and `1.00` as equal, and ignores the order within a set or
/// map.
pub(super) fn identity(value: &CqlValue) -> String {
    let unordered = |mut items: Vec<String>| {
        items.sort_unstable();
        format!("{items:?}")
    };
    match value {
        CqlValue::Decimal(number) => Decimal::from(number).normalize().format(),
        CqlValue::Set(items) => unordered(items.iter().map(identity).collect()),
        CqlValue::Map(entries) => unordered(
            entries.iter().map(|(key, value)| format!("{:?}", [key, value].map(identity))).collect(),
        ),
        other => format!("{other:?}"),
    }
}

/// Parses a float, or returns `None` if that would lose digits, as for `16777217`, which an `f32` rounds to
/// `16777216`.
///
/// The check is needed for numbers inside JSON values, which reach the connector unchecked.
fn parse_float<F: FromStr + LowerExp + Copy + Into<f64>>(text: &str) -> Option<F> {
    let float: F = text.parse().ok()?;
    let Some(written) = Decimal::parse(text).map(Decimal::normalize) else {
        // Only NaN and the infinities have no decimal form.
        return (!float.into().is_finite()).then_some(float);
    };

    // Accept both the shortest form of the float, and the one with as many digits as the text has.
    let precision = (written.unscaled.magnitude().to_string().len() - 1).min(MAX_ZEROS.into());
    let is_written =
        |printed: String| Decimal::parse(&printed).is_some_and(|printed| printed.normalize() == written);
    (is_written(format!("{float:e}")) || is_written(format!("{float:.precision$e}"))).then_some(float)
}

/// The number `unscaled` × 10<sup>−`scale`</sup>.
#[derive(PartialEq)]
struct Decimal {
    unscaled: BigInt,
    scale: i64,
}

impl From<&CqlDecimal> for Decimal {
    fn from(number: &CqlDecimal) -> Decimal {
        let (bytes, scale) = number.as_signed_be_bytes_slice_and_exponent();
        Decimal { unscaled: BigInt::from_signed_bytes_be(bytes), scale: scale.into() }
    }
}

impl Decimal {
    fn parse(text: &str) -> Option<Decimal> {
        let (mantissa, exponent) =
            text.trim_ascii().split_once(['e', 'E']).unwrap_or((text.trim_ascii(), "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        // The library would skip underscores.
        if mantissa.contains('_') || fraction.starts_with(['+', '-']) {
            return None;
        }

        let scale = i64::try_from(fraction.len()).ok()? - i64::from(exponent.parse::<i32>().ok()?);
        Some(Decimal { unscaled: format!("{whole}{fraction}").parse().ok()?, scale })
    }

    /// Removes trailing zeros.
    fn normalize(mut self) -> Decimal {
        if self.unscaled == BigInt::ZERO {
            self.scale = 0;
        } else {
            while &self.unscaled % 10 == BigInt::ZERO {
                self.unscaled /= 10;
                self.scale -= 1;
            }
        }
        self
    }

    /// Returns a text from which [`Decimal::parse`] gets the same scale.
    fn format(&self) -> String {
        match u16::try_from(self.scale).map(usize::from) {
            Ok(0) => self.unscaled.to_string(),
            Ok(scale) if scale <= MAX_ZEROS.into() => {
                let sign = if self.unscaled < BigInt::ZERO { "-" } else { "" };
                let digits = format!("{:0>1$}", self.unscaled.magnitude().to_string(), scale + 1);
                let (whole, fraction) = digits.split_at(digits.len() - scale);
                format!("{sign}{whole}.{fraction}")
            }
            _ => format!("{}e{}", self.unscaled, -self.scale),
        }
    }
}

/// Formats a duration as CQL does: `1y2mo3d4h5m6s`. All its fields have the same sign.
fn format_duration(duration: &CqlDuration) -> String {
    let fields = [duration.months.into(), duration.days.into(), duration.nanoseconds];
    let mut text = if fields.iter().any(|field| *field < 0) { "-" } else { "" }.to_owned();
    let mut rest = fields.map(i64::unsigned_abs);

    for (unit, field, size) in DURATION_UNITS {
        if rest[field] >= size {
            let _ = write!(text, "{}{unit}", rest[field] / size);
            rest[field] %= size;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

fn parse_duration(text: &str) -> Option<CqlDuration> {
    let (sign, mut rest) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let mut fields = [0_i128; 3];
    loop {
        let (count, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        let (_, field, size) = DURATION_UNITS.into_iter().find(|(name, ..)| *name == unit)?;
        let amount = sign * i128::from(count.parse::<u64>().ok()?) * i128::from(size);
        fields[field] = fields[field].checked_add(amount)?;

        rest = after;
        if rest.is_empty() {
            let [months, days, nanoseconds] = fields;
            let months = months.try_into().ok()?;
            let days = days.try_into().ok()?;
            return Some(CqlDuration { months, days, nanoseconds: nanoseconds.try_into().ok()? });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(type_name: &str, text: &str) -> Option<String> {
        to_text(&from_text(text, &types::parse(type_name, &types::UserTypes::new()).unwrap())?)
    }

    #[test]
    fn values_keep_their_text() {
        for (type_name, text) in [
            ("decimal", "-0.0100"),
            ("decimal", "12e2000"),
            ("varint", "-123456789012345678901234567890000"),
            ("duration", "-1y2mo3d4h5m6s7ms8us9ns"),
            ("duration", "0s"),
            ("map<frozen<list<int>>, double>", r#"{"[1]":"NaN","[]":0.1}"#),
            ("tuple<timestamp, blob, int>", r#"["9999-12-31 23:59:59.999+00","\\x00",null]"#),
        ] {
            assert_eq!(round_trip(type_name, text).as_deref(), Some(text));
        }
        let converted = round_trip("list<timestamp>", r#"["2026-01-31T02:00:00+02:00"]"#);
        assert_eq!(converted.unwrap(), r#"["2026-01-31 00:00:00+00"]"#);
    }

    #[test]
    fn values_that_would_change_are_rejected() {
        for (type_name, text) in [
            ("varint", "1.5"),
            ("varint", "1e2000000000"),
            ("decimal", "NaN"),
            ("tinyint", "128"),
            ("ascii", "é"),
            ("duration", "1"),
            ("timeuuid", "00000000-0000-4000-8000-0000000000ff"),
            ("set<decimal>", "[1.0, 1.00]"),
            ("map<int, int>", r#"{"1": 1, "01": 2}"#),
            ("list<int>", "[null]"),
            ("list<text>", "[1]"),
            ("list<timestamp>", r#"["2026-01-31 00:00:00"]"#),
            ("vector<float, 1>", "[0.1234567890123]"),
            ("vector<float, 1>", "[1e39]"),
            ("vector<float, 2>", "[1]"),
        ] {
            assert_eq!(round_trip(type_name, text), None, "{type_name} {text}");
        }
    }
}
