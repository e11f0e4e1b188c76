//! What Arrow and pandas keep in a file's key-value metadata, because the Parquet schema cannot express it:
//! <https://pandas.pydata.org/docs/development/developer.html>.

use arrow_schema::{DataType, FieldRef, Fields, Schema};
use parquet::arrow::arrow_reader::ArrowReaderMetadata;
use parquet::arrow::parquet_to_arrow_schema;
use parquet::basic::LogicalType;
use parquet::file::metadata::FileMetaData;
use parquet::schema::types::Type;
use serde::Deserialize;
use serde_json::Value;

use super::encode::{JSON_EXTENSION, UUID_EXTENSION};

/// A named index of evenly spaced integers, for which pandas writes no column. One without a name only numbers rows.
#[derive(Deserialize)]
pub(super) struct RangeIndex {
    pub(super) name: String,
    start: i64,
    stop: i64,
    step: i64,
}

impl RangeIndex {
    pub(super) fn of(file: &FileMetaData) -> Option<RangeIndex> {
        let entry = file.key_value_metadata()?.iter().find(|entry| entry.key == "pandas")?;
        let pandas: Value = entry.value.as_ref()?.parse().ok()?;
        RangeIndex::deserialize(&pandas["index_columns"][0]).ok()
    }

    /// Returns the value for a row, or `None` if the index ends before it.
    pub(super) fn get(&self, row: i64) -> Option<i64> {
        let value = self.start.checked_add(self.step.checked_mul(row)?)?;
        (self.stop.cmp(&value) == self.step.cmp(&0)).then_some(value)
    }

    /// Returns `false` if the file has other rows than the data frame had, as a partition does.
    pub(super) fn fits(&self, file: &FileMetaData) -> bool {
        let rows = file.num_rows();
        rows <= 0 || self.get(rows - 1).is_some() && self.get(rows).is_none()
    }
}

/// Returns the columns of which only the storage is read, each with the name of the type that gives it a meaning.
pub(super) fn opaque_columns(file: &FileMetaData) -> Vec<(String, String)> {
    let written = written_schema(file).unwrap_or_else(Schema::empty);
    let columns = file.schema().get_fields().iter().filter_map(|column| {
        let extension = || extension_type(written.fields().find(column.name())?.1);
        Some((column.name().to_owned(), opaque_type(column).or_else(extension)?.to_owned()))
    });
    columns.collect()
}

fn opaque_type(column: &Type) -> Option<&str> {
    match column.get_basic_info().logical_type_ref() {
        Some(LogicalType::Variant(_)) => Some("VARIANT"),
        Some(LogicalType::Geometry(_)) => Some("GEOMETRY"),
        Some(LogicalType::Geography(_)) => Some("GEOGRAPHY"),
        Some(LogicalType::_Unknown { .. }) => Some("annotation"),
        _ if column.is_group() => column.get_fields().iter().find_map(|field| opaque_type(field)),
        _ => None,
    }
}

fn extension_type(field: &FieldRef) -> Option<&str> {
    use DataType::*;
    let own = field.extension_type_name().filter(|name| ![JSON_EXTENSION, UUID_EXTENSION].contains(name));
    own.or_else(|| match field.data_type() {
        List(item) | LargeList(item) | FixedSizeList(item, _) | Map(item, _) => extension_type(item),
        Struct(fields) => fields.iter().find_map(extension_type),
        _ => None,
    })
}

fn written_schema(file: &FileMetaData) -> Option<Schema> {
    parquet_to_arrow_schema(file.schema_descr(), file.key_value_metadata()).ok()
}

/// Returns the schema with durations in place of the integers that store them, or `None` if it has none.
pub(super) fn restore_durations(plain: &ArrowReaderMetadata) -> Option<Schema> {
    let written = written_schema(plain.metadata().file_metadata())?;
    let fields = restore_fields(plain.schema().fields(), written.fields());
    (fields != *plain.schema().fields()).then(|| Schema::new(fields))
}

fn restore_fields(plain: &Fields, written: &Fields) -> Fields {
    plain.iter().zip(written).map(|(plain, written)| restore_field(plain, written.data_type())).collect()
}

fn restore_field(plain: &FieldRef, written: &DataType) -> FieldRef {
    use DataType::*;
    let restored = match (plain.data_type(), written) {
        (Int64, Duration(unit)) => Duration(*unit),
        (_, Dictionary(_, values)) => return restore_field(plain, values),
        (
            List(item),
            List(other) | LargeList(other) | FixedSizeList(other, _) | ListView(other) | LargeListView(other),
        ) => List(restore_field(item, other.data_type())),
        (Map(entry, is_sorted), Map(other, _)) => Map(restore_field(entry, other.data_type()), *is_sorted),
        (Struct(fields), Struct(others)) => Struct(restore_fields(fields, others)),
        _ => return plain.clone(),
    };
    plain.as_ref().clone().with_data_type(restored).into()
}
