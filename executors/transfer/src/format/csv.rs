//! CSV records (RFC 4180), parsed by `csv-core`.
//!
//! The library accepts any input, so this module looks at the bytes that it consumed for each field. They
//! show whether the field was quoted, which distinguishes an empty string from NULL, and whether its quotes
//! were well-formed.

use std::io::{self, BufRead};

use berth_transfer_spec::csv::Csv;
use csv_core::ReadFieldResult;

use super::{Format, cqlsh};
use crate::table::rows::{Row, invalid_data};

/// Maximum number of fields in a record, several times what any supported database allows.
pub(super) const MAX_FIELDS: usize = 1 << 14;
/// Initial size of the buffer for a record's values. It grows by half whenever it is full.
const INITIAL_TEXT_BYTES: usize = 1024;

/// The characters that structure a CSV file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dialect {
    pub(super) delimiter: u8,
    quote: u8,
    /// Precedes a quote or itself inside a quoted field. If `None`, quotes are doubled.
    escape: Option<u8>,
    /// The unquoted text that stands for NULL.
    null: String,
    /// True for files from Cassandra's `cqlsh COPY TO`, whose values have a second layer of backslash
    /// escapes.
    is_cqlsh: bool,
}

impl Dialect {
    /// RFC 4180, with an empty unquoted field for NULL.
    pub(crate) const STANDARD: Dialect =
        Dialect { delimiter: b',', quote: b'"', escape: None, null: String::new(), is_cqlsh: false };

    pub(crate) fn new(settings: &Csv, format: Format) -> Dialect {
        let quote = settings.quote.unwrap_or(b'"');
        Dialect {
            delimiter: settings.delimiter.unwrap_or(if format == Format::Tsv { b'\t' } else { b',' }),
            quote,
            escape: settings.escape.filter(|escape| *escape != quote),
            null: settings.null.clone().unwrap_or_default(),
            is_cqlsh: settings.is_cqlsh,
        }
    }

    /// Appends a record and its line break. `None` is NULL.
    pub(crate) fn write<'v>(&self, into: &mut Vec<u8>, values: impl IntoIterator<Item = Option<&'v str>>) {
        for (index, value) in values.into_iter().enumerate() {
            if index > 0 {
                into.push(self.delimiter);
            }
            match value {
                None => into.extend_from_slice(self.null.as_bytes()),
                Some(value) if self.needs_quotes(value) => self.write_quoted(into, value),
                Some(value) => into.extend_from_slice(value.as_bytes()),
            }
        }
        into.push(b'\n');
    }

    fn needs_quotes(&self, value: &str) -> bool {
        let is_special = |byte| self.needs_escape(byte) || byte == self.delimiter || is_line_break(byte);
        // Unquoted, `\.` is PostgreSQL's end-of-data marker, and U+FEFF is a byte order mark.
        ["", "\\.", &self.null].contains(&value)
            || value.starts_with('\u{feff}')
            || value.bytes().any(is_special)
    }

    fn needs_escape(&self, byte: u8) -> bool {
        byte == self.quote || Some(byte) == self.escape
    }

    fn write_quoted(&self, into: &mut Vec<u8>, value: &str) {
        into.push(self.quote);
        for byte in value.bytes() {
            if self.needs_escape(byte) {
                into.push(self.escape.unwrap_or(self.quote));
            }
            into.push(byte);
        }
        into.push(self.quote);
    }

    /// Returns the value of a field that is not NULL. `text` is the field as the library has parsed it.
    fn value(&self, text: &str, is_quoted: bool) -> Result<String, Defect> {
        if !self.is_cqlsh || !text.contains('\\') {
            return Ok(text.to_owned());
        }

        let unescaped = if is_quoted {
            // The library has already removed the CSV escapes of a quoted field. Expect quotes only around a
            // delimiter: before Python 3.10, the writer quoted a field with a backslash instead of escaping
            // the backslash, and such a field would be decoded wrongly.
            text.contains(char::from(self.delimiter)).then(|| text.to_owned())
        } else {
            cqlsh::unescape_field(text, self.quote.into())
        };
        unescaped.and_then(|value| cqlsh::unescape_value(&value)).ok_or(Defect::NotFromCqlsh)
    }

    /// Checks the bytes that follow a field's opening quote.
    fn check_quoted(&self, mut rest: &[u8]) -> Result<(), Defect> {
        loop {
            let special = rest.iter().position(|byte| self.needs_escape(*byte));
            let special = special.ok_or(Defect::UnterminatedQuote)?;

            rest = match rest[special..] {
                [last] if last == self.quote => return Ok(()),
                [first, second, ..] if first == self.quote && second != self.quote => {
                    return Err(Defect::TextAfterQuote);
                }
                [_, next, ref rest @ ..] => {
                    // This is a doubled quote or an escape sequence. Reject an escape before an ordinary
                    // character, because the library would silently turn `\t` into `t`.
                    if !self.needs_escape(next) && next != self.delimiter && !is_line_break(next) {
                        return Err(Defect::UnknownEscape);
                    }
                    rest
                }
                _ => return Err(Defect::UnterminatedQuote),
            };
        }
    }
}

fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// A reason why a record has no well-defined values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Defect {
    #[error("a quoted field is never closed; the file may be truncated")]
    UnterminatedQuote,
    #[error("text follows a closing quote; double the quotes inside a field, or set `csv.escape`")]
    TextAfterQuote,
    #[error("the escape character precedes an ordinary character; double it, or remove `csv.escape`")]
    UnknownEscape,
    #[error("the escapes are not those of cqlsh; export the table with Python 3.10 or later")]
    NotFromCqlsh,
    #[error("the text is not valid in the file's encoding; set `csv.encoding` (the default is UTF-8)")]
    InvalidEncoding,
}

#[derive(Debug, Clone, Copy)]
struct Field {
    /// The offset in [`Parser::text`] where the field's value ends.
    end: usize,
    is_quoted: bool,
}

/// Splits a stream into records. The accessors describe the record that was read last.
pub(crate) struct Parser<R> {
    from: R,
    core: Box<csv_core::Reader>,
    dialect: Dialect,
    max_record_bytes: usize,
    /// The record as it is in the file, with its line break.
    raw: Vec<u8>,
    /// The values of the fields without quotes, followed by spare room for the library to write to.
    text: Vec<u8>,
    fields: Vec<Field>,
    defect: Option<Defect>,
    line: u64,
    next_line: u64,
}

impl<R: BufRead> Parser<R> {
    pub(crate) fn new(from: R, dialect: Dialect, max_record_bytes: usize) -> Parser<R> {
        let mut builder = csv_core::ReaderBuilder::new();
        builder.delimiter(dialect.delimiter).quote(dialect.quote).escape(dialect.escape);
        let mut core = Box::new(builder.build());
        // The library drops a byte order mark from its first input, so a value would no longer match its
        // bytes in `raw`. Prevent that by giving it a blank line first, which it skips.
        core.read_field(b"\n", &mut [0]);

        Parser {
            from,
            core,
            dialect,
            max_record_bytes,
            raw: Vec::new(),
            text: vec![0; INITIAL_TEXT_BYTES],
            fields: Vec::new(),
            defect: None,
            line: 1,
            next_line: 1,
        }
    }

    /// Reads the next record, and returns `false` at the end. A blank line is a record with one empty field.
    ///
    /// # Errors
    /// Returns an error if the stream fails or the record exceeds the limits.
    pub(crate) fn advance(&mut self) -> io::Result<bool> {
        self.raw.clear();
        self.fields.clear();
        self.defect = None;
        self.line = self.next_line;

        match self.from.fill_buf()?.first().copied() {
            None => return Ok(false),
            // The library skips blank lines, but in a table with one column they are rows.
            Some(byte) if is_line_break(byte) => {
                self.from.consume(1);
                self.raw.push(byte);
                self.fields.push(Field { end: 0, is_quoted: false });
                self.next_line += u64::from(byte == b'\n');
            }
            Some(_) => {
                self.core.set_line(self.line);
                while self.read_field()? {}
                self.next_line = self.core.line();
            }
        }

        // The record has ended at the CR of what may be a CRLF.
        if self.raw.last() == Some(&b'\r') {
            self.next_line += 1;
            if self.from.fill_buf()?.first() == Some(&b'\n') {
                self.from.consume(1);
                self.raw.push(b'\n');
            }
        }
        Ok(true)
    }

    /// Reads one field, and returns `true` if the record has another one.
    fn read_field(&mut self) -> io::Result<bool> {
        let start = self.raw.len();
        let mut end = self.fields.last().map_or(0, |field| field.end);
        loop {
            let input = self.from.fill_buf()?;
            // A field ends with a delimiter or a line break, except at the end of the file.
            let terminator_bytes = usize::from(!input.is_empty());
            let (result, read, written) = self.core.read_field(input, &mut self.text[end..]);
            self.raw.extend_from_slice(&input[..read]);
            self.from.consume(read);
            end += written;

            if self.raw.len() > self.max_record_bytes || self.fields.len() == MAX_FIELDS {
                return Err(invalid_data(format!(
                    "the record has more than {} bytes or {MAX_FIELDS} fields; look for a quote that is never \
                     closed, or increase the task's memory",
                    self.max_record_bytes
                )));
            }

            match result {
                ReadFieldResult::InputEmpty => {}
                ReadFieldResult::OutputFull => self.text.resize(end + end / 2, 0),
                ReadFieldResult::End => return Ok(false),
                ReadFieldResult::Field { record_end } => {
                    let raw = &self.raw[start..self.raw.len() - terminator_bytes];
                    let quoted = raw.strip_prefix(&[self.dialect.quote]);
                    let defect = quoted.and_then(|rest| self.dialect.check_quoted(rest).err());
                    self.defect = self.defect.or(defect);
                    self.fields.push(Field { end, is_quoted: quoted.is_some() });
                    return Ok(!record_end);
                }
            }
        }
    }

    /// Returns the number of the line on which the record starts, from 1.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// Returns the record as it is in the file, with its line break.
    pub(crate) fn raw(&self) -> &[u8] {
        &self.raw
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.raw.first().copied().is_some_and(is_line_break)
    }

    pub(crate) fn spans_lines(&self) -> bool {
        self.next_line > self.line + 1 || self.raw.trim_ascii_end().iter().copied().any(is_line_break)
    }

    pub(super) fn is_quoted(&self, position: usize) -> bool {
        self.fields.get(position).is_some_and(|field| field.is_quoted)
    }

    pub(super) fn quoting_defect(&self) -> Option<Defect> {
        self.defect
    }

    /// Returns the values of the record.
    pub(crate) fn row(&self) -> Result<Row, Defect> {
        if let Some(defect) = self.defect {
            return Err(defect);
        }

        let mut row = Row::with_capacity(self.fields.len());
        let mut start = 0;
        for field in &self.fields {
            let value = str::from_utf8(&self.text[start..field.end]).map_err(|_| Defect::InvalidEncoding)?;
            let is_null = !field.is_quoted && value == self.dialect.null;
            let cell = if is_null { None } else { Some(self.dialect.value(value, field.is_quoted)?) };
            row.push(cell);
            start = field.end;
        }
        Ok(row)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn escaped() -> Dialect {
        Dialect {
            delimiter: b';',
            quote: b'\'',
            escape: Some(b'\\'),
            null: "\\N".to_owned(),
            is_cqlsh: false,
        }
    }

    /// Parses `text` through a one-byte buffer, and returns each record's line and values.
    fn parse(text: &[u8], dialect: Dialect) -> Vec<(u64, Result<Row, Defect>)> {
        let mut parser = Parser::new(io::BufReader::with_capacity(1, text), dialect, 1 << 20);
        let mut records = Vec::new();
        let mut raw = Vec::new();
        while parser.advance().unwrap() {
            records.push((parser.line(), parser.row()));
            raw.extend_from_slice(parser.raw());
        }
        assert_eq!(raw, text);
        records
    }

    #[test]
    fn distinguishes_null_from_empty_and_counts_lines() {
        let row = |values: &[Option<&str>]| Ok(values.iter().map(|value| value.map(str::to_owned)).collect());
        assert_eq!(
            parse(b"24\",\"\"\r\n\r\n\"a\nb\",\rx,", Dialect::STANDARD),
            [
                (1, row(&[Some("24\""), Some("")])),
                (2, row(&[None])),
                (3, row(&[Some("a\nb"), None])),
                (5, row(&[Some("x"), None])),
            ]
        );
    }

    #[test]
    fn detects_malformed_fields() {
        for (text, dialect, defect) in [
            (&br#"1,"say \"hi\" now""#[..], Dialect::STANDARD, Defect::TextAfterQuote),
            (b"\"a\"b\"\n", Dialect::STANDARD, Defect::TextAfterQuote),
            (b"1,\"a\n2,b\n", Dialect::STANDARD, Defect::UnterminatedQuote),
            (b"\"a\"\"", Dialect::STANDARD, Defect::UnterminatedQuote),
            (b"\xc3,\xa9", Dialect::STANDARD, Defect::InvalidEncoding),
            (br"'C:\temp'", escaped(), Defect::UnknownEscape),
            (br"'a\'", escaped(), Defect::UnterminatedQuote),
        ] {
            assert_eq!(parse(text, dialect), [(1, Err(defect))], "{}", text.escape_ascii());
        }
    }

    #[test]
    fn bounds_the_size_of_a_record() {
        for byte in *b"x," {
            let endless = io::BufReader::new(io::repeat(byte));
            assert!(Parser::new(endless, Dialect::STANDARD, 1 << 16).advance().is_err());
        }
    }

    proptest! {
        #[test]
        fn reads_what_it_writes(
            rows in prop::collection::vec(prop::collection::vec(prop::option::of("[,;\"'\\\\N.\r\n é\u{feff}]{0,4}"), 1..4), 0..4),
            dialect in prop::sample::select(vec![Dialect::STANDARD, escaped()]),
        ) {
            let mut text = Vec::new();
            rows.iter().for_each(|row| dialect.write(&mut text, row.iter().map(Option::as_deref)));
            let read: Result<Vec<Row>, Defect> = parse(&text, dialect).into_iter().map(|(_, row)| row).collect();
            prop_assert_eq!(read, Ok(rows));
        }

        #[test]
        fn consumes_any_input_exactly_once(text in "[,;\"'\\\\a\r\n]{0,12}") {
            parse(text.as_bytes(), Dialect::STANDARD);
            parse(text.as_bytes(), escaped());
        }
    }
}
