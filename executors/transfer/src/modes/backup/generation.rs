//! The identity of a generation, and the rules that order generations and select one for a restore.
//!
//! A *generation* is the result of one backup, and its `Trailer` holds its metadata. Three values in it
//! matter here:
//!
//! - `time_ms` is the time that the generation is *dated*: the backup's start, unless its source names the run's
//!   date.
//! - `finished_ms` is when the source had been *read*.
//! - `sequence` orders backups by their start without relying on clocks.
//!
//! A generation is *incomplete* if some entry was unreadable, and *damaged* if its trailer cannot be read. A
//! run that is retried can write several generations.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use super::manifest::Trailer;
use super::ownership::Families;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::store::Entry;

/// Number of generations that an error message offers as alternatives.
const MAX_SUGGESTED: usize = 10;
/// The largest difference between two clocks that is not taken for a wrong date.
const MAX_CLOCK_SKEW_MS: i64 = 60 * 60 * 1000;
/// The format of the time in a name. Not every store allows colons.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%SZ";

/// A generation in a backup location.
#[derive(Debug, Clone, Default)]
pub struct Generation {
    /// The time and a random suffix, as in `2026-01-31T03-00-00Z-5f0c2a91d3e7`.
    pub name: String,
    pub trailer: Trailer,
    /// True if the manifest cannot be read or is invalid. Only the time is then known, from the name.
    pub is_damaged: bool,
    /// The manifest, as the store lists it.
    pub(super) file: Entry,
}

/// Returns the name of a new generation. `id` is unique to the attempt, so manifests are never overwritten.
pub(super) fn name(time: Timestamp, id: &str) -> String {
    format!("{}-{id}", time.strftime(TIME_FORMAT))
}

/// Returns the time in the name of a generation, or `None` if `name` is something else.
pub(super) fn time_of(name: &str) -> Option<Timestamp> {
    let (time, id) = name.rsplit_once('-')?;
    if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }

    let time = DateTime::strptime(TIME_FORMAT, time).ok()?;
    TimeZone::UTC.to_timestamp(time).ok()
}

/// Returns `true` if `time_ms` was in the future when the backup `observer` started.
fn is_future(time_ms: i64, observer: &Trailer) -> bool {
    let started_ms = observer.started_ns / 1_000_000;
    time_ms > started_ms + MAX_CLOCK_SKEW_MS
}

/// Sorts generations from the oldest to the newest.
///
/// If a later backup found a generation dated in the future, one of their clocks was wrong. Whichever it was,
/// that generation is the older one, so it is placed before that backup.
///
/// For example, if backup 7 is dated 2036, and backup 8 starts in 2026, then 7 is sorted with the date of 8,
/// and precedes it by its sequence number. Otherwise, it would remain the latest for ten years.
pub(super) fn sort(generations: &mut [Generation]) {
    let trailers: Vec<Trailer> = generations.iter().map(|generation| generation.trailer.clone()).collect();
    generations.sort_by_cached_key(|Generation { trailer, .. }| {
        let observers = trailers
            .iter()
            .filter(|later| later.sequence > trailer.sequence && is_future(trailer.time_ms, later));
        let time_ms = observers.map(|later| later.time_ms).fold(trailer.time_ms, i64::min);
        (time_ms, trailer.sequence, trailer.started_ns)
    });
}

/// The value of the `restore` option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Selector {
    Latest,
    Name(String),
    /// The newest generation whose data is from before this time.
    Before(Timestamp),
}

impl Selector {
    pub(super) fn parse(text: &str) -> Result<Selector, Error> {
        if text == "latest" {
            return Ok(Selector::Latest);
        }
        if time_of(text).is_some() {
            return Ok(Selector::Name(text.to_owned()));
        }

        end_of(text).map(Selector::Before).ok_or_else(|| {
            let remedy =
                "use latest, the name of a generation, or a time such as 2026-01-31 or 2026-01-31T18:00";
            Error::invalid(format!("cannot restore `{text}`: it is not a valid time; {remedy}"))
        })
    }

    /// Returns `true` if the selector allows a generation by its name or date.
    fn matches(&self, generation: &Generation) -> bool {
        match self {
            Selector::Latest => true,
            Selector::Name(name) => generation.name == *name,
            Selector::Before(end) => generation.trailer.time_ms < end.as_millisecond(),
        }
    }

    /// Returns `true` if a generation may have data from after the selected time.
    fn is_read_late(&self, Generation { trailer, .. }: &Generation) -> bool {
        let is_late = |end: &Timestamp| trailer.finished_ms >= end.as_millisecond();
        !trailer.is_dated_by_source && matches!(self, Selector::Before(end) if is_late(end))
    }

    /// Selects a generation of a sorted list. Unless it is named, that is the newest match in the series that `spec`
    /// means, and an incomplete one only if there is no other. A damaged one counts as complete, so that a restore fails
    /// instead of returning older data.
    pub(super) fn select<'a>(
        &self,
        generations: &'a [Generation],
        spec: &TransferSpec,
        location: &str,
    ) -> Result<&'a Generation, Error> {
        if let Selector::Name(_) = self {
            let named = generations.iter().find(|it| self.matches(it));
            return named.ok_or_else(|| no_match(generations, "no generation matches", location));
        }

        let mut matching = Families(generations).choose(spec.options.series.as_deref(), location)?;
        let has_only_trials = matching.is_empty();
        matching.retain(|it| self.matches(it));

        // Of several generations with the best rank, `max_by_key` returns the last, which is the newest.
        let on_time = matching.iter().copied().filter(|it| !self.is_read_late(it));
        let Some(selected) = on_time.max_by_key(|it| it.trailer.complete || it.is_damaged) else {
            let cause = match matching.last() {
                Some(late) => format!("{}, and is restored only by its name", describe_late(late)),
                None if has_only_trials => "a trial's generation is restored only by its name".to_owned(),
                None => "no generation matches".to_owned(),
            };
            return Err(no_match(generations, &cause, location));
        };

        let origin = selected.trailer.origin.as_ref();
        if let Some(other) = origin.and_then(|origin| origin.find_alternative(generations)) {
            return Err(Error::invalid(format!(
                "cannot choose a generation in {location}: generation {} is from another source or host than {}; name \
                 the one that you mean",
                other.name, selected.name
            )));
        }

        if let Some(newest) = matching.last().filter(|newest| newest.name != selected.name) {
            let reason = if newest.trailer.complete {
                describe_late(newest)
            } else {
                format!("generation {} is newer but incomplete", newest.name)
            };
            spec.report.notice_unless_exact(format_args!("{reason}; restore it by its name"))?;
        }

        // Nothing tells whether the parameters chose other data, or are merely different in every run.
        if let Some(newer) = Families(generations).newer_variant(selected, |it| self.matches(it)) {
            spec.report.notice(format_args!(
                "generation {} is newer than {}, but from a run with other parameters; restore it by its name",
                newer.name, selected.name
            ));
        }
        Ok(selected)
    }
}

fn describe_late(Generation { name, trailer, .. }: &Generation) -> String {
    let time = Timestamp::from_millisecond(trailer.finished_ms).unwrap_or(Timestamp::MAX);
    format!("generation {name} has data that was read after the requested time, until {time:.0}")
}

/// Returns the error for a selection that has found nothing, with some generations to choose from.
pub(super) fn no_match(generations: &[Generation], cause: &str, location: &str) -> Error {
    let newest: Vec<&str> = generations.iter().rev().take(MAX_SUGGESTED).map(|it| &*it.name).collect();
    let reason = if newest.is_empty() {
        "it has no generations; check the location".to_owned()
    } else {
        format!("{cause}; the newest are {}", newest.join(", "))
    };
    Error::new(Kind::NotFound, format!("cannot read a backup from {location}: {reason}"))
}

/// Returns the end of the period that a time denotes, from a year down to a millisecond. The default offset is UTC.
///
/// The end is exclusive: `2026-01` gives `2026-02-01T00:00:00Z`.
fn end_of(text: &str) -> Option<Timestamp> {
    const YEAR_START: &str = "0000-01-01T00:00:00";
    if let Ok(time) = text.parse::<Timestamp>() {
        let has_fraction = text.contains(['.', ',']);
        return time.checked_add(if has_fraction { 1.millisecond() } else { 1.second() }).ok();
    }

    // The length tells how much of `2026-01-31T18:00:00` is given.
    let period = match text.len() {
        4 => 1.year(),
        7 => 1.month(),
        10 => 1.day(),
        13 => 1.hour(),
        16 => 1.minute(),
        19 => 1.second(),
        _ => return None,
    };

    let start: DateTime = format!("{text}{}", &YEAR_START[text.len()..]).parse().ok()?;
    TimeZone::UTC.to_timestamp(start.checked_add(period).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_selects_until_end_of_its_period() {
        for (text, end) in [
            ("2026", "2027-01-01T00:00:00Z"),
            ("2026-02", "2026-03-01T00:00:00Z"),
            ("2026-01-31", "2026-02-01T00:00:00Z"),
            ("2026-01-31T18:00", "2026-01-31T18:01:00Z"),
            ("2026-01-31T18:00:00", "2026-01-31T18:00:01Z"),
            ("2026-01-31T18:00:00+01:00", "2026-01-31T17:00:01Z"),
            ("2026-01-31T18:00:00.000Z", "2026-01-31T18:00:00.001Z"),
        ] {
            assert_eq!(Selector::parse(text), Ok(Selector::Before(end.parse().unwrap())), "{text}");
        }
        for text in ["", "last", "2026-02-30", "31.01.2026", "20\u{e9}"] {
            assert!(Selector::parse(text).is_err(), "{text}");
        }
        let name = name(Timestamp::UNIX_EPOCH, "5f0c2a91d3e7");
        assert_eq!(Selector::parse(&name), Ok(Selector::Name(name)));
    }
}
