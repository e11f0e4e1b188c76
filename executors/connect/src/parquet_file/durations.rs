//! Parquet has no type for durations. Arrow writes them as plain integers, and keeps their unit in the metadata
//! `ARROW:schema`.

use arrow_schema::{DataType, FieldRef, Fields, Schema};
use parquet::arrow::arrow_reader::ArrowReaderMetadata;
use parquet::arrow::parquet_to_arrow_schema;

/// Returns the schema with durations in place of those integers, or `None` if it has none.
pub(super) fn restore(plain: &ArrowReaderMetadata) -> Option<Schema> {
    let file = plain.metadata().file_metadata();
    let written = parquet_to_arrow_schema(file.schema_descr(), file.key_value_metadata()).ok()?;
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
