//! Converts between records and rows. A record's value is a JSON object with one member for each column.
//!
//! A row that is read from Kafka starts with five columns of metadata: the record's key, partition, offset,
//! timestamp and headers. The value `{"id": 7, "tags": ["a"]}` then adds the integer column `id` and the JSON
//! column `tags`. When a row is written, its primary key becomes the record's key.

use berth_connector::{Column, Row, Type};
use rdkafka::Message;
use rdkafka::message::BorrowedMessage;
use serde::de::IgnoredAny;
use serde_json::{Map, Number, Value, json};

use super::headers;
use crate::infer::FieldType;
use crate::text::{self, Unit};

/// Precedes the name of a column of [`METADATA`] in its native type.
const NATIVE_PREFIX: &str = "kafka:";
/// The columns that precede those of the value.
const METADATA: [(&str, Type); 5] = [
    ("_key", Type::Text),
    ("_partition", Type::Int32),
    ("_offset", Type::Int64),
    ("_timestamp", Type::TimestampTz { digits: 3 }),
    ("_headers", Type::Json),
];

/// Returns the columns that precede those of the value.
///
/// With `latest`, only the latest record of each key is read, so `_key` is the primary key. Otherwise, every
/// record is a row, identified by its partition and offset.
pub(super) fn metadata_columns(latest: bool) -> Vec<Column> {
    let key: &[&str] = if latest { &["_key"] } else { &["_partition", "_offset"] };
    let column = |(name, kind): (&str, Type)| {
        let key = (0..).zip(key).find(|(_, part)| **part == name).map(|(position, _)| position);
        let native_type = Some(format!("{NATIVE_PREFIX}{name}"));
        Column { key, native_type, required: key.is_some(), ..Column::new(name, kind) }
    };
    METADATA.map(column).into()
}

/// Returns `true` for one of the [`metadata_columns`] of another topic, unless it was renamed.
pub(super) fn is_metadata(column: &Column) -> bool {
    column.native_type.as_deref().and_then(|name| name.strip_prefix(NATIVE_PREFIX)) == Some(&column.name)
}

pub(super) fn metadata(record: &BorrowedMessage<'_>) -> Row {
    let headers: Vec<_> = headers::read(record)
        .into_iter()
        .map(|(name, value)| (readable(name), value.map(readable)))
        .collect();
    vec![
        record.key().map(readable),
        Some(record.partition().to_string()),
        Some(record.offset().to_string()),
        record.timestamp().to_millis().map(|millis| Unit::with_digits(3).format_timestamp(millis, text::UTC)),
        (!headers.is_empty()).then(|| json!(headers).to_string()),
    ]
}

/// Returns bytes as they are if they are text, and else as `\x00ff`. Different bytes give different results.
pub(super) fn readable(bytes: &[u8]) -> String {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0') && !text.starts_with("\\x"));
    text.map_or_else(|| text::format_bytes(bytes), str::to_owned)
}

/// Returns the members of a value. Those that are named like a column of [`METADATA`] get the prefix `value.`.
///
/// # Errors
/// Returns the reason if the value is not a JSON object.
pub(super) fn parse(value: &[u8]) -> Result<Map<String, Value>, String> {
    let mut members: Map<String, Value> =
        serde_json::from_slice(value).map_err(|error| match error.classify() {
            // The parser's message would quote the value, and so could reveal data that the transfer's `mask`
            // option is meant to hide.
            serde_json::error::Category::Data => "the value is not a JSON object".to_owned(),
            _ => format!("the value is not JSON ({error})"),
        })?;
    for (name, _) in METADATA {
        if let Some(member) = members.shift_remove(name)
            && members.insert(format!("value.{name}"), member).is_some()
        {
            return Err(format!("the value has both `{name}` and `value.{name}`"));
        }
    }
    Ok(members)
}

/// Returns `None` for null.
pub(super) fn field_type(value: &Value) -> Option<FieldType> {
    Some(FieldType::from(match value {
        Value::Null => return None,
        Value::Bool(_) => Type::Bool,
        Value::Number(number) => match number.as_i64() {
            Some(integer) if i32::try_from(integer).is_ok() => Type::Int32,
            Some(_) => Type::Int64,
            None if text::is_double(number.as_str()) => Type::Float64,
            None => Type::Numeric,
        },
        Value::String(_) => Type::Text,
        Value::Array(_) | Value::Object(_) => Type::Json,
    }))
}

/// Converts a member for a column that was widened to hold it.
pub(super) fn to_text(value: Value, column: &Column) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Bool(value) if column.kind != Type::Json => Some(text::format_bool(value)),
        Value::String(value) if column.kind != Type::Json => Some(value),
        value => Some(value.to_string()),
    }
}

/// Returns the value of the record for a row.
///
/// # Errors
/// Returns the reason if JSON has no such value.
pub(super) fn encode(columns: &[Column], row: &Row) -> Result<String, String> {
    let mut object = "{".to_owned();
    for (column, value) in columns.iter().zip(row) {
        let separator = if object.len() > 1 { "," } else { "" };
        object.extend([separator, &json!(column.name).to_string(), ":", &to_json(column, value.as_deref())?]);
    }
    Ok(object + "}")
}

/// Returns the key of the record for these values of the key columns: a single value, or a JSON array.
pub(super) fn encode_key<'v>(values: impl Iterator<Item = Option<&'v str>>) -> Option<String> {
    match &values.collect::<Vec<_>>()[..] {
        [] => None,
        [only] => only.map(str::to_owned),
        several => Some(json!(several).to_string()),
    }
}

fn to_json(column: &Column, value: Option<&str>) -> Result<String, String> {
    use Type::{Bool, Decimal, Float32, Float64, Int16, Int32, Int64, Json, Numeric, Timestamp, TimestampTz};
    let Some(value) = value else { return Ok("null".to_owned()) };
    let json = match column.kind {
        Bool => text::parse_bool(value).map(|value| value.to_string()),
        Int16 | Int32 | Int64 | Float32 | Float64 | Decimal { .. } | Numeric => {
            value.parse::<Number>().ok().map(|_| value.to_owned())
        }
        Json => serde_json::from_str::<IgnoredAny>(value).ok().map(|_| value.to_owned()),
        Timestamp { .. } | TimestampTz { .. } => {
            Some(json!(value.replacen(' ', "T", 1).replace(text::UTC, "Z")).to_string())
        }
        _ => Some(json!(value).to_string()),
    };
    json.ok_or_else(|| text::unfit(&column.name, value, "JSON"))
}
