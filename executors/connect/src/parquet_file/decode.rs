//! Converts the Arrow arrays that are read from a Parquet file to the rows of the connector protocol.
//!
//! The protocol has a small set of portable types, and carries every value as text. `column` chooses the type
//! of a field, and `value` formats one cell. There are no unsigned types, so an unsigned integer gets a wider
//! signed one. Lists, maps and structs become JSON.

use std::fs::File;
use std::ops::RangeInclusive;
use std::path::Path;

use arrow_array::Array;
use arrow_array::cast::AsArray as _;
use arrow_array::types::*;
use arrow_schema::{DataType, Field, TimeUnit};
use berth_connector::{Column, Type};
use jiff::SignedDuration;
use parquet::basic::Type as PhysicalType;
use parquet::column::reader::ColumnReader;
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use serde_json::{Map, Value};

use super::encode::{JSON_EXTENSION, UUID_EXTENSION};
use super::{BATCH_ROWS, Reader, damaged};
use crate::text::{self, Unit};

/// The Julian days from 1678 to 2261, whose nanoseconds since 1970 fit into 64 bits.
const INT96_DAYS: RangeInclusive<u32> = 2_333_938..=2_547_238;

/// Describes an Arrow field as a column of the protocol.
///
/// # Errors
/// Returns the reason if the type is not supported.
pub(super) fn column(field: &Field) -> Result<Column, String> {
    let unsupported = || {
        let name = field.name();
        let kind = field.data_type();
        format!("column `{name}` has the unsupported type {kind}; write it as a number or a string")
    };
    let kind = type_of(field).ok_or_else(unsupported)?;
    Ok(Column { required: !field.is_nullable(), ..Column::new(field.name(), kind) })
}

fn type_of(field: &Field) -> Option<Type> {
    let extension = field.extension_type_name();
    Some(match field.data_type() {
        DataType::Boolean => Type::Bool,
        DataType::Int8 | DataType::UInt8 | DataType::Int16 => Type::Int16,
        DataType::UInt16 | DataType::Int32 => Type::Int32,
        DataType::UInt32 | DataType::Int64 => Type::Int64,
        DataType::UInt64 => Type::Decimal { precision: 20, scale: 0 },
        DataType::Float16 | DataType::Float32 => Type::Float32,
        DataType::Float64 => Type::Float64,
        DataType::Decimal128(precision, scale) | DataType::Decimal256(precision, scale) => {
            Type::Decimal { precision: (*precision).into(), scale: (*scale).try_into().ok()? }
        }
        DataType::Utf8 if extension == Some(JSON_EXTENSION) => Type::Json,
        DataType::Utf8 | DataType::Null | DataType::Duration(_) => Type::Text,
        DataType::FixedSizeBinary(16) if extension == Some(UUID_EXTENSION) => Type::Uuid,
        DataType::Binary | DataType::FixedSizeBinary(_) => Type::Bytes,
        DataType::Date32 => Type::Date,
        DataType::Time32(unit) | DataType::Time64(unit) => Type::Time { digits: digits(unit) },
        DataType::Timestamp(unit, None) => Type::Timestamp { digits: digits(unit) },
        DataType::Timestamp(unit, Some(_)) => Type::TimestampTz { digits: digits(unit) },
        DataType::List(item) | DataType::Map(item, _) if type_of(item).is_some() => Type::Json,
        DataType::Struct(fields) if fields.iter().all(|field| type_of(field).is_some()) => Type::Json,
        _ => return None,
    })
}

fn digits(unit: &TimeUnit) -> u8 {
    match unit {
        TimeUnit::Second => 0,
        TimeUnit::Millisecond => 3,
        TimeUnit::Microsecond => 6,
        TimeUnit::Nanosecond => 9,
    }
}

/// Formats a value for a column of the type `kind`, which may be wider than its own.
///
/// # Errors
/// Returns the reason if a value has no text form.
pub(super) fn value(
    field: &Field,
    array: &dyn Array,
    index: usize,
    kind: Type,
) -> Result<Option<String>, String> {
    if is_null(array, index) {
        return Ok(None);
    }

    // A float's shortest text identifies it only within its own type. The `f32` that prints as `0.1` is
    // really 0.10000000149..., so a wider column needs more digits.
    let text = match (array.data_type(), kind) {
        (DataType::Float32, Type::Float64 | Type::Numeric) => {
            Some(text::format_numeric(at::<Float32Type>(array, index).into()))
        }
        (DataType::Float64, Type::Numeric) => Some(text::format_numeric(at::<Float64Type>(array, index))),
        _ => to_text(field, array, index),
    };

    text.map(Some).ok_or_else(|| {
        let cause = "an invalid time of day, malformed JSON or a repeated key";
        format!("column `{}` has {cause}; correct the value", field.name())
    })
}

fn is_null(array: &dyn Array, index: usize) -> bool {
    array.is_null(index) || array.data_type().is_null()
}

fn at<T: ArrowPrimitiveType>(array: &dyn Array, index: usize) -> T::Native {
    array.as_primitive::<T>().value(index)
}

fn to_text(field: &Field, array: &dyn Array, index: usize) -> Option<String> {
    Some(match array.data_type() {
        DataType::Boolean => text::format_bool(array.as_boolean().value(index)),
        DataType::Int8 => at::<Int8Type>(array, index).to_string(),
        DataType::Int16 => at::<Int16Type>(array, index).to_string(),
        DataType::Int32 => at::<Int32Type>(array, index).to_string(),
        DataType::Int64 => at::<Int64Type>(array, index).to_string(),
        DataType::UInt8 => at::<UInt8Type>(array, index).to_string(),
        DataType::UInt16 => at::<UInt16Type>(array, index).to_string(),
        DataType::UInt32 => at::<UInt32Type>(array, index).to_string(),
        DataType::UInt64 => at::<UInt64Type>(array, index).to_string(),
        DataType::Float16 => text::format_float(at::<Float16Type>(array, index).to_f32()),
        DataType::Float32 => text::format_float(at::<Float32Type>(array, index)),
        DataType::Float64 => text::format_float(at::<Float64Type>(array, index)),
        DataType::Decimal128(..) => array.as_primitive::<Decimal128Type>().value_as_string(index),
        DataType::Decimal256(..) => array.as_primitive::<Decimal256Type>().value_as_string(index),
        DataType::Utf8 => array.as_string::<i32>().value(index).to_owned(),
        DataType::Binary => text::format_bytes(array.as_binary::<i32>().value(index)),
        DataType::FixedSizeBinary(_) if type_of(field) == Some(Type::Uuid) => {
            text::format_uuid(array.as_fixed_size_binary().value(index).try_into().ok()?)
        }
        DataType::FixedSizeBinary(_) => text::format_bytes(array.as_fixed_size_binary().value(index)),
        DataType::Date32 => {
            let days = at::<Date32Type>(array, index).into();
            infinity(days, i32::MAX.into()).or_else(|| Unit::DAY.format_date(days))?
        }
        DataType::Time32(unit) | DataType::Time64(unit) => {
            Unit::with_digits(digits(unit)).format_time(time_units(array, index)?)?
        }
        DataType::Timestamp(unit, zone) => {
            let count = time_units(array, index)?;
            let offset = if zone.is_some() { text::UTC } else { "" };
            match infinity(count, i64::MAX) {
                // In nanoseconds, the extremes are ordinary dates, which pandas uses.
                Some(infinite) if *unit != TimeUnit::Nanosecond => infinite,
                _ => Unit::with_digits(digits(unit)).format_timestamp(count, offset),
            }
        }
        DataType::Duration(unit) => duration(array, index, unit).to_string(),
        DataType::List(_) | DataType::Map(..) | DataType::Struct(_) => {
            to_json(field, array, index)?.to_string()
        }
        _ => return None,
    })
}

/// DuckDB and PostgreSQL represent the infinite dates by the extremes of an integer type.
fn infinity(count: i64, max: i64) -> Option<String> {
    if count.saturating_abs() < max {
        return None;
    }

    let name = if count < 0 { "-infinity" } else { "infinity" };
    Some(name.to_owned())
}

fn duration(array: &dyn Array, index: usize, unit: &TimeUnit) -> SignedDuration {
    match unit {
        TimeUnit::Second => SignedDuration::from_secs(at::<DurationSecondType>(array, index)),
        TimeUnit::Millisecond => SignedDuration::from_millis(at::<DurationMillisecondType>(array, index)),
        TimeUnit::Microsecond => SignedDuration::from_micros(at::<DurationMicrosecondType>(array, index)),
        TimeUnit::Nanosecond => SignedDuration::from_nanos(at::<DurationNanosecondType>(array, index)),
    }
}

/// Returns the number that represents a time or a timestamp.
fn time_units(array: &dyn Array, index: usize) -> Option<i64> {
    Some(match array.data_type() {
        DataType::Time32(TimeUnit::Millisecond) => at::<Time32MillisecondType>(array, index).into(),
        DataType::Time64(TimeUnit::Microsecond) => at::<Time64MicrosecondType>(array, index),
        DataType::Time64(TimeUnit::Nanosecond) => at::<Time64NanosecondType>(array, index),
        DataType::Timestamp(TimeUnit::Millisecond, _) => at::<TimestampMillisecondType>(array, index),
        DataType::Timestamp(TimeUnit::Microsecond, _) => at::<TimestampMicrosecondType>(array, index),
        DataType::Timestamp(TimeUnit::Nanosecond, _) => at::<TimestampNanosecondType>(array, index),
        _ => return None,
    })
}

fn to_json(field: &Field, array: &dyn Array, index: usize) -> Option<Value> {
    if is_null(array, index) {
        return Some(Value::Null);
    }

    match array.data_type() {
        DataType::List(item) => {
            let items = array.as_list::<i32>().value(index);
            (0..items.len()).map(|index| to_json(item, &items, index)).collect()
        }
        DataType::Struct(fields) => {
            let members = fields.iter().zip(array.as_struct().columns());
            object(members.map(|(field, array)| Some((field.name().clone(), to_json(field, array, index)?))))
        }
        DataType::Map(..) => {
            let entries = array.as_map().value(index);
            let ([key, value], [keys, values]) = (&entries.fields()[..], entries.columns()) else {
                return None;
            };
            object(
                (0..entries.len()).map(|index| to_text(key, keys, index).zip(to_json(value, values, index))),
            )
        }
        _ => scalar_to_json(type_of(field)?, to_text(field, array, index)?),
    }
}

/// Returns `None` if a member is `None` or a name is repeated.
fn object(members: impl ExactSizeIterator<Item = Option<(String, Value)>>) -> Option<Value> {
    let length = members.len();
    members.collect::<Option<Map<_, _>>>().filter(|object| object.len() == length).map(Value::Object)
}

fn scalar_to_json(kind: Type, text: String) -> Option<Value> {
    Some(match kind {
        Type::Json => return text.parse().ok(),
        Type::Bool => text::parse_bool(&text)?.into(),
        Type::Text | Type::Bytes | Type::Uuid | Type::Date | Type::Time { .. } => text.into(),
        Type::Timestamp { .. } => text.replacen(' ', "T", 1).into(),
        Type::TimestampTz { .. } => text.replacen(' ', "T", 1).replace(text::UTC, "+00:00").into(),
        // JSON has no NaN or infinity.
        _ => text.parse().map_or_else(|_| text.into(), Value::Number),
    })
}

/// Rejects the legacy INT96 timestamps that the library would silently wrap around.
///
/// The library converts them to 64-bit nanoseconds, after which an overflow cannot be detected. So these
/// columns are read an extra time, in their raw form.
pub(super) fn check_int96(path: &Path, reader: &Reader) -> Result<(), String> {
    let columns = reader.parquet_schema().columns().iter().enumerate();
    for (index, column) in columns.filter(|(_, column)| column.physical_type() == PhysicalType::INT96) {
        if !is_int96_in_range(path, index).map_err(damaged)? {
            let remedy =
                "write it as INT64, in Spark with spark.sql.parquet.outputTimestampType=TIMESTAMP_MICROS";
            return Err(format!(
                "column {} has an INT96 time outside the years 1678 to 2261; {remedy}",
                column.path()
            ));
        }
    }
    Ok(())
}

fn is_int96_in_range(path: &Path, column: usize) -> parquet::errors::Result<bool> {
    let file = SerializedFileReader::new(File::open(path)?)?;
    for group in 0..file.num_row_groups() {
        let ColumnReader::Int96ColumnReader(mut reader) =
            file.get_row_group(group)?.get_column_reader(column)?
        else {
            continue;
        };

        loop {
            let mut definitions = Vec::new();
            let mut repetitions = Vec::new();
            let mut values = Vec::new();
            let (_, _, levels) = reader.read_records(
                BATCH_ROWS,
                Some(&mut definitions),
                Some(&mut repetitions),
                &mut values,
            )?;

            // The last of an INT96's three words is its Julian day.
            if !values.iter().all(|value| INT96_DAYS.contains(&value.data()[2])) {
                return Ok(false);
            }
            if levels == 0 {
                break;
            }
        }
    }
    Ok(true)
}
