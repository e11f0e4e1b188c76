//! Finds the records of a JSON file without holding more than one in memory.
//!
//! A file can be one array of objects, one object per line (NDJSON), or a sequence of objects that may span
//! lines. A leading `[` means an array; otherwise the file's `Format` decides. Each call of `advance` copies
//! the text of one record into a buffer, for the caller to parse.

use std::io::{self, BufRead, Read};

use crate::format::Format;
use crate::table::rows::invalid_data;

/// What comes next in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Start(Format),
    /// One record per line.
    Lines,
    /// Objects that follow each other and may span lines, as `jq` prints them.
    Sequence,
    /// A comma or the end of the array.
    AfterElement,
    AfterArray,
}

/// Splits a stream into records. It only matches brackets; the records are validated when they are parsed.
pub(in crate::format) struct Splitter<R> {
    from: R,
    state: State,
    max_record_bytes: usize,
    raw: Vec<u8>,
    line: u64,
    next_line: u64,
}

impl<R: BufRead> Splitter<R> {
    pub(in crate::format) fn new(from: R, format: Format, max_record_bytes: usize) -> Splitter<R> {
        Splitter {
            from,
            state: State::Start(format),
            max_record_bytes,
            raw: Vec::new(),
            line: 1,
            next_line: 1,
        }
    }

    /// Creates a splitter that returns every line, including the blank ones.
    pub(in crate::format) fn lines(from: R, max_record_bytes: usize) -> Splitter<R> {
        Splitter { state: State::Lines, ..Splitter::new(from, Format::Ndjson, max_record_bytes) }
    }

    /// Returns the text of the last record.
    pub(in crate::format) fn raw(&self) -> &[u8] {
        &self.raw
    }

    /// Returns the number of the line on which the last record starts, from 1.
    pub(in crate::format) fn line(&self) -> u64 {
        self.line
    }

    /// Reads the next record, and returns `false` at the end.
    pub(in crate::format) fn advance(&mut self) -> io::Result<bool> {
        self.raw.clear();
        loop {
            let next = if self.state == State::Lines { None } else { self.skip_white_space()? };
            match (self.state, next) {
                (State::Lines, _) => return self.read_line(),
                (State::Start(_), Some(b'[')) => {
                    self.from.consume(1);
                    self.state = State::AfterElement;
                    if self.skip_white_space()? != Some(b']') {
                        return self.read_object();
                    }
                }
                (State::Start(Format::Ndjson), _) => self.state = State::Lines,
                (State::Start(_), _) => self.state = State::Sequence,
                (State::Sequence | State::AfterArray, None) => return Ok(false),
                (State::Sequence, Some(_)) => return self.read_object(),
                (State::AfterElement, Some(b',')) => {
                    self.from.consume(1);
                    return self.read_object();
                }
                (State::AfterElement, Some(b']')) => {
                    self.from.consume(1);
                    self.state = State::AfterArray;
                }
                (State::AfterElement, Some(_)) => return Err(invalid_data("expected `,` or `]`".to_owned())),
                (State::AfterElement, None) => return Err(truncated()),
                (State::AfterArray, Some(_)) => {
                    return Err(invalid_data("text follows the array".to_owned()));
                }
            }
        }
    }

    /// Returns the next byte that is not white space, without consuming it.
    fn skip_white_space(&mut self) -> io::Result<Option<u8>> {
        loop {
            self.line = self.next_line;
            match self.from.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.next_line += u64::from(byte == b'\n'),
                next => return Ok(next),
            }
            self.from.consume(1);
        }
    }

    fn read_line(&mut self) -> io::Result<bool> {
        self.line = self.next_line;
        self.next_line += 1;

        // One byte more than the limit reveals a record that is too large.
        let limit = (self.max_record_bytes as u64).saturating_add(1);
        self.from.by_ref().take(limit).read_until(b'\n', &mut self.raw)?;
        self.check_size()?;
        Ok(!self.raw.is_empty())
    }

    /// Reads up to the brace that closes the next object.
    fn read_object(&mut self) -> io::Result<bool> {
        let first = self.skip_white_space()?.ok_or_else(truncated)?;
        if first != b'{' {
            return Err(invalid_data("expected an object".to_owned()));
        }

        let mut nesting = Nesting::default();
        loop {
            let input = self.from.fill_buf()?;
            if input.is_empty() {
                return Err(truncated());
            }

            let end = input.iter().position(|byte| nesting.closes(*byte));
            let count = end.map_or(input.len(), |end| end + 1);
            let chunk = &input[..count];
            self.next_line += chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.raw.extend_from_slice(chunk);
            self.from.consume(count);

            self.check_size()?;
            if end.is_some() {
                return Ok(true);
            }
        }
    }

    fn check_size(&self) -> io::Result<()> {
        if self.raw.len() <= self.max_record_bytes {
            return Ok(());
        }

        let limit = self.max_record_bytes;
        Err(invalid_data(format!("the record has more than {limit} bytes; increase the task's memory")))
    }
}

fn truncated() -> io::Error {
    invalid_data("the JSON text is incomplete; the file may be truncated".to_owned())
}

/// The position within an object.
#[derive(Default)]
struct Nesting {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Moves past a byte, and returns `true` if it closes the outermost object.
    fn closes(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b'{' => self.depth += 1,
            b'}' => self.depth -= 1,
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(text: &str) -> io::Result<Vec<String>> {
        let mut splitter = Splitter::new(io::BufReader::with_capacity(1, text.as_bytes()), Format::Json, 20);
        let mut records = Vec::new();
        while splitter.advance()? {
            records.push(format!("{} {}", splitter.line(), String::from_utf8_lossy(splitter.raw())));
        }
        Ok(records)
    }

    #[test]
    fn splits_arrays_and_sequences() {
        assert_eq!(split("[\n{\"a\":\n\"}\\\"\"} ,\n{}]\n").unwrap(), ["2 {\"a\":\n\"}\\\"\"}", "4 {}"]);
        assert_eq!(split("{\"a\":{}}\n{}").unwrap(), ["1 {\"a\":{}}", "2 {}"]);
        assert!(split(" [ ] ").unwrap().is_empty());
        for text in
            ["[", "[{}", "[{},]", "[{}{}]", "[1]", "[] x", "{\"a\":", "{\"a\":\"more than 20 bytes\"}"]
        {
            assert!(split(text).is_err(), "{text}");
        }
    }
}
