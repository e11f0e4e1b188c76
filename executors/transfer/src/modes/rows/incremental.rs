//! Incremental loads (`newer_by`): which rows to read, and how to detect that this missed some.
//!
//! The *watermark* is the highest value of the `newer_by` column that a load has read, ignoring times in the
//! future on the source's clock. It is stored at the destination. The next load reads from the watermark
//! minus the *lookback*, to catch transactions that committed late: with a watermark of 12:00 and a lookback
//! of 10 minutes, it starts at 11:50. A load that rejects rows does not advance the watermark, so every later
//! load tries them again.
//!
//! A row that arrives with an even older value would be missed. The load detects that, and then merges all rows again.
//!
//! It stores a checksum of the key and the value of all rows with the watermark. The next load asks the
//! source for the checksum of the rows that it does not read, and adds that of the destination's versions of the rows
//! that it does read. Inserts and updates within the range leave the total unchanged. Anything else changes it.
//! After it has read all rows again, a load makes the next load's comparison itself. If even that fails, reading all
//! rows once more would not help, so later loads do without the checksum.
//!
//! Where that is not possible, only row counts remain. They show late inserts, but no updates:
//!
//! 1. The load has skipped more rows than expected. Say that the last load saw 1,000 rows, 990 of them before
//!    11:50. If the source now has 1,021 rows and 30 are read, then 991 were skipped, so one arrived late.
//! 2. The source has grown by more rows than the destination.
//!
//! Both are needed. An update that moves an old row into the range hides a late row from the first check, and
//! another writer to the destination hides it from the second.
//!
//! A load that passes its check has replaced only its own rows. For the other loads, see [`overlap`].
//!
//! `Window` tracks the values during one read, and `Increment` handles the stored watermark and the checks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::load::Load;
use super::overlap::{self, Announcement, KeySample};
use super::tally::{Stored, Tally, Versions};
use super::transform::Mask;
use super::{clear_text, verify};
use crate::canonical::Canonical as _;
use crate::copy::Summary;
use crate::error::{self, Error};
use crate::spec::options::{Lookback, Options, Verify};
use crate::spec::{Connection, TransferSpec};
use crate::table::checkpoint::{self, Checkpoint, Overwrite, Watermark};
use crate::table::column::{Column, Kind};
use crate::table::rows::Row;
use crate::table::value::number::Decimal;
use crate::table::value::time::{self, Moment};
use crate::table::{Clock, Destination, Since};
use crate::task::progress;

/// The default lookbacks, for transactions that commit some time after they chose their values.
const TIMESTAMP_LOOKBACK: i128 = 600 * time::SECOND;
const DATE_LOOKBACK: i128 = time::DAY;
const NUMBER_LOOKBACK: i128 = 10_000;
/// Number of different positions within the lookback that are counted. The rows at lower ones count as old.
const MAX_RECENT: usize = 100_000;
/// After a full read, the watermark goes back to the newest change only if later loads then read at most this many
/// more rows, or this share of all rows.
const REREAD_ROWS: u64 = 10;
const REREAD_PERCENT: u64 = 10;
const NANOS_PER_MICRO: i128 = 1000;

/// The range of the `newer_by` column that a load reads. A position is a number, or nanoseconds since 1970.
#[derive(Debug, Clone)]
pub(super) struct Window {
    /// The index of the column in the source.
    index: usize,
    kind: Kind,
    lookback: i128,
    /// The watermark that the read starts from.
    previous: Option<i128>,
    /// The highest position that can become the watermark.
    limit: i128,
    /// The highest position read so far that does not exceed `limit`.
    newest: Option<i128>,
    /// The highest number that is known to come from a change, and not merely to be in the table.
    changed: Option<i128>,
    /// Number of rows that were read, and of those among them that are above `changed`.
    rows: u64,
    rows_above: u64,
    /// Number of rows at each of the highest positions. Rows with NULL, which every load reads, are at `i128::MAX`.
    recent: BTreeMap<i128, u64>,
    /// If set, a read yields only the rows up to this position.
    until: Option<i128>,
    /// Receives the untransformed key of each row.
    pub(super) source_key: SourceKey,
}

/// The source's own values of the columns that the key of the row read last is derived from. Clones follow the same
/// reader.
#[derive(Debug, Clone, Default)]
pub(super) struct SourceKey {
    indexes: Vec<usize>,
    values: Rc<RefCell<Row>>,
}

impl SourceKey {
    pub(super) fn new(indexes: Vec<usize>) -> SourceKey {
        SourceKey { indexes, values: Rc::default() }
    }

    pub(super) fn take(&self) -> Row {
        self.values.take()
    }

    fn set(&self, row: &Row) {
        self.values.replace(self.indexes.iter().map(|index| row[*index].clone()).collect());
    }
}

impl Window {
    /// Returns `None` if the load is not incremental.
    ///
    /// # Errors
    /// Returns an error if the column does not exist, has no usable order, or does not fit the `lookback`.
    pub(super) fn new(options: &Options, columns: &[Column]) -> Result<Option<Window>, Error> {
        let Some(name) = &options.newer_by else { return Ok(None) };
        let invalid = |cause: &str| Error::invalid(format!("cannot use `{name}` for `newer_by`: {cause}"));
        let index = columns.iter().position(|column| column.name == *name);
        let index = index.ok_or_else(|| invalid("the source has no such column"))?;
        let kind = columns[index].kind;
        if !kind.is_number() && !kind.is_time() && kind != Kind::Date {
            return Err(invalid("it is not a date, timestamp or number; convert it in a `query`"));
        }

        let lookback = match (options.lookback, kind.is_number()) {
            (None, true) => NUMBER_LOOKBACK,
            (None, false) if kind == Kind::Date => DATE_LOOKBACK,
            (None, false) => TIMESTAMP_LOOKBACK,
            (Some(Lookback::Number(0)), _) => 0,
            (Some(Lookback::Number(number)), true) => number.into(),
            (Some(Lookback::Duration(duration)), false) => i128::from(duration.as_secs()) * time::SECOND,
            (Some(_), true) => {
                return Err(invalid("it is a number, so `lookback` must be a number in its unit"));
            }
            (Some(_), false) => {
                return Err(invalid("it is a time, so `lookback` needs a unit, as in 10m or 3d"));
            }
        };

        Ok(Some(Window {
            index,
            kind,
            lookback,
            previous: None,
            limit: i128::MAX,
            newest: None,
            changed: None,
            rows: 0,
            rows_above: 0,
            recent: BTreeMap::new(),
            until: None,
            source_key: SourceKey::default(),
        }))
    }

    /// Sets the watermark for the next read. Without one, all rows are read.
    pub(super) fn resume(&mut self, watermark: Option<&str>) {
        self.previous = watermark.and_then(|text| self.parse(text));
    }

    /// Starts a read at this time on the source's clock, and returns the lowest value to read.
    pub(super) fn start(&mut self, now: Clock) -> Option<String> {
        self.newest = None;
        self.rows = 0;
        self.rows_above = 0;
        self.recent.clear();
        self.limit = match self.kind {
            kind if kind.is_number() => i128::MAX,
            Kind::TimestampTz(_) => i128::from(now.utc_micros) * NANOS_PER_MICRO,
            // A column without a zone may hold either time.
            _ => i128::from(now.utc_micros.min(now.local_micros)) * NANOS_PER_MICRO,
        };
        self.bound()
    }

    /// Returns the lowest value to read, or `None` to read all rows.
    pub(super) fn bound(&self) -> Option<String> {
        // Positions are integers. Truncation raises a negative value, such as -2.5 to -2, so start one lower
        // for types with fractions.
        let rounding = i128::from(matches!(self.kind, Kind::Decimal(_) | Kind::Float(_)));
        self.format(self.previous?.saturating_sub(self.lookback + rounding))
    }

    /// Returns `true` if the next read starts at a watermark.
    pub(super) fn is_partial(&self) -> bool {
        self.previous.is_some()
    }

    /// Returns the window of the rows that earlier loads have written, and that have not changed since.
    fn loaded(&self) -> Window {
        Window { previous: None, until: self.previous, ..self.clone() }
    }

    /// Records the position of a row that was read. Returns `false` if the row is not wanted.
    pub(super) fn admit(&mut self, row: &Row) -> bool {
        let position = row[self.index].as_deref().and_then(|text| self.parse(text));
        if let Some(until) = self.until {
            return position.is_some_and(|position| position <= until);
        }

        self.source_key.set(row);
        let counted_at = if row[self.index].is_none() { Some(i128::MAX) } else { position };
        self.count_recent(counted_at);
        self.rows += 1;
        self.rows_above += u64::from(position > self.changed);

        // A value in the future must not become the watermark.
        self.newest = self.newest.max(position.filter(|position| *position <= self.limit));
        true
    }

    /// Counts a row if the next load may read it again, and forgets the lowest position once that is too old.
    fn count_recent(&mut self, position: Option<i128>) {
        let floor = self.newest.map_or(i128::MIN, |newest| newest.saturating_sub(self.lookback));
        if let Some(position) = position
            && position >= floor
        {
            *self.recent.entry(position).or_default() += 1;
        }

        if self.recent.len() > MAX_RECENT || self.recent.keys().next().is_some_and(|lowest| *lowest < floor) {
            self.recent.pop_first();
        }
    }

    /// Returns the watermark after a read. It is empty if no row had a usable value.
    pub(super) fn watermark(&self) -> String {
        let position = if self.can_follow_changes() { self.changed.or(self.newest) } else { self.newest };
        position.and_then(|position| self.format(position)).unwrap_or_default()
    }

    /// Returns `false` if going back to the newest change would make later loads read too many rows again.
    fn can_follow_changes(&self) -> bool {
        self.is_partial() || self.rows_above <= REREAD_ROWS.max(self.rows * REREAD_PERCENT / 100)
    }

    /// Returns a lower bound on how many of the rows just read the next load will read again, if it resumes
    /// from `watermark`.
    fn overlap(&self, watermark: &str) -> u64 {
        let start =
            self.parse(watermark).map_or(i128::MIN, |position| position.saturating_sub(self.lookback));
        self.recent.range(start..).map(|(_, rows)| rows).sum()
    }

    /// Returns `true` if the read found no row as new as its watermark, as after the source was restored.
    pub(super) fn has_regressed(&self) -> bool {
        self.newest < self.previous
    }

    fn parse(&self, text: &str) -> Option<i128> {
        if self.kind.is_number() { parse_number(text) } else { Moment::parse(text).map(Moment::utc) }
    }

    fn format(&self, position: i128) -> Option<String> {
        match self.kind {
            Kind::Date => time::format_date(position),
            Kind::DateTime(_) => time::format_timestamp(position),
            Kind::TimestampTz(_) => time::format_timestamp(position).map(|text| text + "+00"),
            _ => Some(position.to_string()),
        }
    }
}

fn parse_number(text: &str) -> Option<i128> {
    Decimal::parse(text)?.to_fixed_point(0)
}

/// Identifies a load by everything that decides which rows and values it writes. When any of
/// that changes, the load has no watermark and reads all rows again.
pub(super) fn watermark_id(spec: &TransferSpec) -> Result<String, Error> {
    let Options { transforms, run_values, .. } = &spec.options;
    let id = load_id(spec)?;
    if transforms.add.is_empty() {
        return Ok(id);
    }

    // A row keeps the values that name the run which has loaded it.
    let added = transforms.add.iter().map(|(name, value)| (name, run_values.get(name).unwrap_or(value)));
    Ok(checkpoint::id(&(id, added.collect::<BTreeMap<_, _>>())))
}

/// Returns a digest of the source and of the options that decide its rows' values, other than `add`.
pub(super) fn load_id(spec: &TransferSpec) -> Result<String, Error> {
    let Options { query, newer_by, transforms, casts, row_security, .. } = &spec.options;
    let (scheme, rest) = spec.from.split_once("://").unwrap_or_default();
    let connection = Connection::read(&spec.dir, rest.split('/').next().unwrap_or_default(), scheme)?;
    let source = (&spec.from, connection.require("endpoint").ok(), query, newer_by, row_security);

    let key = Mask::load(spec)?.map(|mask| mask.hash(&spec.from));
    let values = (
        &transforms.extract,
        &transforms.lookups,
        &transforms.mask,
        key,
        &transforms.rename,
        &transforms.drop,
        casts,
    );
    Ok(checkpoint::id(&format!("{} {}", source.canonical(), values.canonical())))
}

/// How a load finds the updates that are older than its lookback.
enum Audit {
    /// It cannot, for this reason.
    Impossible(&'static str),
    Checksum {
        versions: Box<Versions>,
        /// The checksum of the rows that the load does not read.
        unread: u64,
        written: Tally,
    },
}

/// The watermark of one load, with the checksum and row counts that show whether it can be trusted. With
/// `verify: none`, nothing is counted, and all counts are 0.
pub(super) struct Increment<'a> {
    options: &'a Options,
    id: String,
    /// The stored watermark, unless this load reads all rows.
    previous: Option<Watermark>,
    next: Watermark,
    /// Number of rows in the destination before the load, if it is counted.
    rows_before: Option<u64>,
    /// `None` until the source is open.
    audit: Option<Audit>,
    /// The watermark that has turned out to miss rows.
    abandoned: Option<Watermark>,
    /// Another load may have replaced some of the rows up to the watermark.
    is_contested: bool,
    announcement: Option<Announcement>,
    keys: KeySample,
}

impl<'a> Increment<'a> {
    pub(super) fn new(
        spec: &'a TransferSpec,
        destination: &mut dyn Destination,
        checkpoint: &mut Checkpoint,
    ) -> Result<Increment<'a>, Error> {
        let options = &spec.options;
        let stored = checkpoint.all::<Watermark>()?;

        let rows_before = if options.verify == Verify::None || overlap::is_log(spec) {
            None
        } else if stored.is_empty() {
            Some(0)
        } else {
            Some(destination.count()?)
        };

        if let Some(rows) = rows_before {
            overlap::end_if_shrunk(checkpoint, rows)?;
        }

        let id = watermark_id(spec)?;
        let next =
            Watermark { source: spec.from.clone(), rows: overlap::rows_id(spec), ..Watermark::default() };
        let previous = checkpoint.get::<Watermark>(&id)?.filter(|watermark| !watermark.value.is_empty());

        let overwrite = checkpoint.get::<Overwrite>(Overwrite::ID)?;
        let is_contested = !overlap::is_log(spec)
            && previous.as_ref().is_some_and(|previous| {
                previous.overwrite != overwrite || (previous.keys.is_none() && stored.len() > 1)
            });

        Ok(Increment {
            options,
            id,
            previous,
            next,
            rows_before,
            audit: None,
            abandoned: None,
            is_contested,
            announcement: None,
            keys: KeySample::default(),
        })
    }

    pub(super) fn is_partial(&self) -> bool {
        self.previous.is_some()
    }

    /// Makes the load read all rows.
    pub(super) fn restart(&mut self) {
        self.abandoned = self.previous.take();
    }

    /// Returns a lower bound on the `newer_by` values that will be read, or `None` if all rows are needed.
    ///
    /// This is called before the source is opened, so the column's type is deduced from the watermark's text.
    pub(super) fn since(&self) -> Option<Since> {
        // These compare all rows.
        if self.options.verify == Verify::ReadBack || self.is_contested {
            return None;
        }

        let watermark = &self.previous.as_ref()?.value;
        let kind = match Moment::parse(watermark) {
            None => Kind::Decimal(None),
            Some(moment) if moment.has_offset() => Kind::TimestampTz(9),
            Some(_) if watermark.contains(':') => Kind::DateTime(9),
            Some(_) => Kind::Date,
        };

        let column = self.options.newer_by.clone()?;
        let mut window = Window::new(self.options, &[Column { kind, ..Column::text(&column) }]).ok()??;
        window.resume(Some(watermark));
        Some(Since { column, value: window.bound()? })
    }

    /// Makes the source start at the watermark, and counts its rows. Returns `false` if the columns have
    /// changed since the watermark was stored, in which case the caller must read all rows.
    pub(super) fn resume(
        &mut self,
        load: &mut Load<'_>,
        destination: &mut dyn Destination,
    ) -> Result<bool, Error> {
        // A change of columns invalidates the watermark: old rows need values for a new column too, and a
        // wider type can hold what a cast has cut off. Between two stores of documents, however, the columns
        // vary with the documents that happen to be read, so they are not compared.
        let has_schema = destination.layout()?.has_schema();
        let columns = load.mapping.columns();
        let mut types = BTreeMap::new();
        if has_schema || !load.source.has_fields() {
            for column in columns.iter() {
                types.insert(&column.name, &column.native_type);
            }
        }
        self.next.columns = checkpoint::id(&types);

        if let Some(previous) = &self.previous
            && let Some(window) = &mut load.source.window
        {
            window.resume(Some(&previous.value));
            if previous.columns != self.next.columns || !window.is_partial() {
                return Ok(false);
            }
        }

        if self.options.verify != Verify::None {
            self.next.source_rows = load.source.count()?;
        }
        Ok(true)
    }

    /// Compares checksums before the rows are written. Returns a reason if the load must read all rows.
    pub(super) fn audit(
        &mut self,
        load: &mut Load<'_>,
        destination: &mut dyn Destination,
    ) -> Result<Option<&'static str>, Error> {
        self.next.is_incomparable = self.previous.as_ref().is_some_and(|previous| previous.is_incomparable);
        let versions = match self.plan_audit(load, destination) {
            Ok(versions) => Box::new(versions),
            Err(reason) => {
                self.audit = Some(Audit::Impossible(reason));
                return Ok(None);
            }
        };

        if self.previous.as_ref().is_some_and(|previous| previous.checksum.is_none()) {
            return Ok(Some("the previous load has stored no checksum"));
        }

        let is_number = versions.terms.value.kind.is_number();
        let may_keep_watermark = is_number || self.options.bad_rows > 0;
        let needs_lookup = self.previous.is_some() || (may_keep_watermark && self.abandoned.is_some());
        let stored = if needs_lookup { find_stored(&versions, load, destination)? } else { None };
        if needs_lookup && stored.is_none() {
            // To keep the old watermark, the load would repeat that lookup, which would then abort its transaction.
            self.abandoned = None;
        }

        let unread = load.source.checksum_of_unread(&versions.terms)?;
        if let Some(previous) = &self.previous {
            let Some(stored) = &stored else { return Ok(Some("the destination refuses a key")) };
            if Some(stored.checksum.wrapping_add(unread)) != previous.checksum {
                return Ok(Some("rows that are older than the lookback have changed or were deleted"));
            }
        }

        // No clock shows that a number is too large. If such a number stayed the watermark, every later update would
        // be below it and cause a full read. So the watermark follows the rows that change.
        if is_number
            && let Some(stored) = stored
            && let Some(window) = &mut load.source.window
        {
            window.changed = match (window.previous, stored.newest_change) {
                // Only a load of all rows can take the watermark back.
                (Some(previous), change) => Some(change.map_or(previous, |change| change.max(previous))),
                (None, Some(change)) => Some(change),
                (None, None) => self.abandoned.as_ref().and_then(|watermark| parse_number(&watermark.value)),
            };
        }

        self.audit = Some(Audit::Checksum { versions, unread, written: Tally::default() });
        Ok(None)
    }

    /// Returns `true` if another load has changed some of the rows that earlier runs of this one have written.
    pub(super) fn is_overwritten(
        &self,
        load: &mut Load<'_>,
        destination: &mut dyn Destination,
    ) -> Result<bool, Error> {
        if !self.is_contested || !self.is_partial() {
            return Ok(false);
        }

        progress::warn("comparing the older rows, because another load has written to the destination");
        let of_run =
            load.mapping.written_pairs().filter(|(from, _)| self.options.run_values.contains_key(&from.name));
        let of_run: Vec<String> = of_run.map(|(_, to)| to.name.clone()).collect();

        let loaded = load.source.window.as_ref().map(Window::loaded);
        let window = std::mem::replace(&mut load.source.window, loaded);
        let difference = verify::compare(load, destination, &of_run);
        load.source.window = window;

        match difference {
            // The destination cannot be read, or not in this load's types.
            Err(Error {
                kind: error::Kind::AccessDenied | error::Kind::Invalid | error::Kind::Rejected,
                ..
            }) => Ok(true),
            difference => Ok(difference?.missing > 0),
        }
    }

    /// Updates what the checkpoint says about the rows of other loads, before this one writes.
    pub(super) fn begin_writing(
        &mut self,
        load: &Load<'_>,
        destination: &mut dyn Destination,
        checkpoint: &mut Checkpoint,
    ) -> Result<(), Error> {
        if !self.is_partial() {
            self.announcement = Announcement::make(load.spec, destination, checkpoint, Some(&self.id))?;
        }

        let hashes = self.previous.as_ref().and_then(|previous| previous.keys.clone()).unwrap_or_default();
        self.keys = KeySample::new(load.mapping.written_pairs().map(|(_, to)| to), hashes);
        self.next.unmasked = Some(clear_text::unmasked_columns(load));

        clear_text::forget_unmasked(load, checkpoint);
        checkpoint.commit_ended_claims(destination)
    }

    /// Returns the values that a checksum can cover, or why there are none.
    fn plan_audit(
        &self,
        load: &mut Load<'_>,
        destination: &mut dyn Destination,
    ) -> Result<Versions, &'static str> {
        if self.options.verify == Verify::None {
            return Err("`verify` is `none`");
        }
        if !load.source.has_checksums() {
            return Err("this kind of source computes no checksums");
        }
        if destination.as_key_lookup().is_none() {
            return Err("rows cannot be looked up in this kind of destination");
        }
        if self.next.is_incomparable {
            return Err("the destination changes the column's values, or the stores disagree about one");
        }
        Versions::new(load).ok_or("the column's exact values are not copied")
    }

    /// Records a converted row that is being written.
    pub(super) fn observe(&mut self, row: &Row) {
        self.keys.add(row);
        if let Some(Audit::Checksum { versions, written, .. }) = &mut self.audit {
            written.add(versions, row);
        }
    }

    /// Computes the checksum that goes with the next watermark, after the rows were written.
    fn finish_audit(
        &mut self,
        load: &mut Load<'_>,
        destination: &mut dyn Destination,
        rejected: u64,
    ) -> Result<(), Error> {
        let Some(Audit::Checksum { versions, unread, written }) = &self.audit else { return Ok(()) };
        let next = &mut self.next;

        if rejected == 0 {
            let Some(lookup) = destination.as_key_lookup() else { return Ok(()) };
            next.checksum = Some(unread.wrapping_add(written.checksum));
            next.is_incomparable = !versions.are_kept(written, lookup)?;
            if self.abandoned.is_some() && !next.is_incomparable {
                next.is_incomparable = rehearse(versions, &next.value, load, destination)? != next.checksum;
            }
            return Ok(());
        }

        // Of a rejected row, the destination has an earlier version or none. Other columns need all rows.
        let abandoned = self.abandoned.as_ref().filter(|abandoned| abandoned.columns == next.columns);
        if self.previous.is_none() && abandoned.is_none() {
            return Ok(());
        }
        let Some(stored) = find_stored(versions, load, destination)? else { return Ok(()) };
        next.checksum = Some(unread.wrapping_add(stored.checksum));

        // The old watermark is still good if the destination has every row below it.
        if let Some(abandoned) = abandoned
            && rehearse(versions, &abandoned.value, load, destination)? == next.checksum
        {
            next.value.clone_from(&abandoned.value);
        }
        Ok(())
    }

    /// Says what a load that has not read all rows may have missed.
    pub(super) fn report_limits(&self, spec: &TransferSpec) {
        let Some(Audit::Impossible(reason)) = &self.audit else { return };
        if !self.is_partial() || self.options.verify == Verify::ReadBack {
            return;
        }

        let column = self.options.newer_by.as_deref().unwrap_or_default();
        spec.report.notice(format_args!(
            "this load cannot see a change whose `{column}` is older than the lookback, because {reason}; schedule \
             a merge without `newer_by` too"
        ));
    }

    /// Computes the next watermark and its counts after the rows were written. Returns a reason if the load
    /// has missed rows and must be repeated in full.
    ///
    /// This also removes the source's window, so that a later verification reads all rows.
    pub(super) fn finish(
        &mut self,
        load: &mut Load<'_>,
        destination: &mut dyn Destination,
        summary: &Summary,
    ) -> Result<Option<&'static str>, Error> {
        let Some(window) = load.source.window.clone() else { return Ok(None) };
        let rejected = summary.rejected_rows;
        self.next.value = if rejected == 0 {
            window.watermark()
        } else {
            self.previous.as_ref().map(|previous| previous.value.clone()).unwrap_or_default()
        };
        self.finish_audit(load, destination, rejected)?;

        if window.changed.is_some() && !window.can_follow_changes() {
            let column = self.options.newer_by.as_deref().unwrap_or_default();
            progress::warn(&format!(
                "{} rows have a higher `{column}` than the newest change; if their values are wrong, correct them, \
                 or every load that finds a change reads all rows",
                window.rows_above
            ));
        }

        let source = &mut load.source;
        source.window = None;
        let Increment { previous, next, .. } = self;
        let source_rows = next.source_rows;
        let read = summary.rows.unwrap_or_default() + rejected;
        next.incarnation = checkpoint::incarnation(destination)?;

        let mut added = read;
        if let Some(before) = self.rows_before {
            destination.expose(self.options.rows)?;
            next.destination_rows = destination.count()?;
            added = next.destination_rows.saturating_sub(before);
        }

        if self.options.verify != Verify::None {
            // Determine how many of the source's rows this load has covered. Without a snapshot, it may have
            // read rows that arrived after the first count. Include those, but no more than a second count
            // confirms.
            let accounted_for = match previous.as_ref() {
                Some(previous) => previous.source_rows.saturating_add(added + rejected),
                None => read,
            };
            let seen =
                if accounted_for > source_rows { accounted_for.min(source.count()?) } else { source_rows };

            next.old_rows = seen.saturating_sub(window.overlap(&next.value));
            // Leave out the rejected rows. The next load reads them again and credits them to the
            // destination's growth, so they must appear as growth of the source too. Otherwise, each could
            // mask one late row.
            next.source_rows = seen.saturating_sub(rejected);
        }

        let Some(previous) = previous else { return Ok(None) };
        if matches!(self.audit, Some(Audit::Checksum { .. })) {
            return Ok(None);
        }
        if window.has_regressed() {
            return Ok(Some("the source no longer has its newest rows"));
        }

        let passed_over = source_rows.saturating_sub(read);
        let source_growth = source_rows.saturating_sub(previous.source_rows);
        if passed_over > previous.old_rows || source_growth > added + rejected {
            return Ok(Some("the source has new rows that are older than the lookback"));
        }
        Ok(None)
    }

    /// Returns the checkpoint to commit with the `written` rows.
    pub(super) fn save(
        &mut self,
        destination: &mut dyn Destination,
        checkpoint: &Checkpoint,
        written: u64,
    ) -> Result<Checkpoint, Error> {
        let mut checkpoint = checkpoint.clone();
        if let Some(announcement) = self.announcement.take() {
            announcement.settle(destination, &mut checkpoint, written)?;
        }

        self.next.overwrite = checkpoint.get(Overwrite::ID)?;
        self.next.keys = Some(std::mem::take(&mut self.keys.hashes));
        overlap::end_overlapping(&mut checkpoint, &self.next)?;
        checkpoint.put(&self.id, &self.next);
        Ok(checkpoint)
    }
}

/// Looks up the rows of the source's window. Returns `None` if the destination refuses a key; writing the rows shows
/// which one.
fn find_stored(
    versions: &Versions,
    load: &mut Load<'_>,
    destination: &mut dyn Destination,
) -> Result<Option<Stored>, Error> {
    let Some(lookup) = destination.as_key_lookup() else { return Ok(None) };
    match versions.find_stored(load, lookup, parse_number) {
        Err(error) if error.kind == error::Kind::Rejected => Ok(None),
        stored => stored.map(Some),
    }
}

/// Moves the source's window to `watermark`, and returns the total that a load from there finds if nothing changes.
fn rehearse(
    versions: &Versions,
    watermark: &str,
    load: &mut Load<'_>,
    destination: &mut dyn Destination,
) -> Result<Option<u64>, Error> {
    if let Some(window) = &mut load.source.window {
        window.resume(Some(watermark));
    }

    let unread = load.source.checksum_of_unread(&versions.terms)?;
    Ok(find_stored(versions, load, destination)?.map(|stored| stored.checksum.wrapping_add(unread)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_read_starts_a_lookback_before_the_newest_past_value() {
        let utc_micros = "2026-01-31T12:00:00Z".parse::<jiff::Timestamp>().unwrap().as_microsecond();
        let now = Clock { utc_micros, local_micros: utc_micros };
        for (kind, lookback, values, start) in [
            (
                Kind::TimestampTz(6),
                None,
                ["2026-01-31 11:00:00+00", "2062-01-01 00:00:00+00"],
                Some("2026-01-31 10:50:00+00"),
            ),
            (Kind::DateTime(6), Some("2h"), ["2026-01-31 11:00:00", "infinity"], Some("2026-01-31 09:00:00")),
            (Kind::Date, Some("1h"), ["2026-01-02", "0000-00-00"], Some("2026-01-01")),
            (Kind::Date, None, ["2026-02-01", "9999-12-31"], None),
            (Kind::Int(8), Some("5"), ["9", "10"], Some("5")),
            (Kind::Float(8), Some("0"), ["-1.5", "NaN"], Some("-2")),
        ] {
            let mut tree = serde_json::json!({ "rows": { "newer_by": "at" } });
            if let Some(lookback) = lookback {
                tree["rows"]["lookback"] = lookback.into();
            }
            let options = Options::from_tree(&serde_json::from_value(tree).unwrap());
            let mut window =
                Window::new(&options.unwrap(), &[Column { kind, ..Column::text("at") }]).unwrap().unwrap();
            assert_eq!(window.start(now), None);
            assert!(values.iter().all(|value| window.admit(&vec![Some((*value).to_owned())])));
            window.resume(Some(&window.watermark()));
            assert_eq!(window.start(now).as_deref(), start, "{values:?}");
        }
    }
}
