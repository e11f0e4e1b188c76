//! Parses a file that [`super::export`] wrote, so that its values can be compared with the table's.

use std::collections::HashMap;
use std::io::BufRead;

use super::csv::Dialect;
use super::edm::{self, EdmType};
use super::export::{self, Field};
use super::json::{self, Object};
use super::{Format, ReadOptions, Record, RecordReader};
use crate::error::Error;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::table::column::Column;
use crate::table::rows::Row;

/// The rows of an exported file, in the common row format.
pub(crate) struct ExportedRows<'a> {
    fields: Vec<Field>,
    /// `None` if the file is empty.
    records: Option<RecordReader<'a>>,
}

impl<'a> ExportedRows<'a> {
    /// `format` and `columns` are those that the file was exported with.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or its header names other columns.
    pub(crate) fn open(
        spec: &TransferSpec,
        format: Format,
        columns: &[Column],
        from: impl BufRead + 'a,
    ) -> Result<ExportedRows<'a>, Error> {
        let fields = export::fields(columns, &spec.options.csv.columns, format)?;

        // Use a separate report, so that an empty export does not count as a file that the transfer skipped.
        let mut options = ReadOptions { report: Report::default(), ..ReadOptions::new(spec) };
        if format.is_json() {
            // The reader rejects JSON if any CSV option is set.
            options.csv.delimiter = None;
        } else {
            // The reader would otherwise guess the delimiter, and could split a single column named `a;b`.
            options.csv.delimiter = Some(Dialect::new(&options.csv, format).delimiter);
            // An export has a header by default, even if its names look like values.
            options.csv.header.get_or_insert(true);
        }

        // For the export, this option selected columns. For the reader, it would replace the names in the
        // header, which are checked below.
        options.csv.columns.clear();

        let name = format!("export.{}", format.extension());
        let mut records = RecordReader::open(&name, Box::new(from), &options)?;
        if let Some(records) = &mut records
            && !records.is_json()
        {
            let names: Vec<String> = fields.iter().map(|field| field.column.name.clone()).collect();
            records.set_default_names(names.iter().cloned());
            if records.names() != names {
                return Err(records.error("the header does not name the exported columns"));
            }
        }
        Ok(ExportedRows { fields, records })
    }

    /// Returns the index in the table of each value of a row.
    pub(crate) fn indexes(&self) -> Vec<usize> {
        self.fields.iter().filter(|field| !field.is_annotation).map(|field| field.index).collect()
    }

    /// Reads the next row, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if a record is malformed.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, Error> {
        let Some(records) = &mut self.records else { return Ok(None) };
        let values = match records.next()? {
            None => return Ok(None),
            Some(Record::Values(values)) => values,
            Some(Record::Object(object)) => {
                json_values(&self.fields, &object).map_err(|reason| records.error(reason))?
            }
            Some(Record::Malformed { error, .. }) => return Err(error),
        };

        // The export writes a value unchanged if it cannot convert it to Base64, so text that is not Base64 is
        // kept for the comparison with the table.
        let decode = |(field, value): (&Field, Option<String>)| match field.annotation {
            Some(EdmType::Binary) => value.map(|text| edm::from_base64(&text).unwrap_or(text)),
            _ => value,
        };
        let column_values = self.fields.iter().zip(values).filter(|(field, _)| !field.is_annotation);
        Ok(Some(column_values.map(decode).collect()))
    }
}

fn json_values(fields: &[Field], object: &Object) -> Result<Row, String> {
    let members: HashMap<_, _> = object.members.iter().map(|(name, value)| (name, value)).collect();
    let read = |Field { column, .. }: &Field| -> Result<Option<String>, String> {
        let Some(value) = members.get(&column.name) else { return Ok(None) };
        let value = json::read_value(column, value)?;
        Ok(if column.kind.is_time() { value.map(|text| to_sql_timestamp(&text)) } else { value })
    };
    fields.iter().map(read).collect()
}

/// Undoes the ISO 8601 spelling: `2026-01-31T08:00:00+00:00` becomes `2026-01-31 08:00:00+00`.
///
/// The spelling matters because some timestamps, such as MySQL's zero date, can only be compared as text.
fn to_sql_timestamp(text: &str) -> String {
    let with_short_offset = text.strip_suffix(":00").filter(|rest| rest.ends_with("+00"));
    with_short_offset.unwrap_or(text).replacen('T', " ", 1)
}
