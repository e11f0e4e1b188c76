//! NULL in the JSON columns of a JSON file (`docs/design/row-transfers.md#parsing-files`).
//!
//! `null` is a value of such a column, so NULL is written by omitting the field. A field that every object omits would
//! vanish from the file, and a load would store its column's default. It is written as `null` throughout instead, and a
//! field that is `null` throughout a file is read as NULL.

use std::collections::HashSet;
use std::io::{self, BufReader, BufWriter, Seek, Write};

use tempfile::SpooledTempFile;

use super::Object;
use crate::report::Report;
use crate::table::BUFFER_SIZE;
use crate::table::column::{Column, Kind};
use crate::table::rows::{self, Reader, Row};

pub(crate) const NULL: &str = "null";

/// Returns the same rows, with `null` in the JSON columns that are NULL in all of them. It reads ahead, into a temporary
/// file, until it knows which columns these are.
pub(crate) fn fill_unused<F: FnMut() -> io::Result<Option<Row>>>(
    columns: &[Column],
    report: &Report,
    mut next: F,
) -> io::Result<impl FnMut() -> io::Result<Option<Row>> + use<F>> {
    let is_nullable_json =
        |column: &Column| column.kind == Kind::Json && !column.is_required && !column.is_document_field();
    // In all rows so far, the `unused` columns are NULL, and the `ambiguous` ones hold the JSON value `null`.
    let mut unused: Vec<usize> =
        (0..columns.len()).filter(|index| is_nullable_json(&columns[*index])).collect();
    let mut ambiguous = unused.clone();

    let mut spool = BufWriter::new(SpooledTempFile::new(BUFFER_SIZE));
    write_row(&mut spool, columns.iter().map(|column| Some(column.name.as_str())))?;

    // Read ahead until no column is in doubt, or the rows run out.
    let mut count = 0;
    let mut is_exhausted = false;
    while !unused.is_empty() || !ambiguous.is_empty() {
        let Some(row) = next()? else {
            is_exhausted = true;
            break;
        };

        unused.retain(|index| row[*index].is_none());
        ambiguous.retain(|index| row[*index].as_deref().map(str::trim_ascii) == Some(NULL));
        write_row(&mut spool, row.iter().map(Option::as_deref))?;
        count += 1;
    }

    for index in ambiguous {
        let subject = format!("{count} values of `{}`", columns[index].name);
        report.altered_many(
            count,
            subject,
            "JSON's null in every row cannot be told from NULL; export to CSV to keep it",
        );
    }

    let mut spool = spool.into_inner()?;
    spool.rewind()?;
    let mut spooled = Reader::new(BufReader::new(spool));
    spooled.read_header()?;

    // The rows that were read ahead come first.
    Ok(move || -> io::Result<Option<Row>> {
        if count == 0 {
            return if is_exhausted { Ok(None) } else { next() };
        }

        count -= 1;
        let mut row = spooled.next_checked()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        for index in &unused {
            row[*index] = Some(NULL.to_owned());
        }
        Ok(Some(row))
    })
}

fn write_row<'v>(to: &mut impl Write, values: impl Iterator<Item = Option<&'v str>>) -> io::Result<()> {
    let mut text = Vec::new();
    rows::write(&mut text, values);
    to.write_all(&text)
}

/// The fields that are `null` in all objects of a file so far.
#[derive(Default)]
pub(crate) struct UnusedFields {
    /// `None` before the first object.
    names: Option<HashSet<String>>,
}

impl UnusedFields {
    pub(crate) fn observe(&mut self, object: &Object) {
        let nulls = object.members.iter().filter(|(_, value)| value.get() == NULL).map(|(name, _)| name);
        let remaining = match &mut self.names {
            None => nulls.cloned().collect(),
            Some(names) => nulls.filter_map(|name| names.take(name)).collect(),
        };
        self.names = Some(remaining);
    }

    pub(crate) fn into_names(self) -> HashSet<String> {
        self.names.unwrap_or_default()
    }
}
