//! Writes the rows of a table to a local file, which the caller then copies to the destination.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use tempfile::TempDir;

use super::source::{Input, RowSource};
use super::{parquet, verify};
use crate::copy::Summary;
use crate::error::Error;
use crate::format::compression;
use crate::format::{self, ExportedRows, Format};
use crate::privacy;
use crate::spec::options::{Limits, Options, Transforms, Verify};
use crate::spec::{TransferSpec, location};
use crate::table::{BUFFER_SIZE, Layout};

/// Exports all rows to a temporary file, and calls `next` with a spec whose source is that file. The extension
/// of `name` selects the format.
///
/// The file is complete and checked before any of it is published. An interrupted export starts over, because
/// the next attempt reads another snapshot into another file.
pub(super) fn to_file(
    spec: &TransferSpec,
    name: &str,
    next: impl FnOnce(&TransferSpec) -> Result<Summary, Error>,
) -> Result<Summary, Error> {
    let mut source = RowSource::new(spec, Input::open(spec, None, &[], false, None)?, &[])?;
    source.report_omissions(None, &Layout::Missing)?;
    let expected = source.expected_rows()?;

    let format = Format::of(name).unwrap_or(Format::Csv);
    let dir = temp_dir()?;
    let path = dir.path().join(file_name(spec, format.extension()));
    let mut file = BufWriter::new(File::create(&path).map_err(temp_error)?);

    let columns = source.columns().to_vec();
    let mut records = 0;
    source.with_text(|from| {
        let counter = RecordCounter { from, records: &mut records, is_quoted: false };
        let text = format::export(spec, format, &columns, BufReader::with_capacity(BUFFER_SIZE, counter))?;
        copy_stream(compression::compress(name, text).map_err(Error::from_read)?, &mut file)
    })?;
    file.flush().map_err(temp_error)?;

    // The first record is the header.
    let rows = records.saturating_sub(1);
    source.check_rows(expected, rows)?;
    if spec.options.verify == Verify::ReadBack {
        // `next` compares the destination with this file, byte for byte.
        let written = BufReader::with_capacity(BUFFER_SIZE, File::open(&path).map_err(temp_error)?);
        let written = ExportedRows::open(spec, format, &columns, written)?;
        verify::ensure_match(spec, &verify::compare_export(&mut source, written)?, 0)?;
    }

    source.transformer.report();
    // This releases the snapshot.
    drop(source);
    spec.report.ensure_exact()?;

    let summary = next(&with_source(spec, &path))?;
    Ok(Summary { rows: Some(rows), ..summary })
}

/// Like [`to_file`], for Parquet.
pub(super) fn to_parquet(
    spec: &TransferSpec,
    next: impl FnOnce(&TransferSpec) -> Result<Summary, Error>,
) -> Result<Summary, Error> {
    let dir = temp_dir()?;
    let path = dir.path().join(file_name(spec, "parquet"));
    let Summary { rows, rejected_rows, .. } = parquet::write(spec, &path)?;
    let summary = next(&with_source(spec, &path))?;
    Ok(Summary { rows, rejected_rows, ..summary })
}

/// Returns the name under which the table is copied into a directory.
fn file_name(spec: &TransferSpec, extension: &str) -> String {
    let last_segment = spec.from.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let mut parts = last_segment.split('.');

    // A table's name follows its schema, and a file's name precedes its extensions.
    let table = if location::is_table(&spec.from) { parts.next_back() } else { parts.next() };
    let table = table.filter(|name| !name.is_empty()).unwrap_or("table");
    format!("{table}.{extension}")
}

/// Returns the spec that copies the exported file to the destination.
fn with_source(spec: &TransferSpec, path: &Path) -> TransferSpec {
    let options = Options {
        transforms: Transforms::default(),
        include: Vec::new(),
        exclude: Vec::new(),
        limits: Limits::default(),
        extract: None,
        ..spec.options.clone()
    };
    TransferSpec { from: path.display().to_string(), options, ..spec.clone() }
}

/// Creates a directory that is private to this user.
pub(super) fn temp_dir() -> Result<TempDir, Error> {
    privacy::temp_dir("berth-export-").map_err(temp_error)
}

pub(super) fn temp_error(error: io::Error) -> Error {
    Error::from_disk("keep the rows in a temporary file", &error)
}

/// Counts the records of the common row format as they are read, without parsing their values.
struct RecordCounter<'a, R> {
    from: R,
    records: &'a mut u64,
    is_quoted: bool,
}

impl<R: Read> Read for RecordCounter<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(into)?;
        // A line break inside quotes belongs to a value. A doubled quote toggles the state twice.
        for byte in &into[..count] {
            self.is_quoted ^= *byte == b'"';
            *self.records += u64::from(*byte == b'\n' && !self.is_quoted);
        }
        Ok(count)
    }
}

/// Copies `from` to `to`, distinguishing read errors from write errors.
pub(super) fn copy_stream(mut from: impl Read, to: &mut dyn Write) -> Result<(), Error> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).map_err(Error::from_read)?;
        if count == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..count]).map_err(|error| Error::from_disk("write the rows", &error))?;
    }
}
