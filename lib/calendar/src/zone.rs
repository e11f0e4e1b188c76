//! Time zone lookup, and parsing and formatting of timestamps in a zone.

use std::fmt;

use berth_types::code::Code;
use berth_types::time::Timestamp;
use berth_types::time::window::Offset;
use jiff::civil::Time;
use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use crate::Mistake;
use crate::diagnostic::quote;

/// Finds a time zone by its name. The data of the machine is used first, because it is newer than that of this
/// program.
///
/// # Errors
/// A mistake that suggests a name.
pub fn find(name: &str) -> Result<TimeZone, Mistake> {
    let found = tz::db().get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    found.map_err(|_| {
        let help = match similar(name) {
            Some(similar) => format!("did you mean `{similar}`?"),
            None => "write a name of the IANA database, such as `Europe/Berlin` or `UTC`; an abbreviation such as `CST` can mean several zones".to_owned(),
        };
        Mistake::new(Code::TimeZone, format!("{} is not a time zone", quote(name)), help)
    })
}

/// The day of an instant in the time zone of this name: `2026-01-31`. It is the day in UTC if the name is empty or not
/// known here.
pub fn day_in(name: &str, instant: Timestamp) -> String {
    let zone = find(name).unwrap_or(TimeZone::UTC);
    let instant = i64::try_from(instant.0).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    instant.unwrap_or(jiff::Timestamp::MAX).to_zoned(zone).date().to_string()
}

/// All offsets of a time zone from 1970 until 2100. The last one holds from then on.
///
/// # Errors
/// As [`find`].
pub fn offsets(name: &str) -> Result<Vec<Offset>, Mistake> {
    const UNTIL_MS: u64 = 4_102_444_800_000;
    let (zone, first) = (find(name)?, jiff::Timestamp::UNIX_EPOCH);
    let later = zone.following(first).map(|change| {
        (Timestamp(change.timestamp().as_millisecond().unsigned_abs()), change.offset().seconds())
    });
    let all = std::iter::once((Timestamp(0), zone.to_offset(first).seconds())).chain(later);
    Ok(all.take_while(|(from, _)| from.0 < UNTIL_MS).collect())
}

/// The zone of a city that is given without its continent, or with a small mistake.
fn similar(name: &str) -> Option<String> {
    let city = |name: &str| name.rsplit('/').next().unwrap_or(name).to_lowercase().replace(' ', "_");
    let wanted = city(name);
    let distance = |zone: &str| strsim::osa_distance(&city(zone), &wanted);
    let zones = TimeZoneDatabase::bundled();
    let nearest = zones.available().min_by_key(|zone| distance(zone.as_str()))?;
    (wanted.len() > 3 && distance(nearest.as_str()) <= wanted.len() / 4).then(|| nearest.to_string())
}

/// An instant of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instant {
    pub at: Timestamp,
    /// What a change of the clocks on that day means for the instant.
    pub change: Option<ClockChange>,
}

/// Of which unit all instants of a pattern are whole multiples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Precision {
    Finer,
    Second,
    Minute,
}

impl Precision {
    /// That of a time in milliseconds.
    pub(crate) fn of(millis: u64) -> Precision {
        match (millis.is_multiple_of(1000), millis.is_multiple_of(60_000)) {
            (_, true) => Precision::Minute,
            (true, false) => Precision::Second,
            (false, false) => Precision::Finer,
        }
    }
}

/// A time of day that a day does not have, or has twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockChange {
    /// The clocks skip the time, and the job starts at another one.
    Skipped { time: Time, instead: Time },
    /// The time comes twice, and this is the first.
    First(Time),
    /// The time comes twice, and this is the second.
    Second(Time),
}

impl Instant {
    pub(crate) fn plain(at: Timestamp) -> Instant {
        Instant { at, change: None }
    }
}

impl fmt::Display for ClockChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClockChange::Skipped { time, instead } => {
                write!(f, "{} does not exist on this day: runs at {}", short(*time), short(*instead))
            }
            ClockChange::First(time) => {
                write!(f, "{} comes twice on this day: runs at the first", short(*time))
            }
            ClockChange::Second(time) => {
                write!(f, "{} comes twice on this day: runs at the second, too", short(*time))
            }
        }
    }
}

/// The time of day without seconds, if there are none.
fn short(time: Time) -> String {
    let text = time.to_string();
    text.strip_suffix(":00").map(str::to_owned).unwrap_or(text)
}
