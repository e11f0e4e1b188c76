//! Files as rows: csv with the names of the columns first, or a JSON object in each line.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};

use serde_json::value::RawValue;

use crate::error::Error;
use crate::modes::compression;
use crate::store::{Entries, Entry, Source};
use crate::table::column::{Column, Kind};
use crate::table::rows::{self, Made, Reader, Row, wrong};

/// How much of a file is read at a time.
const PART: usize = 8 << 20;

/// Reads a file of any store from its beginning to its end.
pub(crate) fn reader(source: &dyn Source, entry: Entry) -> Box<dyn BufRead + '_> {
    let mut offset = 0;
    Box::new(BufReader::new(Made::new(move |part: &mut Vec<u8>| {
        part.resize(usize::try_from(entry.size - offset).unwrap_or(PART).min(PART), 0);
        let read = source.read(&entry, offset, part).map_err(io::Error::other)?;
        read.ok_or_else(|| io::Error::other("the file has changed while it was read"))?;
        offset += part.len() as u64;
        Ok(!part.is_empty())
    })))
}

/// Whether the lines of a file are JSON, by its name.
pub(crate) fn is_json(name: &str) -> bool {
    [".ndjson", ".jsonl"].iter().any(|end| name.ends_with(end))
}

/// The rows of several files, all with the columns of the first one. `expected` has the columns for files with JSON, whose lines may
/// leave some out.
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
    let (mut names, mut open): (Option<Vec<String>>, Option<Lines<'a>>) = (None, None);
    Box::new(Made::new(move |text: &mut Vec<u8>| {
        loop {
            let Some(lines) = &mut open else {
                let Some(entry) = entries.next() else { return Ok(false) };
                let (lines, own) = Lines::open(source, entry, expected)?;
                let lines = open.insert(lines);
                match &names {
                    Some(names) => lines.fit(names, &own)?,
                    None => {
                        rows::write(text, own.iter().map(|name| Some(name.as_str())));
                        names = Some(own);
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

/// The lines of an open file.
struct Lines<'a> {
    path: String,
    form: Form<'a>,
    /// For each column, its place in a row of this file, if that is another one.
    places: Option<Vec<usize>>,
}

enum Form<'a> {
    Csv(Reader<Box<dyn BufRead + 'a>>),
    Json { from: Box<dyn BufRead + 'a>, columns: &'a [Column], line: String, at: u64 },
}

impl<'a> Lines<'a> {
    /// Opens a file. Returns the names of its columns, too.
    fn open(
        source: &'a dyn Source,
        entry: Entry,
        expected: &'a [Column],
    ) -> io::Result<(Lines<'a>, Vec<String>)> {
        let path = entry.path.clone();
        let from = compression::reader(&path, reader(source, entry))?;
        let (form, names) = if is_json(compression::inner_name(&path).unwrap_or(&path)) {
            let names = expected.iter().map(|column| column.name.clone()).collect();
            (Form::Json { from, columns: expected, line: String::new(), at: 0 }, names)
        } else {
            let mut reader = Reader::new(from);
            let names = reader.names()?;
            (Form::Csv(reader), names)
        };
        Ok((Lines { path, form, places: None }, names))
    }

    /// Brings its columns into the order of the first file.
    fn fit(&mut self, names: &[String], own: &[String]) -> io::Result<()> {
        let place = |name: &String| own.iter().position(|one| one == name);
        let places: Option<Vec<usize>> = names.iter().map(place).collect();
        match places.filter(|places| places.len() == own.len()) {
            Some(places) => self.places = (names != own).then_some(places),
            None => {
                let (own, names) = (own.join(", "), names.join(", "));
                return Err(wrong(format!(
                    "{} has the columns {own}, and the files before it have {names}",
                    self.path
                )));
            }
        }
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Row>> {
        let row = match &mut self.form {
            Form::Csv(reader) => reader.full().map_err(|error| wrong(format!("{}: {error}", self.path)))?,
            Form::Json { from, columns, line, at } => loop {
                line.clear();
                if from.read_line(line)? == 0 {
                    break None;
                }
                *at += 1;
                if !line.trim().is_empty() {
                    break Some(
                        object(line, columns)
                            .map_err(|why| wrong(format!("{}, line {at}: {why}", self.path)))?,
                    );
                }
            },
        };
        let Some((row, places)) = row.as_ref().zip(self.places.as_ref()) else { return Ok(row) };
        Ok(Some(places.iter().map(|at| row.get(*at).cloned().flatten()).collect()))
    }
}

/// The values of a JSON object in the order of these columns.
fn object(line: &str, columns: &[Column]) -> Result<Row, String> {
    let mut fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(line).map_err(|error| error.to_string())?;
    let value = |column: &Column, raw: &RawValue| match raw.get() {
        "null" => None,
        text if text.starts_with('"') && column.kind != Kind::Json => serde_json::from_str(text).ok(),
        text => Some(text.to_owned()),
    };
    let row = columns.iter().map(|column| value(column, fields.remove(&column.name)?)).collect();
    match fields.into_keys().next() {
        Some(other) => Err(format!("the table has no column for the field `{other}`; `drop` leaves it out")),
        None => Ok(row),
    }
}

/// Rows as JSON objects, one in each line. What is not there is left out.
pub(super) fn to_json<'a>(from: impl BufRead + 'a, columns: &'a [Column]) -> impl Read + 'a {
    let mut from = Reader::new(from);
    let mut is_first = true;
    let names: Vec<String> =
        columns.iter().map(|column| serde_json::Value::from(column.name.as_str()).to_string()).collect();
    Made::new(move |text: &mut Vec<u8>| {
        if std::mem::take(&mut is_first) {
            from.names()?;
        }
        let Some(row) = from.full()? else { return Ok(false) };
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

/// The files of a source that are taken, of which there must be one.
pub(super) fn entries(entries: Entries<'_>) -> Result<Vec<Entry>, Error> {
    let entries: Result<Vec<Entry>, Error> = entries.collect();
    entries.and_then(|entries| match entries.is_empty() {
        true => Err(Error::new(crate::error::Kind::Absent, "there is no file to read rows from")),
        false => Ok(entries),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::store::files::Files;

    #[test]
    fn files_with_the_same_columns_are_one_table() {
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
            let source = Files::folder(home.path());
            let entries = entries(source.list()).unwrap();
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
