//! Writes a table as a CSV, TSV, JSON or NDJSON file.
//!
//! The rows arrive in the *common row format*, the standard CSV with a header in which all stores exchange
//! rows. `export` wraps that stream in a reader that converts the rows as they are read.
//!
//! Values from Azure Table Storage have Entity Data Model (EDM) types, which a file would lose. Such a column
//! is therefore followed by an *annotation*: an extra field that names its type, such as `Edm.Int64`.

use std::io::{self, BufRead, Read};

use berth_transfer_spec::csv::Csv;

use super::csv::Dialect;
use super::edm::{self, EdmType};
use super::encoding::Charset;
use super::json::nulls;
use super::{Format, ObjectWriter};
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::table::column::{Column, Kind};
use crate::table::rows::{GeneratedReader, Reader, Row, invalid_data};

/// Converts rows with these `columns` from the common row format to the content of a file, without
/// compression. Values from Azure Table Storage are annotated with their types.
///
/// # Errors
/// Returns an error if the spec's `csv` settings do not fit the format or the columns. Reading fails at a
/// character that the encoding lacks.
pub(crate) fn export<'a>(
    spec: &'a TransferSpec,
    format: Format,
    columns: &[Column],
    rows: impl BufRead + 'a,
) -> Result<Box<dyn Read + 'a>, Error> {
    let csv = &spec.options.csv;
    let has_settings = *csv != Csv::default();
    if has_settings && format.is_json() {
        return Err(Error::invalid(format!(
            "cannot write {}: it is JSON; remove the `csv` settings",
            spec.to
        )));
    }

    let fields = fields(columns, &csv.columns, format)?;
    if format == Format::Csv && !has_settings && fields.len() == columns.len() {
        // The common row format is standard CSV already.
        return Ok(Box::new(rows));
    }

    let mut rows = Reader::new(rows);
    rows.read_header().map_err(Error::from_read)?;
    let columns: Vec<Column> = fields.iter().map(|field| field.column.clone()).collect();
    let next = move || Ok(rows.next_checked()?.map(|row| values(&fields, row)));
    if format.is_json() {
        let next = nulls::fill_unused(&columns, &spec.report, next).map_err(Error::from_read)?;
        return Ok(Box::new(json(spec, format, &columns, next)));
    }

    let encoder =
        CsvEncoder { dialect: Dialect::new(csv, format), charset: Charset::new(csv.encoding.as_deref())? };
    let mut start = encoder.charset.byte_order_mark().to_vec();
    if csv.header != Some(false) {
        let names: Row = columns.into_iter().map(|column| Some(column.name)).collect();
        encoder
            .write(&names, &mut start)
            .map_err(|why| Error::invalid(format!("cannot write the header: {why}")))?;
    }

    Ok(Box::new(io::Cursor::new(start).chain(encoder.rows(next))))
}

/// A column of the file.
pub(super) struct Field {
    pub(super) column: Column,
    /// The index of the table's column.
    pub(super) index: usize,
    /// The type of the values, if the file annotates them. The annotation is the next field.
    pub(super) annotation: Option<EdmType>,
    /// True for the field that holds the type's name, and false for the one that holds the value.
    pub(super) is_annotation: bool,
}

/// Returns the fields for the `selected` columns, or for all columns if none is selected.
pub(super) fn fields(columns: &[Column], selected: &[String], format: Format) -> Result<Vec<Field>, Error> {
    let find = |name: &String| {
        let missing =
            || Error::invalid(format!("cannot export `{name}` of `csv.columns`: there is no such column"));
        columns.iter().position(|column| column.name == *name).ok_or_else(missing)
    };
    let mut indexes = selected.iter().map(find).collect::<Result<Vec<usize>, Error>>()?;
    if selected.is_empty() {
        indexes.extend(0..columns.len());
    }

    let mut fields = Vec::new();
    for index in indexes {
        let column = &columns[index];
        // No annotation is added if JSON's own syntax shows the type, or if the user has chosen the columns.
        let is_implied = |edm_type: &EdmType| {
            format.is_json() && matches!(edm_type, EdmType::String | EdmType::Boolean | EdmType::Int32)
        };
        let annotation =
            EdmType::of_column(column).filter(|edm_type| selected.is_empty() && !is_implied(edm_type));

        // OData writes a 64-bit integer as a string, because many parsers would round a number.
        let kind = if annotation == Some(EdmType::Int64) { Kind::Text(None) } else { column.kind };
        fields.push(Field {
            column: Column { kind, ..column.clone() },
            index,
            annotation,
            is_annotation: false,
        });
        if annotation.is_some() {
            let column = Column::text(&edm::annotation(&column.name));
            fields.push(Field { column, index, annotation, is_annotation: true });
        }
    }
    Ok(fields)
}

/// Converts a row of the table to a record of the file, with one value for each of `fields`.
fn values(fields: &[Field], mut row: Row) -> Row {
    let mut values = Row::with_capacity(fields.len());
    for field in fields {
        let value = row[field.index].take();
        values.push(match field.annotation {
            Some(edm_type) if field.is_annotation => {
                // An annotation follows its value, and is NULL if the value is.
                let has_value = matches!(values.last(), Some(Some(_)));
                has_value.then(|| edm_type.name().to_owned())
            }
            Some(EdmType::Binary) => value.map(|hex| edm::to_base64(&hex).unwrap_or(hex)),
            _ => value,
        });
    }
    values
}

/// Writes one object per line, within an array if the format is [`Format::Json`].
fn json<'a>(
    spec: &'a TransferSpec,
    format: Format,
    columns: &[Column],
    mut next: impl FnMut() -> io::Result<Option<Row>> + 'a,
) -> Box<dyn Read + 'a> {
    let mut writer = ObjectWriter::new(columns);
    let mut is_first = true;
    let objects = GeneratedReader::new(move |text: &mut Vec<u8>| {
        let Some(row) = next()? else {
            writer.report(&spec.report);
            return Ok(false);
        };

        if format == Format::Json {
            let separator = if is_first { "\n" } else { ",\n" };
            text.extend_from_slice(separator.as_bytes());
            is_first = false;
        }
        writer.write(&row, text);
        if format == Format::Ndjson {
            text.push(b'\n');
        }
        Ok(true)
    });

    if format == Format::Json {
        Box::new(b"[".chain(objects).chain(&b"\n]\n"[..]))
    } else {
        Box::new(objects)
    }
}

struct CsvEncoder<'a> {
    dialect: Dialect,
    charset: Charset<'a>,
}

impl CsvEncoder<'_> {
    fn write(&self, row: &Row, into: &mut Vec<u8>) -> Result<(), String> {
        let start = into.len();
        self.dialect.write(into, row.iter().map(Option::as_deref));
        if self.charset.is_utf8() {
            return Ok(());
        }

        let record = into.split_off(start);
        self.charset.encode(&String::from_utf8_lossy(&record), into)
    }

    fn rows(self, mut next: impl FnMut() -> io::Result<Option<Row>>) -> impl Read {
        let mut number = 0_u64;
        GeneratedReader::new(move |text: &mut Vec<u8>| {
            let Some(row) = next()? else { return Ok(false) };
            number += 1;
            self.write(&row, text)
                .map_err(|why| invalid_data(format!("cannot write row {number}: {why}")))?;
            Ok(true)
        })
    }
}
