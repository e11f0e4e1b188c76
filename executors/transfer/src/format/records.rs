//! Reads the records of one file, in any supported format, compression and encoding.
//!
//! `RecordReader::open` decompresses the file, rejects known binary formats, and converts the text to UTF-8.
//! It then chooses the CSV or JSON parser by the file's extension or else its first bytes, and reads the
//! header.
//!
//! `next` distinguishes two kinds of bad input. A bad record whose end is certain is returned as
//! `Record::Malformed`, which the `bad_rows` option lets a transfer skip. If it is unclear where the next
//! record starts, the whole file fails, because skipping could silently lose good rows.

use std::fmt::Display;
use std::io::{self, BufRead};

use berth_transfer_spec::csv::Csv;

use super::csv::{Defect, Parser};
use super::detect::{self, FirstRecord};
use super::encoding::Charset;
use super::json::{Object, Splitter};
use super::{Format, html, names};
use crate::error::{Error, Kind};
use crate::format::compression;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::options::Extract;
use crate::store::reader;
use crate::store::{Entry, Source};
use crate::table::rows::Row;

/// A record may take this fraction of the task's memory, because several copies of it exist at once.
const RECORDS_PER_MEMORY: u64 = 8;
/// Number of bytes that are inspected to recognize a binary format.
const SNIFF_BYTES: usize = 256;
/// The signatures of formats that are mistaken for text, each with its cause and remedy.
const BINARY_FORMATS: [(&[u8], &str); 6] = [
    (
        b"PK\x03\x04",
        "Excel workbooks are not supported, nor are other ZIP files; save the sheet as CSV, or unpack the archive first",
    ),
    (b"\xd0\xcf\x11\xe0", "Excel workbooks are not supported; save the sheet as CSV"),
    (b"PAR1\x15", "it is Parquet; give it the extension `.parquet`"),
    (b"Obj\x01", "Avro files are not supported; convert it to Parquet"),
    (b"ARROW1\0", "Arrow and Feather files are not supported; convert it to Parquet"),
    (b"SQLite format 3\0", "SQLite databases are not supported; export the table as CSV"),
];

/// How to read files.
#[derive(Debug, Clone)]
pub(crate) struct ReadOptions {
    pub(crate) csv: Csv,
    pub(crate) extract: Option<Extract>,
    pub(crate) max_record_bytes: usize,
    /// Receives the files and lines that hold no rows.
    pub(crate) report: Report,
}

impl ReadOptions {
    pub(crate) fn new(spec: &TransferSpec) -> ReadOptions {
        let max_record_bytes =
            usize::try_from(spec.options.memory / RECORDS_PER_MEMORY).unwrap_or(usize::MAX);
        ReadOptions {
            csv: spec.options.csv.clone(),
            extract: spec.options.extract,
            max_record_bytes,
            report: spec.report.clone(),
        }
    }

    /// Applies what was detected about the first record of a file, and fails if that is not certain enough.
    fn assume(&mut self, path: &str, first: FirstRecord) -> Result<(), Error> {
        const REMEDY: &str = "set `csv.header` (`--csv-header`) to `true`, or to `false` with the names in \
                              `csv.columns` (`--csv-columns`)";
        let fields = match first {
            FirstRecord::Names => return Ok(()),
            FirstRecord::Values { fields } => fields,
            FirstRecord::Doubtful => {
                let cause = "its first line may be a header or a row";
                return Err(Error::invalid(format!("cannot read {path}: {cause}; {REMEDY}")));
            }
        };

        self.csv.header = Some(false);
        if self.csv.columns.is_empty() {
            self.csv.columns = (1..=fields).map(names::positional).collect();
        }
        self.report.notice_unless_exact(format_args!(
            "the first line of {path} is read as a row, because it looks like the others; to choose, {REMEDY}"
        ))?;
        Ok(())
    }
}

/// One record of a file.
#[derive(Debug)]
pub(crate) enum Record {
    /// The values of a CSV record, one for each of [`RecordReader::names`].
    Values(Row),
    Object(Object),
    /// A record that cannot be parsed, but whose end is certain, so that `bad_rows` may skip it.
    Malformed {
        /// The record as it is in the file.
        text: String,
        /// The error to fail with if it is not skipped, which names the file and line.
        error: Error,
    },
}

/// The records of one file.
pub(crate) struct RecordReader<'a> {
    path: String,
    options: ReadOptions,
    content: Content<'a>,
    names: Vec<String>,
    blank_lines: u64,
}

enum Content<'a> {
    Csv(Parser<Box<dyn BufRead + 'a>>),
    Json(Splitter<Box<dyn BufRead + 'a>>),
    /// The only record of a web page, until it has been read.
    Page(Option<Record>),
}

impl<'a> Content<'a> {
    /// Chooses the parser for `text`, which begins with `start`. A guess about the header is stored in `options`.
    fn detect(
        path: &str,
        start: &[u8],
        text: Box<dyn BufRead + 'a>,
        options: &mut ReadOptions,
    ) -> Result<Content<'a>, Error> {
        let has_settings = options.csv != Csv::default();
        let format = match Format::of(path) {
            Some(format) => format,
            None if has_settings => Format::Csv,
            None => sniff(start),
        };

        match format {
            Format::Csv | Format::Tsv => {
                let dialect = detect::dialect(start, &options.csv, format);
                if options.csv.header.is_none() {
                    options.assume(path, detect::first_record(start, &dialect))?;
                }
                Ok(Content::Csv(Parser::new(text, dialect, options.max_record_bytes)))
            }
            Format::Ndjson | Format::Json if has_settings => {
                Err(Error::invalid(format!("cannot read {path}: it is JSON; remove the `csv` settings")))
            }
            Format::Ndjson | Format::Json => {
                Ok(Content::Json(Splitter::new(text, format, options.max_record_bytes)))
            }
        }
    }
}

impl<'a> RecordReader<'a> {
    /// Like [`RecordReader::open`], for a file of a store. With `extract`, the file is a web page.
    pub(crate) fn open_entry(
        source: &'a dyn Source,
        entry: &Entry,
        options: &ReadOptions,
    ) -> Result<Option<RecordReader<'a>>, Error> {
        let path = entry.path.clone();
        let Some(Extract::Html) = options.extract else {
            return RecordReader::open(&path, reader(source, entry.clone()), options);
        };

        let record = match html::read(source, entry, options)? {
            Ok(page) => Record::Object(page),
            Err(error) => Record::Malformed { text: path.clone(), error },
        };
        let content = Content::Page(Some(record));
        Ok(Some(RecordReader { path, options: options.clone(), content, names: Vec::new(), blank_lines: 0 }))
    }

    /// Opens the file `path`, whose bytes are `from`, and reads its header. Returns `None` for a file that is
    /// empty or is a marker such as `_SUCCESS`, and reports it as skipped.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, its header is invalid, or it is JSON and the spec has
    /// `csv` settings.
    pub(crate) fn open(
        path: &str,
        from: Box<dyn BufRead + 'a>,
        options: &ReadOptions,
    ) -> Result<Option<RecordReader<'a>>, Error> {
        if is_marker(path) {
            options.report.skipped(path, "it is a marker or checksum file, which has no rows");
            return Ok(None);
        }
        if berth_transfer_spec::parquet::is_named(path) {
            let remedy = "select only such files, with `include: \"**/*.parquet\"`";
            return Err(Error::invalid(format!("cannot read {path} as text: it is Parquet; {remedy}")));
        }

        let peeked =
            compression::decompress(path, from).and_then(|bytes| compression::peek(bytes, SNIFF_BYTES));
        let (start, bytes) = peeked.map_err(|error| read_error(path, error))?;
        if let Some((_, cause)) = BINARY_FORMATS.iter().find(|(signature, _)| start.starts_with(signature)) {
            return Err(Error::invalid(format!("cannot read {path}: {cause}")));
        }

        let charset = Charset::new(options.csv.encoding.as_deref())?;
        let peeked = charset.decode(bytes).and_then(|text| compression::peek(text, detect::SAMPLE_BYTES));
        let (start, text) = peeked.map_err(|error| read_error(path, error))?;
        if start.is_empty() {
            options.report.skipped(path, "it is empty");
            return Ok(None);
        }

        let mut options = options.clone();
        let content = Content::detect(path, &start, text, &mut options)?;

        let names = options.csv.columns.clone();
        let mut reader = RecordReader { path: path.to_owned(), options, content, names, blank_lines: 0 };
        let has_content = reader.options.csv.header == Some(false) || reader.read_header()?;
        Ok(has_content.then_some(reader))
    }

    /// Returns the column names of a CSV file. Empty for JSON, and if there is neither a header nor
    /// `csv.columns`.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Names the columns of a CSV file that has no names of its own.
    pub(crate) fn set_default_names(&mut self, names: impl IntoIterator<Item = String>) {
        if self.names.is_empty() && !self.is_json() {
            self.names.extend(names);
        }
    }

    pub(crate) fn is_json(&self) -> bool {
        !matches!(self.content, Content::Csv(_))
    }

    /// Returns `true` if a field of the last CSV record was in quotes.
    pub(super) fn is_quoted(&self, position: usize) -> bool {
        matches!(&self.content, Content::Csv(parser) if parser.is_quoted(position))
    }

    /// Returns the number of the line on which the last record starts, from 1.
    pub(crate) fn line(&self) -> u64 {
        match &self.content {
            Content::Csv(parser) => parser.line(),
            Content::Json(splitter) => splitter.line(),
            Content::Page(_) => 1,
        }
    }

    /// Reads the next record, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or is malformed so that the next record cannot be found.
    pub(crate) fn next(&mut self) -> Result<Option<Record>, Error> {
        if let Content::Page(record) = &mut self.content {
            return Ok(record.take());
        }

        if !self.advance()? {
            let lines = if self.blank_lines == 1 { "line" } else { "lines" };
            let subject = format!("{} {lines} of {}", self.blank_lines, self.path);
            self.options.report.skipped_many(self.blank_lines, subject, "blank");
            return Ok(None);
        }

        let (raw, reason) = match &self.content {
            Content::Page(_) => return Ok(None),
            Content::Json(splitter) => match Object::parse(splitter.raw()) {
                Ok(object) => return Ok(Some(Record::Object(object))),
                Err(reason) => (splitter.raw(), reason),
            },
            Content::Csv(_) if self.names.is_empty() => {
                return Err(self.error("the columns have no names; set `csv.columns`"));
            }
            Content::Csv(parser) => match parser.row() {
                Ok(row) if row.len() == self.names.len() => return Ok(Some(Record::Values(row))),
                Ok(row) => {
                    (parser.raw(), format!("expected {} fields, found {}", self.names.len(), row.len()))
                }
                // A misplaced quote may have swallowed the rows on the following lines.
                Err(defect @ Defect::UnterminatedQuote) => return Err(self.error(defect)),
                Err(defect @ Defect::TextAfterQuote) if parser.spans_lines() => {
                    return Err(self.error(defect));
                }
                Err(defect) => (parser.raw(), defect.to_string()),
            },
        };

        let text = String::from_utf8_lossy(raw.trim_ascii_end()).into_owned();
        Ok(Some(Record::Malformed { text, error: self.error(reason) }))
    }

    /// Returns an error about the last record.
    pub(crate) fn error(&self, reason: impl Display) -> Error {
        Error::new(Kind::Rejected, format!("cannot read {}, line {}: {reason}", self.path, self.line()))
    }

    /// Moves to the next record that is not a blank line, and returns `false` at the end.
    fn advance(&mut self) -> Result<bool, Error> {
        // In a file with one column, a blank line is a row whose value is NULL.
        let blank_is_null =
            self.names.len() == 1 && self.options.csv.null.as_ref().is_none_or(String::is_empty);
        loop {
            let (advanced, is_blank) = match &mut self.content {
                Content::Csv(parser) => (parser.advance(), parser.is_blank() && !blank_is_null),
                Content::Json(splitter) => (splitter.advance(), splitter.raw().trim_ascii().is_empty()),
                Content::Page(record) => (Ok(record.is_some()), false),
            };
            match advanced {
                Ok(true) if is_blank => self.blank_lines += 1,
                Ok(has_record) => return Ok(has_record),
                Err(error) => return Err(read_error(format!("{}, line {}", self.path, self.line()), error)),
            }
        }
    }

    /// Reads the header if the file is CSV. Returns `false` if the file has only blank lines.
    fn read_header(&mut self) -> Result<bool, Error> {
        // Take the names out first. With exactly one name, `advance` would treat a blank line before the
        // header as a record.
        let configured = std::mem::take(&mut self.names);
        if !self.is_json() && !self.advance()? {
            self.options.report.skipped(&self.path, "it is empty");
            return Ok(false);
        }

        let Content::Csv(parser) = &self.content else { return Ok(true) };
        let csv = &self.options.csv;
        let hint = |text: &[u8]| if csv.delimiter.is_none() { delimiter_hint(text) } else { None };
        let row = parser.row().map_err(|defect| match hint(parser.raw()) {
            Some(hint) if defect == Defect::TextAfterQuote => self.error(hint),
            _ => self.error(defect),
        })?;

        // A name that equals the text for NULL has been parsed as `None`, so turn it back into that text.
        let name = |value: Option<String>| value.or_else(|| csv.null.clone()).unwrap_or_default();
        let header: Vec<String> = row.into_iter().map(name).collect();

        // A single unquoted name that contains a delimiter is most likely several names.
        if let [only] = &header[..]
            && let Some(hint) = hint(parser.raw())
            && parser.raw().starts_with(only.as_bytes())
        {
            return Err(self.error(hint));
        }

        self.names =
            column_names(header, configured, &self.options.report).map_err(|reason| self.error(reason))?;
        Ok(true)
    }
}

/// Returns `true` for the files that Hadoop and Spark write next to their data, such as `_SUCCESS` and
/// `.part-0.csv.crc`.
fn is_marker(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_checksum = name.starts_with('.') && name.ends_with(".crc");
    is_checksum || name == "_SUCCESS" || name.starts_with("_started_") || name.starts_with("_committed_")
}

/// Recognizes a format by the first bytes of a file.
fn sniff(start: &[u8]) -> Format {
    let mut bytes = start.iter().filter(|byte| !byte.is_ascii_whitespace());
    match (bytes.next(), bytes.next()) {
        (Some(b'{'), _) => Format::Ndjson,
        (Some(b'['), Some(b'{' | b']')) => Format::Json,
        _ => Format::Csv,
    }
}

/// Suggests a setting if a header contains another common delimiter.
pub(super) fn delimiter_hint(header: &[u8]) -> Option<String> {
    let others = [(b';', "`;`"), (b'\t', "`tab`"), (b'|', "`|`"), (b',', "`,`")];
    let (_, name) = others.iter().find(|(byte, _)| header.contains(byte))?;
    Some(format!(
        "the header seems to use another delimiter; set `csv.delimiter` (`--csv-delimiter`) to {name}"
    ))
}

/// Returns the names of a file's columns: those in `csv.columns` if there are any, or else its header.
fn column_names(
    header: Vec<String>,
    configured: Vec<String>,
    report: &Report,
) -> Result<Vec<String>, String> {
    if header.iter().any(|name| name.contains('\0')) {
        return Err("the header contains NUL bytes; if the file is UTF-16, set `csv.encoding`".to_owned());
    }

    if configured.is_empty() {
        return Ok(names::complete_header(header, report));
    }
    if configured.len() != header.len() {
        return Err(format!(
            "the header has {} fields, but `csv.columns` has {}",
            header.len(),
            configured.len()
        ));
    }

    // The names apply by position, so listing the header's own names in another order would mislabel the values.
    for (name, old) in configured.iter().zip(&header) {
        if name != old && header.contains(name) {
            return Err(format!("`{name}` has different positions in the header and in `csv.columns`"));
        }
    }
    Ok(configured)
}

/// Passes on an error of the store. Any other error comes from a decoder or parser, so a retry cannot help.
pub(super) fn read_error(place: impl Display, error: io::Error) -> Error {
    error
        .downcast()
        .unwrap_or_else(|error| Error::new(Kind::Rejected, format!("cannot read {place}: {error}")))
}
