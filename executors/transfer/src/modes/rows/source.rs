//! The rows of a transfer's source, after its transformations. Every destination of rows reads them here.
//!
//! An `Input` yields raw rows, from a table (which may also be a query, a stream's batch or Parquet files) or
//! from text files. `RowSource` adds the spec's transformations and, for an incremental load, the `Window` of
//! values to read. A load may read it several times, to count, write and verify. Where the store has
//! snapshots, all of those reads use the same one.
//!
//! Rows are streamed: `with_rows` gives its callback a function that returns the next row.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{BufRead, BufReader};

use berth_transfer_spec::Store;

pub(crate) use super::file::list_files;
use super::incremental::Window;
use super::stream::{self, Meter};
use super::transform::{self, Transformer};
use super::{columns_of, parquet};
use crate::error::{Error, Kind};
use crate::format::FileRows;
use crate::format::compression;
use crate::spec::options::{NewColumns, Options, Verify};
use crate::spec::{TransferSpec, location};
use crate::store::Source;
use crate::table::checksum::Terms;
use crate::table::column::{self, Column, Field};
use crate::table::rejected::RejectedRows;
use crate::table::rows::{self, Origin, Reader, Rows};
use crate::table::split::Splittable;
use crate::table::{Clock, Export, Layout, ReadSettings, Since, Table};

/// Opens the source unless it is a table, or Parquet files, which are read as one.
pub(super) fn file_source(spec: &TransferSpec) -> Result<Option<Box<dyn Source>>, Error> {
    if location::is_table(&spec.from) || parquet::is_source(spec) {
        return Ok(None);
    }

    location::source(spec).map(Some)
}

/// The rows before the transformations.
pub(super) enum Input<'a> {
    Table(TableInput),
    Files(Box<FileRows<'a>>),
}

/// A table or query. All reads see one snapshot, if the store has snapshots.
pub(super) struct TableInput {
    table: Box<dyn Table>,
    columns: Vec<Column>,
    /// The source's clock when the snapshot began.
    started: Option<Clock>,
    /// The number of rows in the snapshot, once they were counted.
    rows: Option<u64>,
}

impl<'a> Input<'a> {
    /// `files` is the result of [`file_source`]. The destination's columns, `expected`, decide how files are read.
    pub(super) fn open(
        spec: &TransferSpec,
        files: Option<&'a dyn Source>,
        expected: &[Column],
        ignores_case: bool,
        since: Option<Since>,
    ) -> Result<Input<'a>, Error> {
        if let Some(files) = files {
            let expected = transform::source_columns(&spec.options.transforms, expected, ignores_case);
            let entries = list_files(spec, files)?;
            let file_rows = FileRows::open(spec, files, entries, &expected, ignores_case)?;
            return Ok(Input::Files(Box::new(file_rows)));
        }

        let table = match &spec.batch {
            Some(batch) => Box::new(batch.clone()),
            None if parquet::is_source(spec) => parquet::open(spec, expected)?,
            None => require_table(spec, ReadSettings { since, ..read_settings(spec) })?,
        };
        Input::table(spec, table, None)
    }

    /// Describes an open table. `started` is the result of [`Table::begin_snapshot`], if that has been called.
    pub(super) fn table(
        spec: &TransferSpec,
        mut table: Box<dyn Table>,
        started: Option<Clock>,
    ) -> Result<Input<'a>, Error> {
        Ok(Input::Table(TableInput {
            columns: columns_of(&mut *table, &spec.from)?,
            table,
            started,
            rows: None,
        }))
    }

    pub(super) fn columns(&self) -> Vec<Column> {
        match self {
            Input::Table(input) => input.columns.clone(),
            Input::Files(files) => files.columns(),
        }
    }

    /// Infers the column types of files from their values, if the load may create columns. Otherwise, returns
    /// an empty list.
    pub(super) fn infer(
        &mut self,
        spec: &TransferSpec,
        layout: &Layout,
    ) -> Result<Vec<Option<column::Kind>>, Error> {
        let Input::Files(files) = self else { return Ok(Vec::new()) };
        let defines_columns = match layout {
            Layout::Missing => true,
            Layout::Fixed(_) => spec.options.new_columns == NewColumns::Add,
            Layout::Dynamic => !files.has_json(),
            Layout::Schemaless(_) => false,
        };
        if defines_columns && spec.options.extract.is_none() { files.infer(spec) } else { Ok(Vec::new()) }
    }
}

impl TableInput {
    /// Begins the snapshot on first use, and returns the source's clock at that time.
    ///
    /// This is not done when the table is opened, because the snapshot's locks could block the changes that
    /// the load makes to the destination's schema. The columns are checked again, since they may have changed
    /// in between.
    fn begin(&mut self, spec: &TransferSpec) -> Result<Clock, Error> {
        if let Some(started) = self.started {
            return Ok(started);
        }

        let started = self.table.begin_snapshot()?;
        if self.table.columns()?.as_ref() != Some(&self.columns) {
            return Err(columns_changed(spec));
        }
        Ok(*self.started.insert(started))
    }

    /// Passes the rows in `window`, or else all rows, to `consume`, and stores their size in `bytes`.
    fn read<T>(
        &mut self,
        spec: &TransferSpec,
        window: &mut Option<Window>,
        origin: &Origin,
        bytes: &mut u64,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let started = self.begin(spec)?;
        let bound = window.as_mut().and_then(|window| window.start(started));
        let export = Export { since: spec.options.newer_by.as_deref().zip(bound.as_deref()) };
        let mut meter = Meter::new(None, spec.options.rate);
        let read = |from: &mut dyn BufRead| {
            let mut from = Reader::new(meter.reader(from));
            if from.read_header().map_err(Error::from_read)? != column::names(&self.columns) {
                return Err(columns_changed(spec));
            }

            let mut number = 0;
            consume(&mut || {
                while let Some(row) = from.next_checked().map_err(Error::from_read)? {
                    number += 1;
                    origin.set("", number);
                    if window.as_mut().is_none_or(|window| window.admit(&row)) {
                        return Ok(Some(row));
                    }
                }
                Ok(None)
            })
        };

        let consumed = stream::pipe(|to| self.table.export(&export, to), read)?;
        *bytes = meter.bytes;
        Ok(consumed)
    }
}

/// Passes all rows of `files` to `consume`, and the records that cannot be parsed to `malformed`.
fn read_files<T>(
    spec: &TransferSpec,
    files: &mut FileRows<'_>,
    total_bytes: u64,
    origin: &Origin,
    malformed: &mut RejectedRows,
    consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    // The size of a compressed file does not predict the size of its rows.
    let is_plain = files.entries().iter().all(|entry| compression::inner_name(&entry.path).is_none());
    let mut meter = Meter::new(is_plain.then_some(total_bytes), spec.options.rate);

    files.rewind();
    consume(&mut || {
        let Some(row) = files.next(&mut |row, error| malformed.skip(row, &error.message))? else {
            return Ok(None);
        };
        files.locate(origin);

        let separator_bytes = row.len();
        let value_bytes: usize = row.iter().flatten().map(String::len).sum();
        meter.add(separator_bytes + value_bytes)?;
        Ok(Some(row))
    })
}

/// Transformed rows that can be read more than once.
pub(super) struct RowSource<'a> {
    spec: &'a TransferSpec,
    pub(super) input: Input<'a>,
    /// Applies the transformations. Its counters describe the most recent read.
    pub(super) transformer: Transformer<'a>,
    /// Selects the rows of an incremental load.
    pub(super) window: Option<Window>,
    pub(super) origin: Origin,
    /// The size of the rows that were read last.
    pub(super) bytes: u64,
}

impl<'a> RowSource<'a> {
    /// Each of the `known` fields is a column, even if no document has it.
    ///
    /// # Errors
    /// Returns an error if the source lacks a column that the spec names.
    pub(super) fn new(
        spec: &'a TransferSpec,
        input: Input<'a>,
        known: &[String],
    ) -> Result<RowSource<'a>, Error> {
        let mut columns = input.columns();
        let window = Window::new(&spec.options, &columns)?;
        for name in known {
            if column::find(&columns, name, false).is_none() {
                columns.push(Column { field: Some(Field::Absent), ..Column::text(name) });
            }
        }

        let transformer = Transformer::new(spec, &columns)?;
        Ok(RowSource { spec, input, transformer, window, origin: Origin::default(), bytes: 0 })
    }

    /// Returns the columns after the transformations.
    pub(super) fn columns(&self) -> &[Column] {
        self.transformer.columns()
    }

    /// Returns `true` if the source consists of documents.
    pub(super) fn has_fields(&self) -> bool {
        self.columns().iter().any(Column::is_document_field)
    }

    /// Reports what the source table has that a copy of its rows does not carry over.
    ///
    /// Omitted data is reported unless the spec drops its column. Omitted *definitions*, such as indexes, are
    /// reported only if the destination could have them, and is either new or a schemaless store that lacks
    /// them.
    pub(super) fn report_omissions(
        &mut self,
        destination: Option<&mut dyn Table>,
        layout: &Layout,
    ) -> Result<(), Error> {
        let Input::Table(input) = &mut self.input else { return Ok(()) };
        let mut omissions = input.table.omissions()?;
        let dropped = &self.spec.options.transforms.drop;
        omissions.retain(|own| own.column.as_ref().is_none_or(|column| !dropped.contains(column)));

        let from = Store::of(&self.spec.from);
        let to = Store::of(&self.spec.to);
        let is_database = to.is_some_and(|to| to.is_sql() || (to.has_connector() && to != Store::Kafka));
        let has_definitions = omissions.iter().any(|own| own.is_definition) && !self.spec.is_part_of_schema;
        let could_keep_definitions = has_definitions && (is_database || from == to);
        let destination = if could_keep_definitions { destination } else { None };

        match (destination, layout) {
            // A new table lacks all of the definitions.
            (Some(_), Layout::Missing) => {}
            (Some(table), Layout::Schemaless(_)) if from == to => {
                let existing = table.omissions()?;
                omissions.retain(|own| {
                    !own.is_definition || existing.iter().all(|other| other.subject != own.subject)
                });
            }
            // Definitions of different stores cannot be compared, so an existing collection counts as defined.
            (Some(table), Layout::Schemaless(_)) if to == Some(Store::Mongodb) => {
                let exists = table.has_rows()? || table.columns()?.is_some();
                omissions.retain(|own| !own.is_definition || !exists);
            }
            _ => omissions.retain(|own| !own.is_definition),
        }

        for omission in &omissions {
            self.spec.report.skipped(&omission.subject, &omission.reason);
        }
        Ok(())
    }

    /// Begins the snapshot, and returns the table.
    fn table(&mut self) -> Result<&mut dyn Table, Error> {
        let Input::Table(input) = &mut self.input else { return Err(not_a_table()) };
        input.begin(self.spec)?;
        Ok(&mut *input.table)
    }

    /// Begins the snapshot, and returns the table for planning or selecting splits.
    pub(super) fn splittable(&mut self) -> Result<&mut dyn Splittable, Error> {
        let from = &self.spec.from;
        self.table()?.as_splittable().ok_or_else(|| Error::invalid(format!("cannot split {from}")))
    }

    /// Returns the connection to the source, with its snapshot.
    pub(super) fn into_table(self) -> Result<Box<dyn Table>, Error> {
        match self.input {
            Input::Table(input) => Ok(input.table),
            Input::Files(_) => Err(not_a_table()),
        }
    }

    /// Returns the number of files. A table counts as one.
    pub(super) fn files(&self) -> u64 {
        match &self.input {
            Input::Table(_) => 1,
            Input::Files(files) => files.entries().len() as u64,
        }
    }

    /// Counts all rows that can be parsed, regardless of the watermark.
    pub(super) fn count(&mut self) -> Result<u64, Error> {
        let Input::Table(input) = &mut self.input else {
            return self.with_rows(RejectedRows::unlimited(), |next| {
                rows::in_batches(next, |rows| Ok(rows.len() as u64))
            });
        };

        input.begin(self.spec)?;
        let rows = match input.rows {
            Some(rows) => rows,
            None => input.table.count()?,
        };

        // Only an SQL table has a snapshot, in which the count stays valid.
        input.rows = input.table.as_sql().is_some().then_some(rows);
        Ok(rows)
    }

    /// Returns `true` if the store can compute checksums.
    pub(super) fn has_checksums(&mut self) -> bool {
        let Input::Table(input) = &mut self.input else { return false };
        input.table.as_sql().is_some()
    }

    /// Returns the checksum of the rows that the window leaves out.
    pub(super) fn checksum_of_unread(&mut self, terms: &Terms) -> Result<u64, Error> {
        let Some(bound) = self.window.as_ref().and_then(Window::bound) else { return Ok(0) };
        super::sql(self.table()?)?.checksum_below(terms, &bound)
    }

    /// Asks the store how many rows the next read should return. Returns `None` unless a whole table is read
    /// with verification. In particular, a query is not run a second time just to count its rows.
    pub(super) fn expected_rows(&mut self) -> Result<Option<u64>, Error> {
        let Options { query, verify, .. } = &self.spec.options;
        let is_whole_table = matches!(self.input, Input::Table(_))
            && query.is_none()
            && self.spec.batch.is_none()
            && !self.window.as_ref().is_some_and(Window::is_partial);
        if !is_whole_table || *verify == Verify::None {
            return Ok(None);
        }

        self.count().map(Some)
    }

    /// Fails if `read` differs from the result of [`RowSource::expected_rows`], unless concurrent writes explain it.
    pub(super) fn check_rows(&mut self, expected: Option<u64>, read: u64) -> Result<(), Error> {
        let Some(before) = expected.filter(|before| *before != read) else { return Ok(()) };

        // Not every SQL table has a snapshot, so this is not the remembered count.
        let after = self.table()?.count()?;
        if (before.min(after)..=before.max(after)).contains(&read) {
            return Ok(());
        }

        // Without a snapshot, inserts and deletions can cancel out in both counts.
        let from = location::masked(&self.spec.from);
        let table = self.table()?;
        if table.as_sql().is_none() && is_changing(table, read)? {
            return self.spec.report.notice_unless_exact(format_args!(
                "{from} has changed while it was read without a snapshot: {read} rows were read, and it now has {after}"
            ));
        }

        let remedy = "run it again while the source is not written to, or set `verify: none`";
        let message =
            format!("cannot read all of {from}: {read} rows were read, but it counts {after}; {remedy}");
        Err(Error::new(Kind::Rejected, message))
    }

    /// Passes the rows to `consume`, and those that cannot be parsed or transformed to `rejected`.
    pub(super) fn with_rows<T>(
        &mut self,
        mut rejected: RejectedRows,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let RowSource { spec, input, transformer, window, origin, bytes } = self;
        let origin = &*origin;
        let mut malformed = rejected.clone();
        transformer.reset();

        let transform = |next: &mut Rows<'_>| {
            consume(&mut || {
                while let Some(row) = next()? {
                    match transformer.apply(row) {
                        Ok(row) => return Ok(Some(row)),
                        Err(bad) => rejected.skip(&bad.row, &format!("{} ({origin})", bad.reason))?,
                    }
                }
                // Report the rows that lookups did not match as soon as the source ends. A store that cannot
                // roll back can then fail an `exact` transfer before it writes.
                if spec.options.exact {
                    transformer.report();
                }
                Ok(None)
            })
        };

        match input {
            Input::Table(input) => input.read(spec, window, origin, bytes, transform),
            Input::Files(files) => {
                *bytes = files.entries().iter().map(|entry| entry.size).sum();
                read_files(spec, files, *bytes, origin, &mut malformed, transform)
            }
        }
    }

    /// Passes the rows of a table to `consume`, including those in which a value could not be transformed.
    pub(super) fn with_good_and_bad_rows<T>(
        &mut self,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let RowSource { spec, input, transformer, window, origin, bytes } = self;
        let Input::Table(input) = input else { return Err(not_a_table()) };
        input.read(spec, window, origin, bytes, |next| {
            consume(&mut || Ok(next()?.map(|row| transformer.apply(row).unwrap_or_else(|bad| bad.row))))
        })
    }

    /// Passes a table to `consume` in the common row format. The rows are parsed only if they are transformed.
    pub(super) fn with_text(
        &mut self,
        consume: impl FnOnce(&mut dyn BufRead) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.spec.options.transforms.is_empty() {
            let names = column::names(self.columns());
            return self.with_rows(RejectedRows::default(), |next| {
                consume(&mut BufReader::new(rows::encode(&names, next)))
            });
        }

        let mut meter = Meter::new(None, self.spec.options.rate);
        let table = self.table()?;
        stream::pipe(|to| table.export(&Export::default(), to), |from| consume(&mut meter.reader(from)))
    }

    /// Returns `true` if the rows can be passed on without being parsed.
    pub(super) fn has_binary(&mut self) -> bool {
        let Input::Table(input) = &mut self.input else { return false };
        self.spec.options.transforms.is_empty() && self.window.is_none() && input.table.as_binary().is_some()
    }

    /// Passes these columns to `consume` in the database's binary format, and returns the number of rows.
    pub(super) fn with_binary(
        &mut self,
        columns: &[Column],
        consume: impl FnOnce(&mut dyn BufRead) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        let spec = self.spec;
        let table = self.table()?.as_binary().ok_or_else(|| columns_changed(spec))?;
        let mut meter = Meter::new(None, spec.options.rate);
        let mut count = 0;
        stream::pipe(
            |to| table.export_binary(columns, to).map(|rows| count = rows),
            |from| consume(&mut meter.reader(from)),
        )?;
        self.bytes = meter.bytes;
        Ok(count)
    }
}

/// Returns `false` if further reads return the same rows, and as many as the one that has returned `read` rows.
fn is_changing(table: &mut dyn Table, read: u64) -> Result<bool, Error> {
    let (rows, checksum) = tally(table)?;
    Ok(rows != read || tally(table)? != (rows, checksum))
}

/// Reads a table, and returns the number of its rows and a checksum that does not depend on their order.
fn tally(table: &mut dyn Table) -> Result<(u64, u64), Error> {
    stream::pipe(
        |to| table.export(&Export::default(), to),
        |from| {
            let mut from = Reader::new(from);
            from.read_header().map_err(Error::from_read)?;

            let mut rows = 0_u64;
            let mut checksum = 0_u64;
            while let Some(row) = from.next_checked().map_err(Error::from_read)? {
                let mut hasher = DefaultHasher::new();
                row.hash(&mut hasher);
                rows += 1;
                checksum = checksum.wrapping_add(hasher.finish());
            }
            Ok((rows, checksum))
        },
    )
}

/// Returns the settings with which the spec's source is read.
pub(crate) fn read_settings(spec: &TransferSpec) -> ReadSettings {
    let Options { transforms, casts, types, row_security, .. } = &spec.options;
    let converted = casts.iter().map(|(name, _)| name).chain(types.iter().map(|(name, _)| name));
    let converted = converted.map(|name| transform::original(transforms, name));
    let keys = transforms.lookups.iter().map(|lookup| lookup.by.as_str());
    ReadSettings {
        accepts_row_security: *row_security,
        excludes_children: spec.is_part_of_schema,
        is_same_kind: Store::of(&spec.from) == Store::of(&spec.to),
        interpreted: transforms.rewritten().chain(keys).chain(converted).map(str::to_owned).collect(),
        since: None,
    }
}

/// Opens a table for reading. Returns `None` if the location is not a table.
pub(super) fn open_table(
    spec: &TransferSpec,
    location: &str,
    query: Option<&str>,
    settings: ReadSettings,
) -> Result<Option<Box<dyn Table>>, Error> {
    let Some(mut table) = location::table(&spec.dir, location, query)? else { return Ok(None) };
    table.configure(settings)?;
    Ok(Some(table))
}

/// Opens the source, which must be a table, without describing it.
pub(super) fn require_table(spec: &TransferSpec, settings: ReadSettings) -> Result<Box<dyn Table>, Error> {
    open_table(spec, &spec.from, spec.options.query.as_deref(), settings)?.ok_or_else(not_a_table)
}

fn not_a_table() -> Error {
    Error::invalid("the source is not a table")
}

fn columns_changed(spec: &TransferSpec) -> Error {
    let cause = "its columns changed during the transfer; run it again";
    Error::new(Kind::Unavailable, format!("cannot read {}: {cause}", spec.from))
}
