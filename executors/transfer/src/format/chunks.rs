//! Splits a file into chunks of whole records, without changing any bytes.

use std::io::{self, BufRead};

use super::csv::{Dialect, Parser};
use super::json::Splitter;
use super::records::{delimiter_hint, read_error};
use super::{Format, ReadOptions};
use crate::error::Error;
use crate::format::compression;
use crate::table::rows::invalid_data;

/// Number of bytes that are inspected to decide whether a file can be split.
const SNIFF_BYTES: usize = 4096;

/// The chunks of one file. Each chunk of a CSV file starts with the header.
pub(crate) struct Chunks<'a> {
    path: &'a str,
    records: Records<'a>,
    /// `None` until the header has been read, and empty if the file has none.
    header: Option<Vec<u8>>,
}

enum Records<'a> {
    Csv(Parser<Box<dyn BufRead + 'a>>),
    Lines(Splitter<Box<dyn BufRead + 'a>>),
}

impl<'a> Chunks<'a> {
    /// Returns `None` if the file cannot be split: it is not CSV or NDJSON, is compressed or UTF-16, or seems
    /// to have a delimiter other than the expected one.
    pub(crate) fn open(
        path: &'a str,
        from: impl BufRead + 'a,
        options: &ReadOptions,
    ) -> Result<Option<Chunks<'a>>, Error> {
        let Some(format) = Format::of(path) else { return Ok(None) };
        let is_compressed = compression::inner_name(path).is_some();
        if is_compressed {
            return Ok(None);
        }

        let (start, from) = compression::peek(from, SNIFF_BYTES).map_err(|error| read_error(path, error))?;
        // UTF-16 has a NUL byte in every ASCII character.
        if start.contains(&0) {
            return Ok(None);
        }

        let dialect = Dialect::new(&options.csv, format);
        let first_line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let has_other_delimiter =
            !first_line.contains(&dialect.delimiter) && delimiter_hint(first_line).is_some();
        let records = match format {
            Format::Csv | Format::Tsv if !has_other_delimiter => {
                Records::Csv(Parser::new(from, dialect, options.max_record_bytes))
            }
            Format::Ndjson => Records::Lines(Splitter::lines(from, options.max_record_bytes)),
            Format::Csv | Format::Tsv | Format::Json => return Ok(None),
        };

        let has_header = !format.is_json() && options.csv.header != Some(false);
        let header = if has_header { None } else { Some(Vec::new()) };
        Ok(Some(Chunks { path, records, header }))
    }

    /// Returns the next chunk, which ends with the record that reaches `size` bytes, or `None` at the end.
    pub(crate) fn next(&mut self, size: usize) -> Result<Option<Vec<u8>>, Error> {
        if self.header.is_none() {
            let mut header = Vec::new();
            self.append_record(&mut header)?;
            self.header = Some(header);
        }

        let mut chunk = self.header.clone().unwrap_or_default();
        if !self.append_record(&mut chunk)? {
            return Ok(None);
        }
        while chunk.len() < size && self.append_record(&mut chunk)? {}
        Ok(Some(chunk))
    }

    /// Appends the next record, and returns `false` at the end.
    fn append_record(&mut self, into: &mut Vec<u8>) -> Result<bool, Error> {
        let (advanced, raw, line): (io::Result<bool>, _, _) = match &mut self.records {
            Records::Csv(parser) => {
                let mut advanced = parser.advance();
                if let Some(defect) = parser.quoting_defect() {
                    advanced = Err(invalid_data(defect.to_string()));
                }
                (advanced, parser.raw(), parser.line())
            }
            Records::Lines(splitter) => (splitter.advance(), splitter.raw(), splitter.line()),
        };

        into.extend_from_slice(raw);
        advanced.map_err(|error| read_error(format_args!("{}, line {line}", self.path), error))
    }
}
