//! Rows of tables as text, in the form in which all databases give and take them here.
//!
//! ```text
//! id,name,born              the names of the columns
//! 1,"Ann, or Anne",1990-02-03
//! 2,"",                     an empty text, and nothing at all
//! ```
//! Values are written as PostgreSQL does: `t` and `f`, `2026-01-31 02:00:00+00`, bytes as `\x00ff`.

use std::io::{self, BufRead, Read};

use crate::error::Error;

/// The most rows and bytes that a database gets together.
const BATCH: usize = 5_000;
const BATCH_BYTES: usize = 8 << 20;

/// The values of a row; `None` where there is nothing at all.
pub(crate) type Row = Vec<Option<String>>;

/// Reads rows one by one. The first one has the names of the columns.
pub(crate) struct Reader<R> {
    from: R,
    line: Vec<u8>,
    /// The number of the line that was read last, from 1.
    pub(crate) at: u64,
    /// How many columns there are.
    width: usize,
}

impl<R: BufRead> Reader<R> {
    pub(crate) fn new(from: R) -> Reader<R> {
        Reader { from, line: Vec::new(), at: 0, width: 0 }
    }

    /// The names in the first line.
    pub(crate) fn names(&mut self) -> io::Result<Vec<String>> {
        let names = self.next()?.unwrap_or_default().into_iter().map(Option::unwrap_or_default);
        let mut names: Vec<String> = names.collect();
        if let Some(first) = names.first_mut().filter(|name| name.starts_with('\u{feff}')) {
            first.remove(0);
        }
        self.width = names.len();
        Ok(names)
    }

    /// The next row, which must have a value for each name.
    pub(crate) fn full(&mut self) -> io::Result<Option<Row>> {
        let row = self.next()?;
        match row.as_ref().map_or(self.width, Vec::len) {
            length if length == self.width => Ok(row),
            length => Err(wrong(format!("line {} has {length} values for {} columns", self.at, self.width))),
        }
    }

    /// What was not read yet.
    pub(crate) fn into_rest(self) -> R {
        self.from
    }

    /// The next rows, until they are so many or their values have so many bytes. Empty after the last one.
    pub(crate) fn some(&mut self, most: usize, bytes: usize) -> io::Result<Vec<Row>> {
        let (mut rows, mut length) = (Vec::new(), 0);
        while rows.len() < most && length < bytes {
            let Some(row) = self.next()? else { break };
            length += row.iter().flatten().map(String::len).sum::<usize>();
            rows.push(row);
        }
        Ok(rows)
    }

    /// Gives `put` all rows, some at a time, with the sum of what it has returned so far. Returns that sum.
    pub(crate) fn in_batches(
        mut self,
        mut put: impl FnMut(&[Row], u64) -> Result<u64, Error>,
    ) -> Result<u64, Error> {
        let mut count = 0;
        while let rows @ [_, ..] = &self.some(BATCH, BATCH_BYTES).map_err(Error::of_read)?[..] {
            count += put(rows, count)?;
        }
        Ok(count)
    }

    /// The next row; `None` after the last one.
    pub(crate) fn next(&mut self) -> io::Result<Option<Row>> {
        self.line.clear();
        loop {
            let before = self.line.len();
            self.from.read_until(b'\n', &mut self.line)?;
            let is_over = self.line.len() == before;
            self.at += u64::from(!is_over);
            // Within quotes, a line goes on.
            let is_whole = self.line.iter().filter(|byte| **byte == b'"').count() % 2 == 0;
            if !is_whole && is_over {
                return Err(wrong(format!("line {} ends within quotes: is the file complete?", self.at)));
            }
            if is_whole {
                break;
            }
        }
        if self.line.is_empty() {
            return Ok(None);
        }
        let line = std::str::from_utf8(&self.line)
            .map_err(|_| wrong(format!("line {} is no text in UTF-8", self.at)))?;
        let line = line.strip_suffix('\n').unwrap_or(line);
        Ok(Some(parse(line.strip_suffix('\r').unwrap_or(line))))
    }
}

/// What cannot be read as rows.
pub(crate) fn wrong(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

fn parse(line: &str) -> Row {
    let (mut row, mut value) = (Vec::new(), String::new());
    let (mut is_quoted, mut was_quoted) = (false, false);
    let mut letters = line.chars().peekable();
    let finish = |value: &mut String, was_quoted: &mut bool| {
        let value = std::mem::take(value);
        (std::mem::take(was_quoted) || !value.is_empty()).then_some(value)
    };
    while let Some(letter) = letters.next() {
        match letter {
            '"' if is_quoted && letters.peek() == Some(&'"') => {
                letters.next();
                value.push('"');
            }
            '"' => (is_quoted, was_quoted) = (!is_quoted, true),
            ',' if !is_quoted => row.push(finish(&mut value, &mut was_quoted)),
            other => value.push(other),
        }
    }
    row.push(finish(&mut value, &mut was_quoted));
    row
}

/// Adds a row as a line.
pub(crate) fn write<'a>(into: &mut Vec<u8>, values: impl IntoIterator<Item = Option<&'a str>>) {
    for (at, value) in values.into_iter().enumerate() {
        if at > 0 {
            into.push(b',');
        }
        let Some(value) = value else { continue };
        // A line `\.` would end the rows for PostgreSQL.
        let is_plain = !value.is_empty()
            && value != "\\."
            && !value.bytes().any(|byte| matches!(byte, b'"' | b',' | b'\n' | b'\r'));
        if is_plain {
            into.extend_from_slice(value.as_bytes());
        } else {
            into.push(b'"');
            into.extend_from_slice(value.replace('"', "\"\"").as_bytes());
            into.push(b'"');
        }
    }
    into.push(b'\n');
}

/// Bytes as rows have them.
pub(crate) fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let digits = digits.map(|digit| char::from(DIGITS[usize::from(digit)]));
    "\\x".chars().chain(digits).collect()
}

/// The bytes that a value stands for; `None` if it has not their form.
pub(crate) fn bytes(value: &str) -> Option<Vec<u8>> {
    let digit = |letter: &u8| char::from(*letter).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, rest) = value.strip_prefix("\\x")?.as_bytes().as_chunks::<2>();
    let bytes = pairs.iter().map(|[high, low]| Some(digit(high)? << 4 | digit(low)?));
    bytes.collect::<Option<Vec<u8>>>().filter(|_| rest.is_empty())
}

/// Text that is made piece by piece while it is read.
pub(crate) struct Made<F> {
    make: F,
    text: Vec<u8>,
    at: usize,
}

impl<F: FnMut(&mut Vec<u8>) -> io::Result<bool>> Made<F> {
    /// `make` adds the next piece to an empty text. False says that there is none.
    pub(crate) fn new(make: F) -> Made<F> {
        Made { make, text: Vec::new(), at: 0 }
    }
}

impl<F: FnMut(&mut Vec<u8>) -> io::Result<bool>> Read for Made<F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.at == self.text.len() {
            self.text.clear();
            self.at = 0;
            if !(self.make)(&mut self.text)? {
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
    fn rows_read_back_as_they_were_written() {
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
        assert_eq!(Reader::new("\u{feff}id,x\r\n".as_bytes()).names().unwrap(), ["id", "x"]);
        assert!(Reader::new(&b"\xff\n"[..]).next().is_err());
        assert!(Reader::new("a,\"b".as_bytes()).next().is_err());
        let mut short = Reader::new("a,b\n1,2\n3\n".as_bytes());
        short.names().unwrap();
        assert!(short.full().unwrap().is_some());
        assert_eq!(short.full().unwrap_err().to_string(), "line 3 has 1 values for 2 columns");
    }

    #[test]
    fn made_text_is_read_whole_in_whatever_pieces() {
        let mut left = 3;
        let made = Made::new(|text: &mut Vec<u8>| {
            text.extend_from_slice(b"abcdefg");
            left -= 1;
            Ok(left >= 0)
        });
        let mut small = io::BufReader::with_capacity(2, made);
        assert_eq!(io::read_to_string(&mut small).unwrap(), "abcdefg".repeat(3));
    }
}
