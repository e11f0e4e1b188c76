//! Incremental loads (`newer_by`): which rows to read, and how to detect that this missed some.
//!
//! The watermark is the newest value that a load has read and that was not in the future on the source's clock.
//! The next load reads from there, minus the lookback. A load that rejects rows does not advance the watermark, so
//! every later load tries them again, and reports those that are still rejected.

use berth_transfer_spec::cast::Excess;

use super::source::TableSource;
use super::transform::Mask;
use super::validity;
use crate::error::Error;
use crate::spec::options::{Lookback, Options, Verify};
use crate::spec::{Connection, TransferSpec};
use crate::table::column::{Column, Kind};
use crate::table::rows::Row;
use crate::table::value::number::Decimal;
use crate::table::value::time::{self, Moment};
use crate::table::{Clock, SqlTable, Watermark};

/// The default lookbacks, for transactions that commit some time after they chose their values.
const TIMESTAMP_LOOKBACK: i128 = 600 * time::SECOND;
const DATE_LOOKBACK: i128 = time::DAY;
const NUMBER_LOOKBACK: i128 = 10_000;

/// The range of the `newer_by` column that a load reads. A position is a number, or nanoseconds since 1970.
#[derive(Debug)]
pub(super) struct Window {
    /// The index of the column in the source.
    index: usize,
    kind: Kind,
    lookback: i128,
    /// The watermark that the read starts from.
    previous: Option<i128>,
    /// The highest position that can become the watermark.
    limit: i128,
    newest: Option<i128>,
    /// The highest position below `newest`.
    second: Option<i128>,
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
            second: None,
        }))
    }

    /// Sets the watermark for the next read. Without one, all rows are read.
    pub(super) fn resume(&mut self, watermark: Option<&str>) {
        self.previous = watermark.and_then(|text| self.parse(text));
    }

    /// Starts a read at this time on the source's clock, and returns the lowest value to read.
    pub(super) fn start(&mut self, now: Clock) -> Option<String> {
        (self.newest, self.second) = (None, None);
        self.limit = match self.kind {
            kind if kind.is_number() => i128::MAX,
            Kind::TimestampTz(_) => i128::from(now.utc_micros) * 1000,
            // A column without a zone may hold either time.
            _ => i128::from(now.utc_micros.min(now.local_micros)) * 1000,
        };
        // A fraction was cut off, which raises a negative number.
        let rounding = i128::from(matches!(self.kind, Kind::Decimal(_) | Kind::Float(_)));
        self.format(self.previous?.min(self.limit).saturating_sub(self.lookback + rounding))
    }

    pub(super) fn observe(&mut self, row: &Row) {
        let position = row[self.index].as_deref().and_then(|text| self.parse(text));
        let position = position.filter(|position| *position <= self.limit);
        if position != self.newest {
            self.second = self.second.max(position.min(self.newest));
            self.newest = self.newest.max(position);
        }
    }

    /// Returns the watermark after a read. It is empty if no row had a usable value.
    pub(super) fn watermark(&self) -> String {
        // No clock bounds a number, so one that is far above all others is passed over.
        let is_far_below = |other: &i128| {
            let threshold = other.saturating_add(NUMBER_LOOKBACK.max(*other));
            self.kind.is_number() && *other > 0 && self.newest > Some(threshold)
        };
        let position = self.second.or(self.previous).filter(is_far_below).or(self.newest);
        position.and_then(|position| self.format(position)).unwrap_or_default()
    }

    /// Returns `true` if the read found no row as new as its watermark, as after the source was restored.
    pub(super) fn has_regressed(&self) -> bool {
        self.newest < self.previous
    }

    fn parse(&self, text: &str) -> Option<i128> {
        if self.kind.is_number() {
            Decimal::parse(text)?.reduce(0, Excess::Truncate).to_integer()
        } else {
            Moment::parse(text).map(Moment::utc)
        }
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

/// Identifies a load by everything that decides which rows and values it writes to these `columns`. When any of
/// that changes, the load has no watermark and reads all rows again.
pub(super) fn load_id(spec: &TransferSpec, columns: &[Column]) -> Result<String, Error> {
    let Options { query, newer_by, transforms, casts, row_security, .. } = &spec.options;
    let (scheme, rest) = spec.from.split_once("://").unwrap_or_default();
    let connection = Connection::read(&spec.dir, rest.split('/').next().unwrap_or_default(), scheme)?;
    let source = (&spec.from, connection.require("endpoint").ok(), query, newer_by, row_security);
    let key = Mask::load(spec)?.map(|mask| mask.hash(&spec.from));
    // A wider type can hold what a cast has rounded or cut off.
    let columns: Vec<_> = columns.iter().map(|column| (&column.name, &column.native_type)).collect();
    // The values of `add` are left out, because they often name the run.
    let values = (&transforms.lookups, &transforms.mask, key, &transforms.rename, casts, columns);
    Ok(blake3::hash(format!("{source:?} {values:?}").as_bytes()).to_hex()[..32].to_owned())
}

/// The watermark of one load into an SQL table, with the row counts that show whether it can be trusted.
pub(super) struct Checkpoint {
    /// The record to store, without its value and counts.
    next: Watermark,
    /// The previous record, unless this load reads all rows.
    previous: Option<Watermark>,
    /// Number of rows in the destination before the load. `None` with `verify: none`, which counts nothing.
    rows_before: Option<u64>,
    /// Number of rows in the source, or 0 with `verify: none`.
    source_rows: u64,
}

impl Checkpoint {
    /// Reads the load's watermark, and makes `source` start there. `columns` are those that the load writes.
    pub(super) fn resume(
        spec: &TransferSpec,
        source: &mut TableSource<'_>,
        table: &mut dyn SqlTable,
        columns: &[Column],
    ) -> Result<Checkpoint, Error> {
        let (load_id, incarnation) = (load_id(spec, columns)?, table.incarnation()?);
        let rows_before = (spec.options.verify != Verify::None).then(|| table.count()).transpose()?;
        let stored = validity::watermarks(table, rows_before)?;
        let previous =
            stored.into_iter().find(|watermark| watermark.load_id == load_id && !watermark.value.is_empty());
        source.resume(previous.as_ref().map(|watermark| watermark.value.as_str()));
        let source_rows = if rows_before.is_some() { source.count()? } else { 0 };
        let source = spec.from.clone();
        let next = Watermark {
            load_id,
            source,
            value: String::new(),
            incarnation,
            source_rows: 0,
            destination_rows: 0,
        };
        Ok(Checkpoint { next, previous, rows_before, source_rows })
    }

    /// Returns `true` if the load did not read all rows.
    pub(super) fn is_partial(&self) -> bool {
        self.previous.is_some()
    }

    /// Notes the result of the uncommitted load, and returns why it must have missed rows, if it must have.
    pub(super) fn record(
        &mut self,
        window: &Window,
        table: &mut dyn SqlTable,
        rejected: u64,
    ) -> Result<Option<&'static str>, Error> {
        self.next.value = if rejected == 0 {
            window.watermark()
        } else {
            self.previous.as_ref().map(|previous| previous.value.clone()).unwrap_or_default()
        };
        // The next load counts the rejected rows as new, so that they cannot hide as many late rows.
        self.next.source_rows = self.source_rows.saturating_sub(rejected);
        self.next.destination_rows = if self.rows_before.is_some() { table.count()? } else { 0 };
        let Some(previous) = &self.previous else { return Ok(None) };
        let added = self.next.destination_rows.saturating_sub(self.rows_before.unwrap_or_default());
        Ok(if window.has_regressed() {
            Some("the source no longer has its newest rows")
        } else if self.source_rows.saturating_sub(previous.source_rows) > added + rejected {
            Some("the source has new rows that are older than the lookback")
        } else {
            None
        })
    }

    /// Notes that the load starts again, with all rows.
    pub(super) fn restart(&mut self) {
        self.previous = None;
    }

    /// Stores the watermark in the load's transaction.
    pub(super) fn save(&self, table: &mut dyn SqlTable) -> Result<(), Error> {
        table.save_watermark(&self.next)
    }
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
            (Kind::Int(8), Some("5"), ["999999", "10"], Some("5")),
            (Kind::Float(8), Some("0"), ["-1.5", "NaN"], Some("-2")),
        ] {
            let options = Options::parse(
                [("newer_by", "at")].into_iter().chain(lookback.map(|text| ("lookback", text))),
            );
            let mut window =
                Window::new(&options.unwrap(), &[Column { kind, ..Column::text("at") }]).unwrap().unwrap();
            assert_eq!(window.start(now), None);
            values.iter().for_each(|value| window.observe(&vec![Some((*value).to_owned())]));
            window.resume(Some(&window.watermark()));
            assert_eq!(window.start(now).as_deref(), start, "{values:?}");
        }
    }
}
