//! Writes rows as a Parquet file, compressed with Snappy. All columns are optional.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use arrow_array::types::*;
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, FixedSizeBinaryArray, PrimitiveArray, RecordBatch, StringArray,
};
use arrow_schema::extension::{EXTENSION_TYPE_METADATA_KEY, EXTENSION_TYPE_NAME_KEY};
use arrow_schema::{DECIMAL128_MAX_PRECISION, Field, Schema};
use berth_connector::{Column, Commit, Error, Rejection, Row, Type};
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;

use crate::server::{self, Load, Result, disk_failure};
use crate::text::{self, Unit};

/// The Arrow extension types that stand for Parquet's logical types JSON and UUID.
pub(super) const JSON_EXTENSION: &str = "arrow.json";
pub(super) const UUID_EXTENSION: &str = "arrow.uuid";
/// A row group is written once it takes this many bytes of memory.
const ROW_GROUP_BYTES: usize = 48 << 20;

/// Returns the column with the type that Parquet has for its values.
pub(super) fn map(column: Column) -> Column {
    // Parquet has milliseconds, microseconds and nanoseconds.
    let stored = |digits: u8| digits.clamp(3, 9).next_multiple_of(3);
    let kind = match column.kind {
        // Few readers support wider decimals.
        Type::Decimal { precision, .. } if precision > DECIMAL128_MAX_PRECISION.into() => Type::Text,
        Type::Numeric => Type::Text,
        Type::Time { digits } => Type::Time { digits: stored(digits).max(6) },
        Type::Timestamp { digits } => Type::Timestamp { digits: stored(digits) },
        Type::TimestampTz { digits } => Type::TimestampTz { digits: stored(digits) },
        kind => kind,
    };
    column.with_type(kind)
}

/// A file that is being written. It has no footer, and so cannot be read, until it is committed.
pub(super) struct Writer {
    file: ArrowWriter<File>,
    columns: Vec<Column>,
    rows: u64,
}

impl Writer {
    pub(super) fn create(path: &Path, columns: Vec<Column>) -> Result<Writer> {
        let schema = encode(&columns, &[], &mut BTreeMap::new())?.schema();
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();

        let output = File::create(path).map_err(disk_failure)?;
        let file = ArrowWriter::try_new(output, schema, Some(properties)).map_err(Error::invalid)?;
        Ok(Writer { file, columns, rows: 0 })
    }
}

impl Load for Writer {
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        let mut rejected = BTreeMap::new();
        let mut batch = encode(&self.columns, rows, &mut rejected)?;
        if !rejected.is_empty() {
            let kept = rows.iter().enumerate().filter(|(index, _)| !rejected.contains_key(index));
            let kept: Vec<Row> = kept.map(|(_, row)| row.clone()).collect();
            batch = encode(&self.columns, &kept, &mut rejected)?;
        }

        self.file.write(&batch).map_err(disk_failure)?;
        self.rows += batch.num_rows() as u64;
        if self.file.memory_size() >= ROW_GROUP_BYTES {
            self.file.flush().map_err(disk_failure)?;
        }

        Ok(rejected.into_iter().map(|(index, reason)| Rejection { index, reason }).collect())
    }

    fn commit(self: Box<Self>, commit: &Commit) -> Result<()> {
        server::ensure_complete(self.rows, commit.rows)?;
        self.file.close().map(drop).map_err(disk_failure)
    }
}

/// Converts rows. A value that does not fit becomes null, and the index of its row is added to `rejected`.
fn encode(columns: &[Column], rows: &[Row], rejected: &mut BTreeMap<usize, String>) -> Result<RecordBatch> {
    let mut fields = Vec::new();
    let mut arrays = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        let array = Values { column, index, rows, rejected }.into_array()?;
        fields.push(
            Field::new(&column.name, array.data_type().clone(), true).with_metadata(extension(column.kind)),
        );
        arrays.push(array);
    }

    RecordBatch::try_new(Arc::new(Schema::new(fields)), arrays).map_err(Error::invalid)
}

/// Returns the metadata that makes the library write a logical type.
fn extension(kind: Type) -> HashMap<String, String> {
    let entries: &[(&str, &str)] = match kind {
        Type::Json => &[(EXTENSION_TYPE_NAME_KEY, JSON_EXTENSION), (EXTENSION_TYPE_METADATA_KEY, "")],
        Type::Uuid => &[(EXTENSION_TYPE_NAME_KEY, UUID_EXTENSION)],
        _ => &[],
    };
    entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// The values of one column.
struct Values<'a> {
    column: &'a Column,
    index: usize,
    rows: &'a [Row],
    rejected: &'a mut BTreeMap<usize, String>,
}

impl<'a> Values<'a> {
    fn into_array(self) -> Result<ArrayRef> {
        Ok(match self.column.kind {
            Type::Bool => Arc::new(self.parse(text::parse_bool).collect::<BooleanArray>()),
            Type::Int16 => Arc::new(self.primitive::<Int16Type>(|text| text.parse().ok())),
            Type::Int32 => Arc::new(self.primitive::<Int32Type>(|text| text.parse().ok())),
            Type::Int64 => Arc::new(self.primitive::<Int64Type>(|text| text.parse().ok())),
            Type::Float32 => Arc::new(self.primitive::<Float32Type>(|text| text.parse().ok())),
            Type::Float64 => Arc::new(self.primitive::<Float64Type>(|text| text.parse().ok())),
            Type::Decimal { precision, scale } => {
                let array = self.primitive::<Decimal128Type>(|text| parse_decimal(text, precision, scale));
                let precision = precision.try_into().unwrap_or(0);
                let scale = scale.try_into().unwrap_or(0);
                Arc::new(array.with_precision_and_scale(precision, scale).map_err(Error::invalid)?)
            }
            Type::Text | Type::Numeric | Type::Json => Arc::new(self.parse(Some).collect::<StringArray>()),
            Type::Bytes => Arc::new(self.parse(text::parse_bytes).collect::<BinaryArray>()),
            Type::Uuid => {
                let array =
                    FixedSizeBinaryArray::try_from_sparse_iter_with_size(self.parse(text::parse_uuid), 16);
                Arc::new(array.map_err(Error::invalid)?)
            }
            Type::Date => Arc::new(
                self.primitive::<Date32Type>(|text| Unit::DAY.parse_timestamp(text)?.try_into().ok()),
            ),
            Type::Time { digits: ..=6 } => Arc::new(
                self.primitive::<Time64MicrosecondType>(|text| Unit::with_digits(6).parse_time(text)),
            ),
            Type::Time { .. } => {
                Arc::new(self.primitive::<Time64NanosecondType>(|text| Unit::with_digits(9).parse_time(text)))
            }
            Type::Timestamp { digits } | Type::TimestampTz { digits } => match digits {
                ..=3 => self.timestamps::<TimestampMillisecondType>(Unit::with_digits(3)),
                4..=6 => self.timestamps::<TimestampMicrosecondType>(Unit::with_digits(6)),
                _ => self.timestamps::<TimestampNanosecondType>(Unit::with_digits(9)),
            },
        })
    }

    fn timestamps<T: ArrowTimestampType>(self, unit: Unit) -> ArrayRef {
        let zone = matches!(self.column.kind, Type::TimestampTz { .. }).then_some("UTC");
        Arc::new(self.primitive::<T>(|text| unit.parse_timestamp(text)).with_timezone_opt(zone))
    }

    fn primitive<T: ArrowPrimitiveType>(
        self,
        parse: impl Fn(&'a str) -> Option<T::Native>,
    ) -> PrimitiveArray<T> {
        self.parse(parse).collect()
    }

    fn parse<T>(self, parse: impl Fn(&'a str) -> Option<T>) -> impl Iterator<Item = Option<T>> {
        let Values { column, index, rows, rejected } = self;
        rows.iter().enumerate().map(move |(number, row)| {
            let value = row.get(index)?.as_deref()?;
            let parsed = parse(value);
            if parsed.is_none() {
                rejected
                    .insert(number, text::unfit(&column.name, value, &format!("Parquet's {}", column.kind)));
            }
            parsed
        })
    }
}

/// Returns the number in units of its last digit, or `None` if it has too many digits on either side of the point.
fn parse_decimal(text: &str, precision: u16, scale: u16) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = [whole, fraction].concat().parse().ok()?;
    let exponent: i32 = exponent.parse().ok()?;

    let shift = i64::from(exponent) + i64::from(scale) - i64::try_from(fraction.len()).ok()?;
    let factor = 10_i128.checked_pow(shift.unsigned_abs().try_into().ok()?)?;
    let would_round = shift < 0 && digits % factor != 0;
    if would_round {
        return None;
    }

    let units = if shift < 0 { digits / factor } else { digits.checked_mul(factor)? };
    let limit = 10_u128.checked_pow(precision.into())?;
    (units.unsigned_abs() < limit).then_some(units)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_are_exact_or_rejected() {
        for (text, units) in [("-0.5", -50), ("1.2300", 123), ("1.5E+2", 15_000), ("1200e-4", 12), ("0", 0)] {
            assert_eq!(parse_decimal(text, 5, 2), Some(units), "{text}");
        }
        for text in ["0.001", "1000", "NaN", "1e99", ""] {
            assert_eq!(parse_decimal(text, 5, 2), None, "{text}");
        }
    }
}
