//! The rows of a transfer's source, after its transformations. Every destination of rows reads them here.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};

use berth_transfer_spec::Store;

pub(crate) use super::file::list_files;
use super::incremental::{self, Window};
use super::lookup::LookupTable;
use super::stream::{self, Meter};
use super::transform::{self, Mask, Transformer};
use super::{columns_of, parquet};
use crate::error::{Error, Kind};
use crate::format::FileRows;
use crate::modes::compression;
use crate::modes::stream::Batch;
use crate::report::Report;
use crate::spec::options::{Lookup, Options, Verify};
use crate::spec::{TransferSpec, location};
use crate::store::{Entry, Source};
use crate::table::column::{self, Column};
use crate::table::rows::{self, Reader, Row, Rows};
use crate::table::split::Splittable;
use crate::table::{Clock, Export, Table};

/// Receives a record that cannot be parsed. The record is skipped if this succeeds.
pub(super) type Reject<'a> = dyn FnMut(&Row, Error) -> Result<(), Error> + 'a;

/// Opens the source unless it is a table, or Parquet files, which are read as one.
pub(super) fn file_source(spec: &TransferSpec) -> Result<Option<Box<dyn Source>>, Error> {
    (!location::is_table(&spec.from) && !parquet::is_source(spec)).then(|| location::source(spec)).transpose()
}

/// Returns the columns of files after the transformations, with types that hold all their values. `declared` are
/// the columns that `types` names.
pub(super) fn infer_columns(
    spec: &TransferSpec,
    files: &dyn Source,
    declared: &[Column],
) -> Result<Vec<Column>, Error> {
    let expected = transform::source_columns(&spec.options.transforms, declared);
    let columns = FileRows::open(spec, files, list_files(spec, files)?, &expected)?.infer_columns()?;
    Ok(Transformer::new(spec, &columns)?.columns().to_vec())
}

/// A source of rows that can be read more than once.
pub(super) enum RowSource<'a> {
    Table(Box<TableSource<'a>>),
    Files(Box<FileSource<'a>>),
}

impl<'a> RowSource<'a> {
    /// `files` is the result of [`file_source`]. The destination's columns, `expected`, decide how files are read.
    pub(super) fn open(
        spec: &'a TransferSpec,
        files: Option<&'a dyn Source>,
        expected: &[Column],
    ) -> Result<RowSource<'a>, Error> {
        Ok(match files {
            Some(source) => RowSource::Files(Box::new(FileSource::open(spec, source, expected)?)),
            None => RowSource::Table(Box::new(TableSource::require(spec)?)),
        })
    }

    pub(super) fn columns(&self) -> &[Column] {
        match self {
            RowSource::Table(table) => table.columns(),
            RowSource::Files(files) => files.transformer.columns(),
        }
    }

    pub(super) fn as_table(&mut self) -> Option<&mut TableSource<'a>> {
        match self {
            RowSource::Table(table) => Some(table),
            RowSource::Files(_) => None,
        }
    }

    pub(super) fn require_table(&mut self) -> Result<&mut TableSource<'a>, Error> {
        self.as_table().ok_or_else(not_a_table)
    }

    /// Returns the connection to the source, with its snapshot.
    pub(super) fn into_table(self) -> Result<Box<dyn Table>, Error> {
        match self {
            RowSource::Table(source) => Ok(source.table),
            RowSource::Files(_) => Err(not_a_table()),
        }
    }

    /// Passes the rows to `consume`.
    pub(super) fn with_rows<T>(
        &mut self,
        reject: &mut Reject<'_>,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match self {
            RowSource::Table(table) => table.with_rows(consume),
            RowSource::Files(files) => files.with_rows(reject, consume),
        }
    }

    /// Counts the rows that can be parsed.
    pub(super) fn count(&mut self) -> Result<u64, Error> {
        match self {
            RowSource::Table(table) => table.count(),
            RowSource::Files(files) => files.with_rows(&mut |_, _| Ok(()), |next| {
                std::iter::from_fn(|| next().transpose()).map(|row| row.map(|_| 1)).sum()
            }),
        }
    }

    /// Returns the number of files. A table counts as one.
    pub(super) fn files(&self) -> u64 {
        match self {
            RowSource::Table(_) => 1,
            RowSource::Files(files) => files.entries.len() as u64,
        }
    }

    /// Returns the size of the rows that were read last.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            RowSource::Table(table) => table.bytes,
            RowSource::Files(files) => files.entries.iter().map(|entry| entry.size).sum(),
        }
    }

    /// Returns the transformer, which has counted what it did to the rows that were read last.
    pub(super) fn transformer(&mut self) -> &mut Transformer<'a> {
        match self {
            RowSource::Table(table) => &mut table.transformer,
            RowSource::Files(files) => &mut files.transformer,
        }
    }
}

/// The rows of a table or query. All reads see one snapshot, if the store has snapshots.
pub(crate) struct TableSource<'a> {
    spec: &'a TransferSpec,
    table: Box<dyn Table>,
    /// The columns before the transformations.
    source_columns: Vec<Column>,
    transformer: Transformer<'a>,
    /// Selects the rows of an incremental load.
    pub(super) window: Option<Window>,
    /// The source's clock when the snapshot began.
    started: Option<Clock>,
    bytes: u64,
}

/// The result of [`TableSource::read`].
pub(crate) struct TableRead {
    pub(crate) bytes: u64,
    /// For an incremental load, its ID and the watermark for the next one.
    pub(crate) watermark: Option<(String, String)>,
}

impl<'a> TableSource<'a> {
    /// Returns `None` if the source is not a table.
    ///
    /// # Errors
    /// Returns an error if the table does not exist, or lacks a column that the spec names.
    pub(crate) fn open(spec: &'a TransferSpec) -> Result<Option<TableSource<'a>>, Error> {
        let opened: Option<Box<dyn Table>> = match &spec.batch {
            Some(batch) => Some(Box::new(batch.clone())),
            None => open_table(spec, &spec.from, spec.options.query.as_deref())?,
        };
        let table = match opened {
            Some(table) => table,
            None if parquet::is_source(spec) => parquet::open(spec)?,
            None => return Ok(None),
        };
        TableSource::new(spec, table, None).map(Some)
    }

    /// Reads an open table. `started` is the result of [`Table::begin_snapshot`], if that has been called.
    pub(super) fn new(
        spec: &'a TransferSpec,
        mut table: Box<dyn Table>,
        started: Option<Clock>,
    ) -> Result<TableSource<'a>, Error> {
        keep_native_types(spec, &mut *table);
        let source_columns = columns_of(&mut *table, &spec.from)?;
        Ok(TableSource {
            spec,
            table,
            transformer: Transformer::new(spec, &source_columns)?,
            window: Window::new(&spec.options, &source_columns)?,
            source_columns,
            started,
            bytes: 0,
        })
    }

    pub(super) fn require(spec: &'a TransferSpec) -> Result<TableSource<'a>, Error> {
        TableSource::open(spec)?.ok_or_else(not_a_table)
    }

    /// Returns the columns after the transformations.
    pub(crate) fn columns(&self) -> &[Column] {
        self.transformer.columns()
    }

    pub(super) fn source_columns(&self) -> &[Column] {
        &self.source_columns
    }

    /// Begins the snapshot, and returns the table for planning or selecting splits.
    pub(super) fn splittable(&mut self) -> Result<&mut dyn Splittable, Error> {
        self.begin()?;
        self.table.as_splittable().ok_or_else(|| Error::invalid(format!("cannot split {}", self.spec.from)))
    }

    /// Returns a row for each key that a stream has deleted. Only what follows from the key is not NULL.
    pub(crate) fn deleted_rows(&self) -> impl Iterator<Item = Row> {
        self.spec.batch.iter().flat_map(Batch::deleted_rows).map(|row| self.transformer.apply(row))
    }

    /// Calls `visit` for all rows or, with `newer_by`, for those since this load's entry in `watermarks`.
    ///
    /// This is for a destination that cannot roll back, so late rows must be found before reading: an entry also
    /// has the number of rows that the next load does not expect to need. If there are more by then, it reads all.
    pub(crate) fn read(
        mut self,
        watermarks: &BTreeMap<String, String>,
        mut visit: impl FnMut(Row) -> Result<(), Error>,
    ) -> Result<TableRead, Error> {
        let load_id = self.resume_from(watermarks)?;
        self.with_rows(|next| std::iter::from_fn(|| next().transpose()).try_for_each(|row| visit(row?)))?;
        let watermark = self.next_entry()?.map(|entry| (load_id, entry));
        let bytes = self.bytes;
        self.finish();
        Ok(TableRead { bytes, watermark })
    }

    /// Makes the next read start at this load's entry in `watermarks`, and returns the key of that entry, which is
    /// empty unless the load is incremental.
    pub(super) fn resume_from(&mut self, watermarks: &BTreeMap<String, String>) -> Result<String, Error> {
        if self.window.is_none() {
            return Ok(String::new());
        }
        let load_id = incremental::load_id(self.spec, self.columns())?;
        if let Some((value, older)) = watermarks.get(&load_id).and_then(|entry| entry.split_once(';')) {
            self.resume(Some(value));
            if self.count_older()? > older.parse().unwrap_or_default() {
                self.resume(None);
            }
        }
        Ok(load_id)
    }

    /// Returns the entry for the next [`TableSource::read`], if the load is incremental.
    pub(super) fn next_entry(&mut self) -> Result<Option<String>, Error> {
        let Some(window) = &self.window else { return Ok(None) };
        if window.has_regressed() {
            self.spec
                .report
                .warn("the source no longer has its newest rows; the next load will read all rows");
            return Ok(Some(String::new()));
        }
        let value = window.watermark();
        self.resume(Some(&value));
        Ok(Some(format!("{value};{}", self.count_older()?)))
    }

    /// Counts the rows that are too old for the next read. Returns 0 with `verify: none` or without snapshots.
    fn count_older(&mut self) -> Result<u64, Error> {
        let (started, options) = (self.begin()?, &self.spec.options);
        let bound = self.window.as_mut().and_then(|window| window.start(started));
        let since = options.newer_by.as_deref().zip(bound.as_deref());
        match self.table.as_sql().filter(|_| since.is_some() && options.verify != Verify::None) {
            Some(table) => Ok(table.count()?.saturating_sub(table.count_exported(&Export { since })?)),
            None => Ok(0),
        }
    }

    /// Makes the next read start at a watermark, or at the beginning.
    pub(super) fn resume(&mut self, watermark: Option<&str>) {
        self.window.iter_mut().for_each(|window| window.resume(watermark));
    }

    /// Reports what the transformations did, and releases the snapshot.
    pub(super) fn finish(self) {
        self.transformer.report();
    }

    /// Counts all rows, regardless of the watermark.
    pub(super) fn count(&mut self) -> Result<u64, Error> {
        self.begin()?;
        self.table.count()
    }

    pub(super) fn with_rows<T>(
        &mut self,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let started = self.begin()?;
        let TableSource { spec, table, source_columns, transformer, window, .. } = self;
        let bound = window.as_mut().and_then(|window| window.start(started));
        let export = Export { since: spec.options.newer_by.as_deref().zip(bound.as_deref()) };
        let mut meter = Meter::new(None, spec.options.rate);
        transformer.reset();
        let result = stream::pipe(
            |to| table.export(&export, to),
            |from| {
                let mut from = Reader::new(meter.reader(from));
                if from.read_header().map_err(Error::from_read)? != column::names(source_columns) {
                    return Err(columns_changed(spec));
                }
                consume(&mut || {
                    let Some(row) = from.next_checked().map_err(Error::from_read)? else { return Ok(None) };
                    window.iter_mut().for_each(|window| window.observe(&row));
                    Ok(Some(transformer.apply(row)))
                })
            },
        );
        self.bytes = meter.bytes;
        result
    }

    /// Passes the rows to `consume` in the common row format. They are parsed only if they are transformed.
    pub(super) fn with_text(
        &mut self,
        consume: impl FnOnce(&mut dyn BufRead) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.spec.options.transforms.is_empty() {
            let names = column::names(self.columns());
            return self.with_rows(|next| consume(&mut BufReader::new(rows::encode(&names, next))));
        }
        self.begin()?;
        let mut meter = Meter::new(None, self.spec.options.rate);
        stream::pipe(|to| self.table.export(&Export::default(), to), |from| consume(&mut meter.reader(from)))
    }

    /// Returns `true` if the rows can be passed on without being parsed.
    pub(super) fn has_binary(&mut self) -> bool {
        self.spec.options.transforms.is_empty() && self.window.is_none() && self.table.as_binary().is_some()
    }

    /// Passes these columns to `consume` in the database's binary format, and returns the number of rows.
    pub(super) fn with_binary(
        &mut self,
        columns: &[Column],
        consume: impl FnOnce(&mut dyn BufRead) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        self.begin()?;
        let table = self.table.as_binary().ok_or_else(|| columns_changed(self.spec))?;
        let (mut meter, mut count) = (Meter::new(None, self.spec.options.rate), 0);
        stream::pipe(
            |to| table.export_binary(columns, to).map(|rows| count = rows),
            |from| consume(&mut meter.reader(from)),
        )?;
        self.bytes = meter.bytes;
        Ok(count)
    }

    /// Begins the snapshot, once. It begins late, because its locks could block changes to the destination's schema.
    fn begin(&mut self) -> Result<Clock, Error> {
        if let Some(started) = self.started {
            return Ok(started);
        }
        let started = self.table.begin_snapshot()?;
        if self.table.columns()?.as_ref() != Some(&self.source_columns) {
            return Err(columns_changed(self.spec));
        }
        Ok(*self.started.insert(started))
    }
}

/// Tells the `source` if its rows go to a store of the same kind, and which columns they do not just pass through.
pub(crate) fn keep_native_types(spec: &TransferSpec, source: &mut dyn Table) {
    if Store::of(&spec.from) != Store::of(&spec.to) {
        return;
    }
    let Options { transforms, casts, types, .. } = &spec.options;
    let converted = casts.iter().map(|(name, _)| name).chain(types.iter().map(|(name, _)| name));
    let transformed = transforms.mask.iter().chain(transforms.lookups.iter().map(|lookup| &lookup.by));
    let converted = converted.map(|name| transform::original(transforms, name).to_owned());
    source.keep_native_types(transformed.cloned().chain(converted).collect());
}

/// Opens a table for reading. Returns `None` if the location is not a table.
pub(super) fn open_table(
    spec: &TransferSpec,
    location: &str,
    query: Option<&str>,
) -> Result<Option<Box<dyn Table>>, Error> {
    let mut table = location::table(&spec.dir, location, query)?;
    if let Some(table) = table.as_mut().filter(|_| spec.options.row_security) {
        table.accept_row_security()?;
    }
    Ok(table)
}

/// Opens the source, which must be a table, without describing it.
pub(super) fn require_table(spec: &TransferSpec) -> Result<Box<dyn Table>, Error> {
    open_table(spec, &spec.from, None)?.ok_or_else(not_a_table)
}

fn not_a_table() -> Error {
    Error::invalid("the source is not a table")
}

fn columns_changed(spec: &TransferSpec) -> Error {
    let cause = "its columns changed during the transfer; run it again";
    Error::new(Kind::Unavailable, format!("cannot read {}: {cause}", spec.from))
}

/// The lookup tables and the mask key, for transforming records that have no fixed columns.
pub(crate) struct Resources {
    /// One table for each `lookup`.
    pub(crate) lookups: Vec<LookupTable>,
    mask: Option<Mask>,
}

impl Resources {
    pub(crate) fn load(spec: &TransferSpec) -> Result<Resources, Error> {
        let load = |lookup: &Lookup| LookupTable::load(spec, lookup, &Column::text(&lookup.by));
        let lookups = spec.options.transforms.lookups.iter().map(load).collect::<Result<_, Error>>()?;
        Ok(Resources { lookups, mask: Mask::load(spec)? })
    }

    /// Returns the masked form of a value. It is empty if the spec has no `mask`.
    pub(crate) fn mask(&self, value: &str) -> String {
        self.mask.as_ref().map(|mask| mask.hash(value)).unwrap_or_default()
    }

    /// Reports the records that a lookup did not match. Call it after the last one.
    pub(crate) fn report(&self, report: &Report) {
        self.lookups.iter().for_each(|table| table.report(report));
    }
}

/// The rows of CSV or JSON files.
pub(super) struct FileSource<'a> {
    spec: &'a TransferSpec,
    source: &'a dyn Source,
    entries: Vec<Entry>,
    /// The destination's columns, under their names in the files.
    expected: Vec<Column>,
    /// The reader that found the columns, until the first read uses it.
    unread: Option<FileRows<'a>>,
    transformer: Transformer<'a>,
}

impl<'a> FileSource<'a> {
    fn open(
        spec: &'a TransferSpec,
        source: &'a dyn Source,
        expected: &[Column],
    ) -> Result<FileSource<'a>, Error> {
        let entries = list_files(spec, source)?;
        let expected = transform::source_columns(&spec.options.transforms, expected);
        let rows = FileRows::open(spec, source, entries.clone(), &expected)?;
        let transformer = Transformer::new(spec, &rows.columns())?;
        Ok(FileSource { spec, source, entries, expected, unread: Some(rows), transformer })
    }

    fn with_rows<T>(
        &mut self,
        reject: &mut Reject<'_>,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut rows = match self.unread.take() {
            Some(rows) => rows,
            None => FileRows::open(self.spec, self.source, self.entries.clone(), &self.expected)?,
        };
        if rows.names().len() != self.transformer.input_width() {
            return Err(columns_changed(self.spec));
        }
        let is_plain = self.entries.iter().all(|entry| compression::inner_name(&entry.path).is_none());
        let total = is_plain.then(|| self.entries.iter().map(|entry| entry.size).sum());
        let mut meter = Meter::new(total, self.spec.options.rate);
        self.transformer.reset();
        consume(&mut || {
            let Some(row) = rows.next(reject)? else { return Ok(None) };
            meter.add(row.len() + row.iter().flatten().map(String::len).sum::<usize>())?;
            Ok(Some(self.transformer.apply(row)))
        })
    }
}
