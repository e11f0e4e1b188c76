//! The one loader of rows, for every [`Destination`] (`docs/design/row-transfers.md#the-loader`).
//!
//! ```text
//! read the checkpoint ──> open the source ──> map ──> import ──> count, read back ──> commit with the checkpoint
//! ```
//!
//! The *checkpoint* is bookkeeping that the destination commits together with the rows. It can hold:
//!
//! - a *receipt*, which shows that a run has appended its rows, so that a retry does not append them again;
//! - a *watermark*, the value of the `newer_by` column up to which an incremental load has read;
//! - a *position*, up to which a stream has been loaded.
//!
//! A `Draft` is an open source, before any change to the destination. Preparing it creates the missing table
//! or columns, and gives a `Load`, which writes the rows.

use std::collections::BTreeMap;

use berth_transfer_spec::Store;
use berth_transfer_spec::cast::Excess;
use jiff::Timestamp;
use tracing::debug;

use super::incremental::Increment;
use super::mapping::{self, Mapping, Purpose};
use super::overlap::{self, Announcement};
use super::source::{self, Input, RowSource};
use super::{clear_text, deletions, fields, verify};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::format::hive;
use crate::modes::stream;
use crate::spec::options::{RowsMode, Verify};
use crate::spec::{TransferSpec, location};
use crate::store::Source;
use crate::table::checkpoint::{self, Checkpoint, MaskKey, Masked, Position, Receipt, Watermark};
use crate::table::column::{self, Column};
use crate::table::rejected::RejectedRows;
use crate::table::rows::{Row, Rows};
use crate::table::{Deletions, Destination, Import, Layout, Since, SqlTable, Table};
use crate::task::{self, progress};

/// Maximum number of receipts in a destination that reads its whole checkpoint at once. An SQL table looks up
/// single receipts, and so keeps all of them.
const MAX_RECEIPTS: usize = 5_000;
/// Evicting a receipt younger than this many seconds suggests that a retry may have lost its own receipt too.
const RETRY_HORIZON: i64 = 86_400;

/// Loads the source into a destination.
///
/// # Errors
/// If this fails, the checkpoint has not advanced, and a destination that can roll back has its old rows.
pub(crate) fn run(spec: &TransferSpec, destination: &mut dyn Destination) -> Result<Summary, Error> {
    let is_new = destination.layout()? == Layout::Missing;
    let result = load(spec, destination);

    if result.is_err() {
        let cleanup = match destination.read_back().table().and_then(Table::as_sql) {
            Some(table) if is_new => drop_if_empty(table),
            _ => destination.rollback(),
        };
        // If the cleanup fails too, the store or the next attempt does it. The message may quote a row.
        if let Err(error) = cleanup {
            debug!(kind = ?error.kind, "cannot clean up after the failed load");
        }
    }
    result
}

fn load(spec: &TransferSpec, destination: &mut dyn Destination) -> Result<Summary, Error> {
    let receipt = spec.receipt().map(|key| checkpoint::id(&key));
    // A stream into Parquet files keeps its position next to them, rather than in a checkpoint.
    let has_position = spec.batch.is_some() && !Store::of(&spec.to).is_some_and(Store::has_files);
    let needs_checkpoint = receipt.is_some() || has_position || spec.options.newer_by.is_some();
    if !needs_checkpoint {
        return load_all(spec, destination, None);
    }

    debug!("reading the checkpoint");
    destination.require_checkpoints()?;
    let mut checkpoint = Checkpoint::read(destination, receipt.as_deref())?;

    if let Some(id) = receipt
        && !add_receipt(spec, &mut checkpoint, &id)?
    {
        // An earlier attempt has committed the rows. If this destination can be read back only after a
        // commit, that attempt may then have failed its verification, so verify again before reporting
        // success.
        let is_verified =
            spec.options.verify == Verify::ReadBack && !destination.expose(spec.options.rows)?;
        if is_verified {
            verify(spec)?;
        }
        return Ok(Summary { rows: Some(0), is_repeated: true, is_verified, ..Summary::default() });
    }

    if spec.options.newer_by.is_none() {
        return load_all(spec, destination, Some(checkpoint));
    }

    let mut increment = Increment::new(spec, destination, &mut checkpoint)?;
    let mut checkpoint = Some(checkpoint);
    // This runs at most twice, because the second pass reads all rows.
    loop {
        match load_increment(spec, destination, &mut checkpoint, &mut increment)? {
            Pass::Committed(summary) => return Ok(summary),
            Pass::Incomplete(cause) => progress::warn(&format!("reading all rows, because {cause}")),
        }

        destination.rollback()?;
        spec.report.clear();
        increment.restart();
    }
}

/// Adds the run's receipt. Returns `false` if an earlier attempt has committed it.
fn add_receipt(spec: &TransferSpec, checkpoint: &mut Checkpoint, id: &str) -> Result<bool, Error> {
    if checkpoint.get::<Receipt>(id)?.is_some() {
        return Ok(false);
    }

    let now = Timestamp::now().as_second();
    let evicted_time = checkpoint.make_room(MAX_RECEIPTS, |Receipt(time)| *time)?;
    let evicted_recent = evicted_time.is_some_and(|time| time > now - RETRY_HORIZON);
    let is_retry = task::attempt().is_some_and(|attempt| attempt > 1);
    if evicted_recent && is_retry {
        let cause = format!(
            "it remembers only its last {MAX_RECEIPTS} appends, so an earlier attempt may have added these rows"
        );
        let remedy = "if it lacks them, run the task again with `berth run retry --from`";
        return Err(Error::new(Kind::Rejected, format!("cannot append to {}: {cause}; {remedy}", spec.to)));
    }

    checkpoint.put(id, &Receipt(now));
    Ok(true)
}

fn load_all(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    mut checkpoint: Option<Checkpoint>,
) -> Result<Summary, Error> {
    let is_required = checkpoint.is_some();
    let files = source::file_source(spec)?;
    let mut load =
        Draft::open(spec, files.as_deref(), destination, &mut checkpoint, None)?.prepare(destination)?;

    if let Some(checkpoint) = &mut checkpoint {
        if spec.options.rows == RowsMode::Replace {
            checkpoint.clear::<Watermark>();
            checkpoint.clear::<Masked>();
            checkpoint.clear::<MaskKey>();
            checkpoint.clear::<Position>();
        }
        stream::advance(spec, destination, checkpoint)?;
    }

    let announcement = load.announce(destination, &mut checkpoint)?;
    let mut last_row = Row::new();
    let mut summary = load.write_observed(destination, &mut |row| {
        if spec.batch.is_some() {
            last_row.clone_from(row);
        }
    })?;
    load.report()?;
    if let Some(checkpoint) = &mut checkpoint {
        let names = load.mapping.written_pairs().map(|(_, to)| to.name.clone());
        let values = names.zip(last_row).filter_map(|(name, value)| Some((name, value?)));
        stream::count_rows(spec, destination, checkpoint, &summary, values.collect())?;
    }

    // Through a connector, writing a checkpoint can conflict or be unsupported. That must not fail a load that needs
    // no checkpoint, so such a load commits its rows on their own.
    let is_deferred = !is_required && Store::of(&spec.to).is_some_and(Store::has_connector);

    // Verify before the commit if the destination can show uncommitted rows, so that a mismatch is rolled
    // back. Otherwise, verify after it.
    if spec.options.verify == Verify::ReadBack && !is_deferred && destination.expose(spec.options.rows)? {
        load.read_back(destination, &mut summary)?;
    }

    debug!("committing");
    if is_deferred {
        destination.commit(None)?;
    }

    load.settle(destination, checkpoint.as_mut(), announcement, &summary)?;
    let checkpoint = checkpoint.filter(|checkpoint| is_required || checkpoint.has_changes());
    let (deferred, checkpoint) = if is_deferred { (checkpoint, None) } else { (None, checkpoint) };
    if !is_deferred {
        destination.commit(checkpoint.map(Checkpoint::into_update))?;
    }
    if !summary.is_verified {
        load.read_back(destination, &mut summary)?;
    }

    // Only a merge can leave an old value behind.
    if let Some(Err(error)) = deferred.map(|checkpoint| checkpoint.commit_alone(destination))
        && spec.options.rows == RowsMode::Merge
        && load.source.columns().iter().any(|column| column.field.is_some())
    {
        spec.report.notice_unless_exact(format_args!(
            "the rows were written, but a field that later documents lack will keep its values: {error}"
        ))?;
    }
    Ok(summary)
}

/// The result of an incremental load.
enum Pass {
    Committed(Summary),
    /// The rows since the watermark are not enough, for this reason. A load of all rows is never incomplete.
    Incomplete(&'static str),
}

fn load_increment(
    spec: &TransferSpec,
    destination: &mut dyn Destination,
    checkpoint: &mut Option<Checkpoint>,
    increment: &mut Increment<'_>,
) -> Result<Pass, Error> {
    let mut load = match Draft::open(spec, None, destination, checkpoint, increment.since()) {
        Err(error) if error.kind == Kind::Invalid && increment.is_partial() => {
            return Ok(Pass::Incomplete("the newest rows do not have the expected columns"));
        }
        Ok(draft) if increment.is_partial() && draft.adds_columns(destination.ignores_case()) => {
            return Ok(Pass::Incomplete("the destination needs a new column"));
        }
        draft => draft?.prepare(destination)?,
    };

    if !increment.resume(&mut load, destination)? {
        return Ok(Pass::Incomplete("the columns have changed"));
    }
    if let Some(cause) = increment.audit(&mut load, destination)? {
        return Ok(Pass::Incomplete(cause));
    }

    if increment.is_overwritten(&mut load, destination)? {
        return Ok(Pass::Incomplete("another load has changed its rows"));
    }

    let checkpoint =
        checkpoint.as_mut().ok_or_else(|| Error::invalid("the destination has no checkpoint"))?;
    increment.begin_writing(&load, destination, checkpoint)?;
    let mut summary = load.write_observed(destination, &mut |row| increment.observe(row))?;
    load.report()?;
    if let Some(cause) = increment.finish(&mut load, destination, &summary)? {
        return Ok(Pass::Incomplete(cause));
    }

    match load.read_back(destination, &mut summary) {
        Err(error) if error.kind == Kind::Rejected && increment.is_partial() => {
            return Ok(Pass::Incomplete("older rows differ"));
        }
        result => result?,
    }

    let mut next = increment.save(destination, checkpoint, summary.rows.unwrap_or_default())?;
    match clear_text::ensure_none(&load, destination, Some(&mut next), &summary) {
        Err(error) if error.kind == Kind::Rejected && increment.is_partial() => {
            return Ok(Pass::Incomplete("a masked column has clear text"));
        }
        result => result?,
    }

    debug!("committing");
    destination.commit(Some(next.into_update()))?;
    increment.report_limits(spec);
    Ok(Pass::Committed(summary))
}

/// Rolls back a failed load, and drops the table that it has created, unless that has rows.
///
/// The `types` option applies only to new columns, so a leftover table would keep the user from correcting
/// it.
pub(super) fn drop_if_empty(table: &mut dyn SqlTable) -> Result<(), Error> {
    table.rollback()?;
    if table.count()? == 0 { table.drop_table() } else { Ok(()) }
}

/// A source, and the columns that the destination needs for it. Nothing has been changed so far.
pub(super) struct Draft<'a> {
    spec: &'a TransferSpec,
    pub(super) source: RowSource<'a>,
    pub(super) layout: Layout,
    pub(super) wanted: Vec<Column>,
}

impl<'a> Draft<'a> {
    /// Opens the source, and reports what it cannot represent. `files` is the result of [`source::file_source`].
    pub(super) fn open(
        spec: &'a TransferSpec,
        files: Option<&'a dyn Source>,
        destination: &mut dyn Destination,
        checkpoint: &mut Option<Checkpoint>,
        since: Option<Since>,
    ) -> Result<Draft<'a>, Error> {
        debug!("opening the source");
        let layout = destination.layout()?;
        let declared = mapping::declared_columns(spec, destination, layout.columns())?;
        let ignores_case = destination.ignores_case();
        let mut input = Input::open(spec, files, &declared, ignores_case, since)?;

        let inferred = input.infer(spec, &layout)?;
        let known = fields::recall(spec, destination, &layout, &input.columns(), checkpoint)?;
        let mut source = RowSource::new(spec, input, &known)?;
        supply_partition_values(spec, &mut source, &layout, ignores_case);

        source.report_omissions(destination.read_back().table(), &layout)?;
        let wanted =
            mapping::wanted_columns(spec, destination, &layout, source.transformer.typed_columns(&inferred))?;
        Ok(Draft { spec, source, layout, wanted })
    }

    /// Returns `true` if preparing the destination adds a column that its rows have no values for.
    fn adds_columns(&self, ignores_case: bool) -> bool {
        let Layout::Fixed(existing) = &self.layout else { return false };
        self.wanted.iter().any(|wanted| column::find(existing, &wanted.name, ignores_case).is_none())
    }

    /// Creates what the destination lacks, and maps the source to it.
    pub(super) fn prepare(self, destination: &mut dyn Destination) -> Result<Load<'a>, Error> {
        debug!(columns = self.wanted.len(), "preparing the destination");
        let Draft { spec, source, layout, wanted } = self;
        spec.report.ensure_exact()?;
        mapping::report_collations(spec, destination, &layout, &wanted, &spec.report);
        let stored = if wanted.is_empty() { wanted } else { destination.prepare(&wanted, &spec.options)? };
        Load::new(spec, source, destination, &stored)
    }
}

/// Fills the columns that the source's path names, as in `day=2026-01-31/`, because the source may be one partition of
/// what the destination holds.
fn supply_partition_values(
    spec: &TransferSpec,
    source: &mut RowSource<'_>,
    layout: &Layout,
    ignores_case: bool,
) {
    if !Store::of(&spec.from).is_some_and(Store::has_files) {
        return;
    }

    let is_file = location::name_of(&spec.from).is_some();
    let path = if is_file { spec.from.clone() } else { format!("{}/", spec.from) };
    for (name, value) in hive::partitions(&path) {
        let Some(value) = value else { continue };
        let Some(column) = column::find(layout.columns(), &name, ignores_case) else { continue };

        let name = column::find(source.columns(), &name, ignores_case).map_or(name, |own| own.name.clone());
        source.transformer.supply(&name, hive::unpadded(&value, column));
    }
}

/// How much of the source an import covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Whole,
    /// One split, which may be empty even if the source is not.
    Split,
}

/// A source that is mapped to the columns of a destination.
pub(super) struct Load<'a> {
    pub(super) spec: &'a TransferSpec,
    pub(super) source: RowSource<'a>,
    pub(super) mapping: Mapping,
    /// Number of hashes written to each masked column, by its position in a converted row. Splits are not counted.
    pub(super) hashes: BTreeMap<usize, u64>,
}

impl<'a> Load<'a> {
    pub(super) fn new(
        spec: &'a TransferSpec,
        source: RowSource<'a>,
        destination: &dyn Destination,
        stored: &[Column],
    ) -> Result<Load<'a>, Error> {
        let mapping = Mapping::new(spec, destination, source.columns(), stored)?;
        Ok(Load { spec, source, mapping, hashes: BTreeMap::new() })
    }

    /// Updates what the checkpoint says about the rows of other loads, before one without `newer_by` writes. If
    /// `checkpoint` is `None`, it is read where possible.
    pub(super) fn announce(
        &self,
        destination: &mut dyn Destination,
        checkpoint: &mut Option<Checkpoint>,
    ) -> Result<Option<Announcement>, Error> {
        if checkpoint.is_none() {
            overlap::ensure_permitted(self, destination)?;
        }

        // A replacement discards the checkpoint with the rows.
        let spec = self.spec;
        if spec.options.rows == RowsMode::Replace
            || overlap::is_log(spec)
            || Store::of(&spec.to).is_some_and(Store::has_files)
        {
            return Ok(None);
        }

        if checkpoint.is_none() {
            let records_masks =
                spec.options.rows == RowsMode::Merge && !spec.options.transforms.mask.is_empty();
            *checkpoint = Checkpoint::read_if_permitted(destination, records_masks)?;
        }
        let Some(checkpoint) = checkpoint else { return Ok(None) };

        let announcement = Announcement::make(spec, destination, checkpoint, None)?;
        clear_text::forget_unmasked(self, checkpoint);
        checkpoint.commit_ended_claims(destination)?;
        Ok(announcement)
    }

    /// Completes [`Load::announce`] once the rows are written, and fails if a masked column has clear text.
    pub(super) fn settle(
        &self,
        destination: &mut dyn Destination,
        mut checkpoint: Option<&mut Checkpoint>,
        announcement: Option<Announcement>,
        summary: &Summary,
    ) -> Result<(), Error> {
        if let Some((announcement, checkpoint)) = announcement.zip(checkpoint.as_deref_mut()) {
            announcement.settle(destination, checkpoint, summary.rows.unwrap_or_default())?;
        }
        clear_text::ensure_none(self, destination, checkpoint, summary)
    }

    /// Imports the rows, and compares their number with the source's own count.
    pub(super) fn write(&mut self, destination: &mut dyn Destination) -> Result<Summary, Error> {
        self.write_observed(destination, &mut |_| {})
    }

    /// Like [`Load::write`], and passes each converted row of a stream or an incremental load to `observe`.
    fn write_observed(
        &mut self,
        destination: &mut dyn Destination,
        observe: &mut dyn FnMut(&Row),
    ) -> Result<Summary, Error> {
        let expected = self.source.expected_rows()?;
        let mut hashes: BTreeMap<usize, u64> =
            clear_text::masked_positions(self).into_iter().map(|position| (position, 0)).collect();
        let summary = self.write_with(destination, self.import(), Extent::Whole, &mut |row| {
            for (position, count) in &mut hashes {
                *count += u64::from(row[*position].as_deref().is_some_and(|value| !value.is_empty()));
            }
            observe(row);
        })?;
        self.hashes = hashes;

        let written = summary.rows.unwrap_or_default();
        self.spec.refuse_empty(written)?;
        self.source.check_rows(expected, written + summary.rejected_rows)?;
        Ok(summary)
    }

    /// Replaces the rows of a staging table with those of the selected split, which may be empty.
    pub(super) fn write_split(&mut self, staging: &mut dyn SqlTable) -> Result<Summary, Error> {
        self.write_with(
            staging,
            Import { rows: RowsMode::Replace, ..self.import() },
            Extent::Split,
            &mut |_| {},
        )
    }

    /// Like [`Load::write`], for `rows` rows that are already in staging tables.
    pub(super) fn write_staged(
        &mut self,
        table: &mut dyn SqlTable,
        staged: &[String],
        rows: u64,
    ) -> Result<Summary, Error> {
        self.spec.refuse_empty(rows)?;
        debug!(rows, "importing the staged rows");
        ensure_stored(self.spec, table.import_staged(staged, &mut self.import())?, rows)?;
        Ok(Summary { rows: Some(rows), ..Summary::default() })
    }

    /// If the spec asks for it, fails unless the destination has all rows of the source but the rejected ones.
    pub(super) fn read_back(
        &mut self,
        destination: &mut dyn Destination,
        summary: &mut Summary,
    ) -> Result<(), Error> {
        if self.spec.options.verify == Verify::ReadBack {
            debug!("reading the rows back");
            let difference = verify::compare(self, destination, &[])?;
            verify::ensure_match(self.spec, &difference, summary.rejected_rows)?;
            summary.is_verified = true;
            summary.data_version = difference.data_version;
        }
        Ok(())
    }

    pub(super) fn import(&self) -> Import {
        let columns = self.mapping.written_columns();
        let mut rejected = RejectedRows::of(self.spec);
        rejected.set_columns(&column::names(&columns));

        let options = &self.spec.options;
        let rounded = self.mapping.written_pairs().filter(|(from, to)| {
            let cast = options.cast(&to.name).or(options.cast(&from.name));
            cast.is_some_and(|cast| cast.excess == Some(Excess::Round))
        });
        Import {
            rows: options.rows,
            columns,
            rounded: rounded.map(|(_, to)| to.name.clone()).collect(),
            deletions: Deletions::default(),
            stream: self.spec.batch.as_ref().map(|batch| batch.id.clone()),
            origin: self.source.origin.clone(),
            rejected,
            report: self.spec.report.clone(),
        }
    }

    /// Imports the rows, and checks that each of them was either stored or rejected.
    fn write_with(
        &mut self,
        destination: &mut dyn Destination,
        mut import: Import,
        extent: Extent,
        observe: &mut dyn FnMut(&Row),
    ) -> Result<Summary, Error> {
        let spec = self.spec;
        let is_part = extent == Extent::Split;
        // If no value needs converting and no row may be skipped, the rows can pass from one database to the
        // other in its binary format, without being parsed.
        let is_unparsed =
            spec.options.bad_rows == 0 && self.mapping.is_identity() && self.source.has_binary();

        debug!(is_part, "importing rows");
        let mut sent = 0;
        let mut written = 0;
        if let Some(table) = destination.read_back().table().and_then(Table::as_binary)
            && is_unparsed
        {
            sent = self.source.with_binary(&import.columns, |from| {
                table.import_binary(from, &import).map(|count| written = count)
            })?;
        } else {
            import.deletions = deletions::collect(self, import.rejected.clone())?;
            written = self.with_rows(Purpose::Write, import.rejected.clone(), |next| {
                let mut counted = || -> Result<Option<Row>, Error> {
                    let row = next()?;
                    if let Some(row) = &row {
                        sent += 1;
                        observe(row);
                    }
                    // If the source ends without a row, fail from within the import. Afterwards would be too
                    // late for a store without transactions, which would already have deleted its old rows.
                    if !is_part {
                        spec.refuse_empty(sent)?;
                    }
                    Ok(row)
                };
                destination.import(&mut counted, &mut import)
            })?;
        }

        debug!(sent, written, "imported rows");
        ensure_stored(spec, written, sent - import.rejected.count)?;
        import.rejected.report(&spec.report);

        Ok(Summary {
            files: self.source.files(),
            bytes: self.source.bytes,
            copied: u64::from(written > 0),
            rows: Some(written),
            rejected_rows: import.rejected.total(),
            ..Summary::default()
        })
    }

    /// Passes the rows that fit the destination's columns to `consume`, and the others to `rejected`.
    pub(super) fn with_rows<T>(
        &mut self,
        purpose: Purpose,
        mut rejected: RejectedRows,
        consume: impl FnOnce(&mut Rows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Load { spec, source, mapping, .. } = self;
        let origin = source.origin.clone();
        mapping.reset();

        source.with_rows(rejected.clone(), |next| {
            consume(&mut || {
                while let Some(row) = next()? {
                    match mapping.convert(row, purpose) {
                        Ok(row) => return Ok(Some(row)),
                        Err(bad) => rejected.skip(&bad.row, &format!("{} ({origin})", bad.reason))?,
                    }
                }

                // Report altered values as soon as the source ends, while the import is still running. A
                // store that cannot roll back can then fail an `exact` transfer before it writes.
                if spec.options.exact {
                    mapping.report(&spec.report);
                }
                Ok(None)
            })
        })
    }

    /// Returns what casts and lookups have counted in the rows that were read last.
    pub(super) fn counters(&mut self) -> impl Iterator<Item = &mut u64> {
        self.mapping.counters().chain(self.source.transformer.counters())
    }

    /// Reports what casts and lookups have counted, and fails if the spec is `exact` and the copy is not.
    pub(super) fn report(&self) -> Result<(), Error> {
        self.mapping.report(&self.spec.report);
        self.source.transformer.report();
        self.spec.report.ensure_exact()
    }
}

fn ensure_stored(spec: &TransferSpec, stored: u64, sent: u64) -> Result<(), Error> {
    if stored == sent {
        return Ok(());
    }
    let cause = format!("it stored {stored} of {sent} rows; look for a trigger or rule that drops rows");
    Err(Error::new(Kind::Rejected, format!("cannot write to {}: {cause}", spec.to)))
}
