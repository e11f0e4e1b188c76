//! Writes rows to a table. An SQL table commits only after the counts and, if requested, the values were checked.

use std::path::Path;

use super::checkpoints::{self, Increment};
use super::incremental::Checkpoint;
use super::mapping::{self, Mapping};
use super::source::{self, RowSource};
use super::verify::{self, Difference};
use super::{columns_of, deletions};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::modes::stream;
use crate::spec::TransferSpec;
use crate::spec::options::{NewColumns, RowsMode, Verify};
use crate::table::column::{self, Column};
use crate::table::rejected::RejectedRows;
use crate::table::{Deletions, Import, SqlTable, Table, rows};
use crate::task::progress;

/// Loads the source into a table, which the caller has locked.
pub(crate) fn run(spec: &TransferSpec, table: &mut dyn Table) -> Result<Summary, Error> {
    let (files, existing) = (source::file_source(spec)?, table.import_columns()?);
    let (source, definitions) = mapping::open_source(spec, files.as_deref(), table, existing.as_deref())?;
    let Some(table) = table.as_sql() else {
        return load_without_transaction(spec, source, table, &definitions, &existing.unwrap_or_default());
    };
    define(spec, table, existing.as_deref(), &definitions)?;
    load_sql(spec, source, table).inspect_err(|_| {
        if existing.is_none() {
            drop(drop_if_empty(table));
        }
    })
}

/// Makes a table ready for the columns of a `source` table. Returns `true` if it had to be created.
pub(super) fn prepare(
    spec: &TransferSpec,
    table: &mut dyn SqlTable,
    source: &[Column],
) -> Result<bool, Error> {
    let existing = table.columns()?;
    let declared = mapping::declared_columns(spec, table, existing.as_deref().unwrap_or_default())?;
    let definitions = mapping::definitions(spec, table, source, &declared)?;
    define(spec, table, existing.as_deref(), &definitions)?;
    Ok(existing.is_none())
}

/// Creates the table or, if the spec permits it, adds the columns that it lacks.
fn define(
    spec: &TransferSpec,
    table: &mut dyn SqlTable,
    existing: Option<&[Column]>,
    definitions: &[Column],
) -> Result<(), Error> {
    let Some(existing) = existing else {
        table.create(definitions)?;
        // They belong to a table of the same name that was dropped.
        return table.forget_watermarks();
    };
    for column in definitions.iter().filter(|_| spec.options.new_columns == NewColumns::Add) {
        if mapping::find(table, existing, &column.name).is_none() {
            table.add_column(column)?;
        }
    }
    Ok(())
}

/// Drops a table that a failed load has created, because it would keep a corrected `types` from taking effect. If the
/// connection is lost, it stays.
pub(super) fn drop_if_empty(table: &mut dyn SqlTable) -> Result<(), Error> {
    table.rollback()?;
    if table.count()? == 0 { table.drop_table() } else { Ok(()) }
}

/// Loads a store that is not an SQL table. The values can be compared only after they were published.
fn load_without_transaction(
    spec: &TransferSpec,
    source: RowSource<'_>,
    table: &mut dyn Table,
    definitions: &[Column],
    existing: &[Column],
) -> Result<Summary, Error> {
    let negotiated = Mapping::negotiate(spec, table, source.columns(), definitions, existing)?;
    let is_negotiated = negotiated.is_some();
    let mapping = negotiated.unwrap_or_else(|| Mapping::schemaless(source.columns(), &[], |_| true));
    let is_repeated = !checkpoints::add_receipt(spec, table)?;
    let mut load = Load { spec, source, mapping };
    let mut summary = Summary { rows: Some(0), is_repeated, ..Summary::default() };
    let reads_back = spec.options.verify == Verify::ReadBack;
    // A merge can be repeated, so the next transfer does that if the comparison fails.
    let defers_checkpoints = reads_back && spec.options.rows == RowsMode::Merge;
    if !is_repeated {
        let columns =
            if load.source.as_table().is_some() { load.source.columns() } else { existing }.to_vec();
        summary = load.stage(table, columns)?;
        if defers_checkpoints { table.publish_rows() } else { table.publish() }?;
    }
    if reads_back {
        if !is_negotiated {
            load.mapping = verify::schemaless_mapping(load.source.columns(), &columns_of(table, &spec.to)?);
        }
        let difference = load.compare(table)?;
        // How many rows the earlier attempt has rejected is not known.
        let tolerated = if is_repeated { spec.options.bad_rows } else { summary.rejected_rows };
        load.confirm(&difference, tolerated, &mut summary)?;
    }
    if defers_checkpoints {
        table.publish_checkpoints()?;
    }
    Ok(summary)
}

fn load_sql(spec: &TransferSpec, source: RowSource<'_>, table: &mut dyn SqlTable) -> Result<Summary, Error> {
    let mut load = Load::new(spec, source, table)?;
    let incremental = load.source.as_table().filter(|source| source.window.is_some());
    let checkpoint = incremental
        .map(|source| Checkpoint::resume(spec, source, table, &load.mapping.columns()))
        .transpose()?;
    let summary = match checkpoint {
        Some(checkpoint) => load.write_increment(table, checkpoint)?,
        None => load.write_all(table)?,
    };
    if summary.is_repeated {
        return table.rollback().map(|()| summary);
    }
    if spec.options.rows == RowsMode::Replace {
        table.forget_watermarks()?;
    }
    load.report(&summary);
    spec.report.ensure_exact()?;
    stream::table::advance(spec, table)?;
    table.commit()?;
    Ok(summary)
}

pub(super) struct Load<'a> {
    pub(super) spec: &'a TransferSpec,
    pub(super) source: RowSource<'a>,
    pub(super) mapping: Mapping,
}

impl<'a> Load<'a> {
    /// Maps the source to the columns of an existing table.
    pub(super) fn new(
        spec: &'a TransferSpec,
        source: RowSource<'a>,
        table: &mut dyn SqlTable,
    ) -> Result<Load<'a>, Error> {
        let existing = columns_of(table, &spec.to)?;
        Ok(Load { spec, mapping: Mapping::new(spec, table, source.columns(), &existing)?, source })
    }

    /// Writes the rows and sets their watermark or position, without publishing either.
    fn stage(&mut self, table: &mut dyn Table, columns: Vec<Column>) -> Result<Summary, Error> {
        let incremental = self.source.as_table().filter(|source| source.window.is_some());
        let increment = incremental.map(|source| Increment::resume(self.spec, source, table)).transpose()?;
        if self.spec.options.verify == Verify::ReadBack {
            // Nothing can be rolled back if the comparison finds a late change to an old row.
            self.source.as_table().into_iter().for_each(|source| source.resume(None));
        }
        let summary = self.write(table, columns)?;
        self.report(&summary);
        if let Some((increment, source)) = increment.zip(self.source.as_table()) {
            increment.record(source, table, &summary)?;
            source.resume(None);
        }
        self.spec.report.ensure_exact()?;
        stream::table::advance(self.spec, table).map(|()| summary)
    }

    /// Writes all rows and, if the spec asks for it, reads them back.
    pub(super) fn write_all(&mut self, table: &mut dyn SqlTable) -> Result<Summary, Error> {
        let summary = self.write(table, self.mapping.written_columns())?;
        self.read_back(table, summary)
    }

    /// Replaces the rows of a staging table with those of the selected split, which may be empty.
    pub(super) fn write_split(&mut self, staging: &mut dyn SqlTable) -> Result<Summary, Error> {
        let import =
            Import { rows: RowsMode::Replace, receipt: None, ..self.import(self.mapping.written_columns()) };
        self.write_with(staging, import, true)
    }

    /// Like [`Load::write_all`], for `rows` rows that are already in staging tables.
    pub(super) fn write_staged(
        &mut self,
        table: &mut dyn SqlTable,
        staged: &[String],
        rows: u64,
    ) -> Result<Summary, Error> {
        refuse_empty(self.spec, rows)?;
        let mut import = Import { receipt: None, ..self.import(self.mapping.written_columns()) };
        ensure_stored(self.spec, table.import_staged(staged, &mut import)?, rows)?;
        self.read_back(table, Summary { rows: Some(rows), ..Summary::default() })
    }

    fn read_back(&mut self, table: &mut dyn SqlTable, mut summary: Summary) -> Result<Summary, Error> {
        if self.spec.options.verify == Verify::ReadBack && !summary.is_repeated {
            let difference = self.compare(table)?;
            self.confirm(&difference, summary.rejected_rows, &mut summary)?;
        }
        Ok(summary)
    }

    /// Writes the rows since the watermark, or all rows if that turns out to miss some.
    fn write_increment(
        &mut self,
        table: &mut dyn SqlTable,
        mut checkpoint: Checkpoint,
    ) -> Result<Summary, Error> {
        if checkpoint.is_partial() {
            let mut summary = self.write(table, self.mapping.written_columns())?;
            let mut gap = self.record(table, &mut checkpoint, &summary)?;
            self.source.as_table().into_iter().for_each(|source| source.resume(None));
            if gap.is_none() && self.spec.options.verify == Verify::ReadBack {
                // The comparison reads all rows, which changes the counts that are reported.
                let difference = self.compare(table)?;
                gap = self
                    .confirm(&difference, summary.rejected_rows, &mut summary)
                    .err()
                    .map(|_| "older rows differ");
            }
            let Some(gap) = gap else { return checkpoint.save(table).map(|()| summary) };
            progress::note(&format!("reading all rows, because {gap}"));
            table.rollback()?;
            checkpoint.restart();
        }
        let summary = self.write_all(table)?;
        self.record(table, &mut checkpoint, &summary)?;
        checkpoint.save(table).map(|()| summary)
    }

    fn record(
        &mut self,
        table: &mut dyn SqlTable,
        checkpoint: &mut Checkpoint,
        summary: &Summary,
    ) -> Result<Option<&'static str>, Error> {
        let window = self.source.as_table().and_then(|source| source.window.as_ref());
        window.map_or(Ok(None), |window| checkpoint.record(window, table, summary.rejected_rows))
    }

    fn import(&self, columns: Vec<Column>) -> Import {
        let options = &self.spec.options;
        Import {
            rows: options.rows,
            columns,
            binary: false,
            receipt: self.spec.receipt(),
            deletions: Deletions::default(),
            is_repeated: false,
            rejected: RejectedRows::new(options.bad_rows, Path::new("")),
            report: self.spec.report.clone(),
        }
    }

    fn write(&mut self, table: &mut dyn Table, columns: Vec<Column>) -> Result<Summary, Error> {
        self.write_with(table, self.import(columns), false)
    }

    /// Imports the rows, and checks that each of them was either stored or rejected.
    fn write_with(
        &mut self,
        table: &mut dyn Table,
        mut import: Import,
        is_part: bool,
    ) -> Result<Summary, Error> {
        let (spec, options) = (self.spec, &self.spec.options);
        let check_total = |rows| if is_part { Ok(()) } else { refuse_empty(spec, rows) };
        let is_unparsed = options.bad_rows == 0 && self.mapping.is_identity() && table.as_binary().is_some();
        import.binary = is_unparsed && self.source.as_table().is_some_and(|source| source.has_binary());
        let mut written = 0;
        let sent = match self.source.as_table().filter(|_| import.binary) {
            Some(source) => source.with_binary(&import.columns.clone(), |from| {
                table.import(from, &mut import).map(|count| written = count)
            })?,
            None => self.write_text(table, &mut import, &mut written, &check_total)?,
        };
        if import.is_repeated {
            return Ok(Summary { rows: Some(0), is_repeated: true, ..Summary::default() });
        }
        ensure_stored(spec, written, sent - import.rejected.count)?;
        check_total(written)?;
        Ok(Summary {
            files: self.source.files(),
            bytes: self.source.bytes(),
            copied: u64::from(written > 0),
            rows: Some(written),
            rejected_rows: import.rejected.total(),
            ..Summary::default()
        })
    }

    /// Converts and imports the rows. Returns the number of rows that were sent to the table.
    fn write_text(
        &mut self,
        table: &mut dyn Table,
        import: &mut Import,
        written: &mut u64,
        check_total: &dyn Fn(u64) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        let Load { spec, source, mapping } = self;
        let names = column::names(&mapping.written_columns());
        import.rejected.set_columns(&names);
        let (mut malformed, mut unconvertible) = (import.rejected.clone(), import.rejected.clone());
        if let Some(source) = source.as_table() {
            import.deletions = deletions::collect(spec, source, mapping, import.rejected.clone())?;
        }
        let mut sent = 0;
        mapping.reset();
        *written = source.with_rows(&mut |row, error| malformed.skip(row, &error.message), |next| {
            let convert = || {
                while let Some(row) = next()? {
                    let number = sent + unconvertible.count + 1;
                    match mapping.convert(row) {
                        Ok(mut row) => {
                            sent += 1;
                            row.truncate(names.len());
                            return Ok(Some(row));
                        }
                        Err(failure) => {
                            unconvertible.skip(&failure.row, &format!("{} (row {number})", failure.reason))?
                        }
                    }
                }
                // A store without transactions must not get as far as deleting its old rows.
                check_total(sent).map(|()| None)
            };
            table.import(&mut rows::encode(&names, convert), import)
        })?;
        Ok(sent)
    }

    fn compare(&mut self, table: &mut dyn Table) -> Result<Difference, Error> {
        verify::compare(&mut self.source, &mut self.mapping, table)
    }

    /// Fails unless this number of rejected rows explains the difference.
    fn confirm(&self, difference: &Difference, rejected: u64, summary: &mut Summary) -> Result<(), Error> {
        difference.ensure_match(self.spec, rejected)?;
        (summary.is_verified, summary.data_version) = (true, Some(difference.data_version.clone()));
        Ok(())
    }

    /// Returns what casts and lookups have counted in the rows that were read last.
    pub(super) fn counters(&mut self) -> impl Iterator<Item = &mut u64> {
        self.mapping.counters().chain(self.source.transformer().counters())
    }

    pub(super) fn report(&mut self, summary: &Summary) {
        let count = summary.rejected_rows;
        self.spec.report.skipped_many(count, format_args!("{count} rows"), "see bad-rows.csv");
        self.mapping.report(&self.spec.report);
        self.source.transformer().report();
    }
}

fn ensure_stored(spec: &TransferSpec, stored: u64, sent: u64) -> Result<(), Error> {
    if stored == sent {
        return Ok(());
    }
    let cause = format!("it stored {stored} of {sent} rows; look for a trigger or rule that drops rows");
    Err(Error::new(Kind::Rejected, format!("cannot write to {}: {cause}", spec.to)))
}

/// Keeps a truncated export or a wrong filter from emptying a table or an index.
pub(crate) fn refuse_empty(spec: &TransferSpec, rows: u64) -> Result<(), Error> {
    if rows > 0 || spec.options.rows != RowsMode::Replace || spec.options.allow_empty || spec.batch.is_some()
    {
        return Ok(());
    }
    let cause =
        "the source is empty or has no valid rows; see any bad-rows.csv, or set `allow_empty` to empty it";
    Err(Error::new(Kind::Rejected, format!("cannot replace the rows of {}: {cause}", spec.to)))
}
