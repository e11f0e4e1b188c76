//! Row-oriented files: CSV with a header, or NDJSON.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};

use serde_json::value::RawValue;

use crate::error::Error;
use crate::modes::compression;
use crate::store::{Entries, Entry, Source};
use crate::table::column::{Column, Kind};
use crate::table::rows::{self, GeneratedReader, Reader, Row, invalid_data};

/// Size of each read from the store.
const READ_SIZE: usize = 8 << 20;

/// Reads a file from any store sequentially.
pub(crate) fn reader(source: &dyn Source, entry: Entry) -> Box<dyn BufRead + '_> {
    let mut offset = 0;
    Box::new(BufReader::new(GeneratedReader::new(move |part: &mut Vec<u8>| {
        part.resize(usize::try_from(entry.size - offset).unwrap_or(READ_SIZE).min(READ_SIZE), 0);
        let read = source.read(&entry, offset, part).map_err(io::Error::other)?;
        read.ok_or_else(|| io::Error::other("the file changed while being read"))?;
        offset += part.len() as u64;
        Ok(!part.is_empty())
    })))
}

/// Returns `true` if the file name has an NDJSON extension.
pub(crate) fn is_json(name: &str) -> bool {
    [".ndjson", ".jsonl"].iter().any(|end| name.ends_with(end))
}

/// Concatenates the rows of several files in the column order of the first. `expected` supplies the columns
/// for NDJSON files, whose lines may omit fields.
pub(super) fn rows<'a>(
    source: &'a dyn Source,
    entries: Vec<Entry>,
    expected: &'a [Column],
) -> Box<dyn Read + 'a> {
    if let [only] = &entries[..]
        && !is_json(&only.path)
        && compression::inner_name(&only.path).is_none()
    {
        return reader(source, only.clone());
    }
    let mut entries = entries.into_iter();
    let (mut names, mut open): (Option<Vec<String>>, Option<RowFile<'a>>) = (None, None);
    Box::new(GeneratedReader::new(move |text: &mut Vec<u8>| {
        loop {
            let Some(lines) = &mut open else {
                let Some(entry) = entries.next() else { return Ok(false) };
                let (lines, file_columns) = RowFile::open(source, entry, expected)?;
                let lines = open.insert(lines);
                match &names {
                    Some(names) => lines.align_columns(names, &file_columns)?,
                    None => {
                        rows::write(text, file_columns.iter().map(|name| Some(name.as_str())));
                        names = Some(file_columns);
                        return Ok(true);
                    }
                }
                continue;
            };
            match lines.next()? {
                Some(row) => {
                    rows::write(text, row.iter().map(Option::as_deref));
                    return Ok(true);
                }
                None => open = None,
            }
        }
    }))
}

/// The rows of one open file.
struct RowFile<'a> {
    path: String,
    format: Format<'a>,
    /// For each output column, its index in this file. `None` if the order is the same.
    column_indexes: Option<Vec<usize>>,
}

enum Format<'a> {
    Csv(Reader<Box<dyn BufRead + 'a>>),
    Json { from: Box<dyn BufRead + 'a>, columns: &'a [Column], line: String, at: u64 },
}

impl<'a> RowFile<'a> {
    /// Opens a file and also returns its column names.
    fn open(
        source: &'a dyn Source,
        entry: Entry,
        expected: &'a [Column],
    ) -> io::Result<(RowFile<'a>, Vec<String>)> {
        let path = entry.path.clone();
        let from = compression::decompress(&path, reader(source, entry))?;
        let (format, names) = if is_json(compression::inner_name(&path).unwrap_or(&path)) {
            let names = expected.iter().map(|column| column.name.clone()).collect();
            (Format::Json { from, columns: expected, line: String::new(), at: 0 }, names)
        } else {
            let mut reader = Reader::new(from);
            let names = reader.read_header()?;
            (Format::Csv(reader), names)
        };
        Ok((RowFile { path, format, column_indexes: None }, names))
    }

    /// Maps this file's columns to the order of the first file.
    fn align_columns(&mut self, names: &[String], file_columns: &[String]) -> io::Result<()> {
        let index_of = |name: &String| file_columns.iter().position(|one| one == name);
        let column_indexes: Option<Vec<usize>> = names.iter().map(index_of).collect();
        match column_indexes.filter(|column_indexes| column_indexes.len() == file_columns.len()) {
            Some(column_indexes) => self.column_indexes = (names != file_columns).then_some(column_indexes),
            None => {
                let (file_columns, names) = (file_columns.join(", "), names.join(", "));
                return Err(invalid_data(format!(
                    "{} has the columns {file_columns}, but the previous files have {names}",
                    self.path
                )));
            }
        }
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Row>> {
        let row = match &mut self.format {
            Format::Csv(reader) => {
                reader.next_checked().map_err(|error| invalid_data(format!("{}: {error}", self.path)))?
            }
            Format::Json { from, columns, line, at } => loop {
                line.clear();
                if from.read_line(line)? == 0 {
                    break None;
                }
                *at += 1;
                if !line.trim().is_empty() {
                    break Some(
                        parse_object(line, columns)
                            .map_err(|why| invalid_data(format!("{}, line {at}: {why}", self.path)))?,
                    );
                }
            },
        };
        let Some((row, column_indexes)) = row.as_ref().zip(self.column_indexes.as_ref()) else {
            return Ok(row);
        };
        Ok(Some(column_indexes.iter().map(|at| row.get(*at).cloned().flatten()).collect()))
    }
}

/// Parses a JSON object into a row with the given columns.
fn parse_object(line: &str, columns: &[Column]) -> Result<Row, String> {
    let mut fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(line).map_err(|error| error.to_string())?;
    let value = |column: &Column, raw: &RawValue| match raw.get() {
        "null" => None,
        text if text.starts_with('"') && column.kind != Kind::Json => serde_json::from_str(text).ok(),
        text => Some(text.to_owned()),
    };
    let row = columns.iter().map(|column| value(column, fields.remove(&column.name)?)).collect();
    match fields.into_keys().next() {
        Some(other) => Err(format!("the table has no column for field `{other}`; use `drop` to omit it")),
        None => Ok(row),
    }
}

/// Converts CSV rows to NDJSON. NULL becomes `null`.
pub(super) fn to_json<'a>(from: impl BufRead + 'a, columns: &'a [Column]) -> impl Read + 'a {
    let mut from = Reader::new(from);
    let mut is_first = true;
    let names: Vec<String> =
        columns.iter().map(|column| serde_json::Value::from(column.name.as_str()).to_string()).collect();
    GeneratedReader::new(move |text: &mut Vec<u8>| {
        if std::mem::take(&mut is_first) {
            from.read_header()?;
        }
        let Some(row) = from.next_checked()? else { return Ok(false) };
        for ((column, name), value) in columns.iter().zip(&names).zip(&row) {
            text.push(if text.is_empty() { b'{' } else { b',' });
            text.extend_from_slice(name.as_bytes());
            text.push(b':');
            match value {
                Some(value) => column.kind.to_json(value, text),
                None => text.extend_from_slice(b"null"),
            }
        }
        text.extend_from_slice(b"}\n");
        Ok(true)
    })
}

/// Collects the selected source files, failing if there are none.
pub(super) fn entries(entries: Entries<'_>) -> Result<Vec<Entry>, Error> {
    let entries: Result<Vec<Entry>, Error> = entries.collect();
    entries.and_then(|entries| {
        if entries.is_empty() {
            Err(Error::new(crate::error::Kind::NotFound, "the source has no files to read rows from"))
        } else {
            Ok(entries)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::store::files::Files;

    #[test]
    fn concatenates_files_with_same_columns() {
        let home = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a.csv", "id,name\n1,Ann\n"),
            ("b.csv", "name,id\r\n\"Bo, \"\"B\"\"\",2\r\n"),
            ("c.ndjson", "{\"name\":\"Cy\",\"id\":3}\n\n{\"id\":4,\"name\":null}\n{\"id\":5}\n"),
        ] {
            fs::write(home.path().join(name), text).unwrap();
        }
        let expected = ["id", "name"].map(Column::text);
        let read = || {
            let source = Files::dir(home.path());
            let entries = entries(crate::spec::filter::all_files(&source)).unwrap();
            io::read_to_string(rows(&source, entries, &expected))
        };
        let text = read().unwrap();
        assert_eq!(text, "id,name\n1,Ann\n2,\"Bo, \"\"B\"\"\"\n3,Cy\n4,\n5,\n");
        let columns = [Column { kind: Kind::Int(4), ..Column::text("id") }, Column::text("name")];
        let json = to_json(text.as_bytes(), &columns);
        let json = io::read_to_string(json).unwrap();
        assert!(
            json.starts_with("{\"id\":1,\"name\":\"Ann\"}\n") && json.ends_with("{\"id\":5,\"name\":null}\n"),
            "{json}"
        );
        fs::write(home.path().join("d.csv"), "id,other\n").unwrap();
        assert!(read().unwrap_err().to_string().contains("d.csv has the columns id, other"));
    }
}
