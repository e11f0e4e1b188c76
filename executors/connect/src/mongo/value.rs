//! Converts between BSON values and the text in which the connector protocol carries values between stores.
//!
//! A column's portable type selects the conversion. Its native type can refine that: `OBJECT_ID` marks text
//! that stands for an `ObjectId`, and `CANONICAL` marks Extended JSON that keeps every BSON type.
//!
//! Data that is exported to a text file and loaded again loses its types, so the number `7` may return as the
//! string `"7"`. A load detects that with `lookalikes` for IDs, and with `lost_type` for other fields.

use std::ops::Range;

use berth_connector::{Column, Type};
use bson::spec::BinarySubtype;
use bson::{Binary, Bson, DateTime, RawBsonRef};

use super::json;
use super::schema::{CANONICAL, OBJECT_ID};
use crate::text::{self, Unit};

/// The unit of a BSON date.
const MILLIS: Unit = Unit::with_digits(3);
/// The BSON dates of the years 1 to 9999.
pub(super) const ISO_DATES: Range<i64> = -62_135_596_800_000..253_402_300_800_000;

/// Converts a field's value for a column. Returns `Some(None)` for NULL, and `None` if the value does not fit
/// the column's type.
///
/// BSON's null becomes NULL, except in a JSON column. There it is the text `null`, because NULL stands for a
/// missing field.
pub(super) fn to_text(value: RawBsonRef<'_>, column: &Column) -> Option<Option<String>> {
    use RawBsonRef as Raw;

    let formatted = match (column.kind, value) {
        (Type::Json, _) => to_json(value.try_into().ok()?, column),
        (_, Raw::Null) => return Some(None),
        (Type::Bool, Raw::Boolean(value)) => text::format_bool(value),
        (Type::Int32 | Type::Int64 | Type::Float64 | Type::Numeric, Raw::Int32(value)) => value.to_string(),
        (Type::Int64 | Type::Numeric, Raw::Int64(value)) => value.to_string(),
        (Type::Float64, Raw::Double(value)) => text::format_float(value),
        (Type::Numeric, Raw::Double(value)) => text::format_numeric(value),
        (Type::Numeric, Raw::Decimal128(value)) => value.to_string(),
        (Type::Text, Raw::ObjectId(id)) if is_native(column, OBJECT_ID) => id.to_hex(),
        (Type::Text, Raw::String(value)) if !is_native(column, OBJECT_ID) => value.to_owned(),
        (Type::Date, Raw::DateTime(date)) => MILLIS.format_date(date.timestamp_millis())?,
        (Type::TimestampTz { .. }, Raw::DateTime(date)) => {
            MILLIS.format_timestamp(date.timestamp_millis(), text::UTC)
        }
        (Type::Bytes, Raw::Binary(binary)) if binary.subtype == BinarySubtype::Generic => {
            text::format_bytes(binary.bytes)
        }
        (Type::Uuid, Raw::Binary(binary)) if binary.subtype == BinarySubtype::Uuid => {
            text::format_uuid(binary.bytes.try_into().ok()?)
        }
        _ => return None,
    };
    Some(Some(formatted))
}

pub(super) fn to_json(value: Bson, column: &Column) -> String {
    let json = if is_native(column, CANONICAL) { json::to_escaped(value) } else { json::to_relaxed(value) };
    json.to_string()
}

/// Converts a value of a mapped column.
///
/// # Errors
/// Returns the reason if BSON cannot hold the value exactly.
pub(super) fn from_text(value: &str, column: &Column) -> Result<Bson, String> {
    let parsed = match column.kind {
        Type::Json => {
            let unfit = |cause| text::unfit(&column.name, value, &format!("BSON ({cause})"));
            let parse = if is_native(column, CANONICAL) { json::parse_escaped } else { json::parse };
            return parse(value).map_err(unfit);
        }
        Type::Bool => text::parse_bool(value).map(Bson::Boolean),
        Type::Int16 | Type::Int32 => value.parse().ok().map(Bson::Int32),
        Type::Int64 => value.parse().ok().map(Bson::Int64),
        Type::Float32 | Type::Float64 => value.parse().ok().map(Bson::Double),
        Type::Decimal { .. } | Type::Numeric => value.parse().ok().map(Bson::Decimal128),
        Type::Text if is_native(column, OBJECT_ID) => value.parse().ok().map(Bson::ObjectId),
        Type::Text | Type::Time { .. } => Some(value.into()),
        Type::Bytes => text::parse_bytes(value).map(|bytes| binary(BinarySubtype::Generic, bytes)),
        Type::Uuid => text::parse_uuid(value).map(|bytes| binary(BinarySubtype::Uuid, bytes.to_vec())),
        Type::Date | Type::Timestamp { .. } | Type::TimestampTz { .. } => {
            MILLIS.parse_timestamp(value).map(date)
        }
    };
    parsed.ok_or_else(|| text::unfit(&column.name, value, &format!("the BSON type for {}", column.kind)))
}

/// Returns the IDs of other types that look like this one in a text file.
pub(super) fn lookalikes(id: &Bson) -> Vec<Bson> {
    let text = match id {
        Bson::String(text) => return ids_written_as(text),
        Bson::ObjectId(id) => Some(id.to_hex()),
        Bson::Int32(_) | Bson::Int64(_) | Bson::Double(_) | Bson::Decimal128(_) => Some(id.to_string()),
        Bson::Binary(id) => id.to_uuid().ok().map(|id| id.to_string()),
        _ => None,
    };
    text.into_iter().map(Bson::String).collect()
}

/// Returns the IDs other than strings that a text can stand for.
fn ids_written_as(text: &str) -> Vec<Bson> {
    let is_id = |value: &Bson| match value {
        Bson::Document(parts) => parts.keys().all(|key| !key.starts_with('$')),
        other => !matches!(other, Bson::String(_) | Bson::RegularExpression(_) | Bson::Undefined),
    };

    let parsed = [
        text.parse().ok().map(Bson::ObjectId),
        text::parse_uuid(text).map(|bytes| binary(BinarySubtype::Uuid, bytes.to_vec())),
        text::parse_bytes(text).map(|bytes| binary(BinarySubtype::Generic, bytes)),
        DateTime::parse_rfc3339_str(text).ok().map(Bson::DateTime).or_else(|| floor_date(text)),
        json::parse(text).ok().filter(is_id),
    ];
    parsed.into_iter().flatten().collect()
}

/// What a value has lost of its type, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    /// A number is the same to every query, but has another type.
    Width,
    /// Queries that match the stored value do not match the new one.
    Meaning,
}

/// Returns what `new` seems to have lost of the type of `stored` by passing through a text file.
///
/// An example is a stored date that is replaced by the string `2024-05-01T00:00:00Z`. Documents and arrays
/// are compared member by member.
pub(super) fn lost_type(stored: &Bson, new: &Bson) -> Option<Loss> {
    let is_number = |value: &Bson| {
        matches!(value, Bson::Int32(_) | Bson::Int64(_) | Bson::Double(_) | Bson::Decimal128(_))
    };
    let is_like_stored =
        |meant: &Bson| meant.element_type() == stored.element_type() || is_number(meant) && is_number(stored);

    match (stored, new) {
        (Bson::Document(stored), Bson::Document(new)) => {
            stored.iter().filter_map(|(name, stored)| lost_type(stored, new.get(name)?)).max()
        }
        (Bson::Array(stored), Bson::Array(new)) => {
            stored.iter().zip(new).filter_map(|(stored, new)| lost_type(stored, new)).max()
        }
        _ if stored.element_type() == new.element_type() => None,
        (Bson::Boolean(_), Bson::String(new)) => {
            ["t", "f", "true", "false"].contains(&new.as_str()).then_some(Loss::Meaning)
        }
        (_, Bson::String(_)) => lookalikes(new).iter().any(is_like_stored).then_some(Loss::Meaning),
        // The double 0.1 is not the decimal 0.1.
        (Bson::Decimal128(_), Bson::Double(_)) => Some(Loss::Meaning),
        (Bson::Decimal128(_), _) => is_number(new).then_some(Loss::Width),
        // A JSON number gets its BSON type from its value. Report a loss only if the stored number itself
        // would come back in the other type, like the 64-bit integer 5 or the double 2.0.
        (Bson::Int64(stored), Bson::Int32(_)) => i32::try_from(*stored).is_ok().then_some(Loss::Width),
        (Bson::Double(stored), Bson::Int32(_) | Bson::Int64(_)) => {
            (stored.fract() == 0.0).then_some(Loss::Width)
        }
        _ => None,
    }
}

fn binary(subtype: BinarySubtype, bytes: Vec<u8>) -> Bson {
    Bson::Binary(Binary { subtype, bytes })
}

/// Returns the latest date that is not after a timestamp.
pub(super) fn floor_date(timestamp: &str) -> Option<Bson> {
    Unit::with_digits(6).parse_timestamp(timestamp).map(|micros| date(micros.div_euclid(1000)))
}

fn date(millis: i64) -> Bson {
    Bson::DateTime(DateTime::from_millis(millis))
}

pub(super) fn is_native(column: &Column, native_type: &str) -> bool {
    column.native_type.as_deref() == Some(native_type)
}
