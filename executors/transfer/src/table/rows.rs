//! The common row format: CSV with a header. Every table exports it.
//!
//! ```text
//! id,name,born              the header
//! 1,"Ann, or Anne",1990-02-03
//! 2,"",                     an empty string, then NULL
//! ```
//! Values use PostgreSQL's text format: `t` and `f`, `2026-01-31 02:00:00+00`, and `\x00ff` for bytes.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, BufRead, Read};
use std::rc::Rc;

use crate::error::Error;
use crate::format::csv::{Dialect, Parser};

/// Maximum number of rows per batch.
const BATCH_ROWS: usize = 5_000;
const BATCH_BYTES: usize = 8 << 20;
/// Maximum size of a row, which is also the limit of PostgreSQL and MySQL.
const MAX_ROW_BYTES: usize = 1 << 30;

/// One CSV record. `None` is SQL NULL.
pub(crate) type Row = Vec<Option<String>>;

/// A reader of the common row format. The first record is the header.
pub(crate) struct Reader<R> {
    parser: Parser<R>,
    /// Number of columns.
    width: usize,
}

impl<R: BufRead> Reader<R> {
    pub(crate) fn new(from: R) -> Reader<R> {
        Reader { parser: Parser::new(from, Dialect::STANDARD, MAX_ROW_BYTES), width: 0 }
    }

    /// Reads the header.
    pub(crate) fn read_header(&mut self) -> io::Result<Vec<String>> {
        let names = self.next()?.unwrap_or_default().into_iter().map(Option::unwrap_or_default);
        let names: Vec<String> = names.collect();
        self.width = names.len();
        Ok(names)
    }

    /// Reads the next row, which must have one value per column.
    pub(crate) fn next_checked(&mut self) -> io::Result<Option<Row>> {
        let row = self.next()?;
        match row.as_ref().map_or(self.width, Vec::len) {
            length if length == self.width => Ok(row),
            length => Err(invalid_data(format!(
                "line {} has {length} values for {} columns",
                self.parser.line(),
                self.width
            ))),
        }
    }

    /// Reads the next row, or `None` at EOF.
    pub(crate) fn next(&mut self) -> io::Result<Option<Row>> {
        if !self.parser.advance()? {
            return Ok(None);
        }
        let row = self.parser.row();
        row.map(Some).map_err(|defect| invalid_data(format!("line {}: {defect}", self.parser.line())))
    }
}

/// Creates an error for malformed rows.
pub(crate) fn invalid_data(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Appends a row as a CSV record.
pub(crate) fn write<'a>(into: &mut Vec<u8>, values: impl IntoIterator<Item = Option<&'a str>>) {
    Dialect::STANDARD.write(into, values);
}

/// A function that returns the next row, or `None` at the end.
pub(crate) type Rows<'a> = dyn FnMut() -> Result<Option<Row>, Error> + 'a;

/// Reads rows until either limit is reached. Returns an empty batch at the end.
pub(crate) fn next_batch(next: &mut Rows<'_>, max_rows: usize, max_bytes: usize) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    while rows.len() < max_rows && bytes < max_bytes {
        let Some(row) = next()? else { break };
        bytes += size_of_val(&row[..]) + row.iter().flatten().map(String::len).sum::<usize>();
        rows.push(row);
    }
    Ok(rows)
}

/// Calls `put` with each batch of rows, and returns the sum of its results.
pub(crate) fn in_batches(
    next: &mut Rows<'_>,
    mut put: impl FnMut(&[Row]) -> Result<u64, Error>,
) -> Result<u64, Error> {
    let mut count = 0;
    while let rows @ [_, ..] = &next_batch(next, BATCH_ROWS, BATCH_BYTES)?[..] {
        count += put(rows)?;
    }
    Ok(count)
}

/// Where the row that was read last is in the source, for messages. Clones follow the same reader.
#[derive(Debug, Clone, Default)]
pub(crate) struct Origin(Rc<RefCell<Place>>);

#[derive(Debug, Default)]
struct Place {
    /// Empty for a table.
    file: String,
    /// The line in the file, or the number of the table's row.
    number: u64,
}

impl Origin {
    pub(crate) fn set(&self, file: &str, number: u64) {
        let mut place = self.0.borrow_mut();
        file.clone_into(&mut place.file);
        place.number = number;
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Place { file, number } = &*self.0.borrow();
        if file.is_empty() { write!(f, "row {number}") } else { write!(f, "{file}, line {number}") }
    }
}

/// Returns the common row format of the rows that `next` returns.
pub(crate) fn encode<'a>(
    names: &[String],
    next: impl FnMut() -> Result<Option<Row>, Error> + 'a,
) -> impl Read + 'a {
    let mut header = Vec::new();
    write(&mut header, names.iter().map(|name| Some(name.as_str())));
    io::Cursor::new(header).chain(encode_records(next))
}

/// Like [`encode`], without the header.
pub(crate) fn encode_records(mut next: impl FnMut() -> Result<Option<Row>, Error>) -> impl Read {
    GeneratedReader::new(move |text: &mut Vec<u8>| {
        while text.len() < super::BUFFER_SIZE
            && let Some(row) = next().map_err(io::Error::other)?
        {
            write(text, row.iter().map(Option::as_deref));
        }
        Ok(!text.is_empty())
    })
}

/// Encodes bytes in the `\x00ff` format.
pub(crate) fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let digits = digits.map(|digit| char::from(DIGITS[usize::from(digit)]));
    "\\x".chars().chain(digits).collect()
}

/// Decodes the `\x00ff` format. Returns `None` if `value` is malformed.
pub(crate) fn bytes(value: &str) -> Option<Vec<u8>> {
    let digit = |c: &u8| char::from(*c).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, rest) = value.strip_prefix("\\x")?.as_bytes().as_chunks::<2>();
    if !rest.is_empty() {
        return None;
    }

    pairs.iter().map(|[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect()
}

/// A reader whose content is generated on demand.
pub(crate) struct GeneratedReader<F> {
    generate: F,
    text: Vec<u8>,
    at: usize,
}

impl<F: FnMut(&mut Vec<u8>) -> io::Result<bool>> GeneratedReader<F> {
    /// Creates a reader that calls `generate` for more data. `generate` appends the next chunk to an empty
    /// buffer, and returns `false` at the end.
    pub(crate) fn new(generate: F) -> GeneratedReader<F> {
        GeneratedReader { generate, text: Vec::new(), at: 0 }
    }
}

impl<F: FnMut(&mut Vec<u8>) -> io::Result<bool>> Read for GeneratedReader<F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.at == self.text.len() {
            self.text.clear();
            self.at = 0;
            if !(self.generate)(&mut self.text)? {
                return Ok(0);
            }
        }
        let count = into.len().min(self.text.len() - self.at);
        into[..count].copy_from_slice(&self.text[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_rows() {
        let rows: Vec<Row> = vec![
            vec![Some("id".into()), Some("a, \"b\"\nc".into())],
            vec![None, Some(String::new())],
            vec![Some("\\.".into()), Some("x\r".into())],
        ];
        let mut text = Vec::new();
        rows.iter().for_each(|row| write(&mut text, row.iter().map(Option::as_deref)));

        let mut reader = Reader::new(&text[..]);
        for row in &rows {
            assert_eq!(reader.next().unwrap().as_ref(), Some(row));
        }
        assert_eq!(reader.next().unwrap(), None);

        assert!(Reader::new(&b"\xff\n"[..]).next().is_err());
        assert!(Reader::new("a,\"b".as_bytes()).next().is_err());

        let mut short = Reader::new("a,b\n1,2\n3\n".as_bytes());
        short.read_header().unwrap();
        assert!(short.next_checked().unwrap().is_some());
        assert_eq!(short.next_checked().unwrap_err().to_string(), "line 3 has 1 values for 2 columns");
    }

    #[test]
    fn generated_reader_supports_small_reads() {
        let mut left = 3;
        let generated = GeneratedReader::new(|text: &mut Vec<u8>| {
            text.extend_from_slice(b"abcdefg");
            left -= 1;
            Ok(left >= 0)
        });
        let mut small = io::BufReader::with_capacity(2, generated);
        assert_eq!(io::read_to_string(&mut small).unwrap(), "abcdefg".repeat(3));
    }
}
