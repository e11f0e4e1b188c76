//! Parses a schedule pattern. Each submodule implements one syntax: Unix cron, Quartz cron, systemd calendar events,
//! ISO 8601 intervals, or a fixed interval.

mod every;
pub(crate) mod fields;
pub(crate) mod iso;
mod quartz;
mod systemd;
pub(crate) mod unix;

use berth_types::code::Code;
use berth_types::job_spec::{Dst, Owner, Pattern};
use berth_types::time::{Millis, Timestamp};
use jiff::civil::{DateTime, date};
use jiff::tz::TimeZone;

use crate::Mistake;
use crate::civil::Understood;
use crate::diagnostic::quote;
use crate::wall_clock::WallClock;
use crate::zone::{Instant, Precision};
use every::Every;
use iso::Interval;

/// Where instants come from: one pattern of a schedule.
#[derive(Debug)]
pub(crate) enum Source {
    Every(Every),
    At(Timestamp),
    /// The job starts only when somebody asks for it.
    Manually,
    WallClock(WallClock),
    Iso(Interval),
}

/// Short forms of cron expressions.
const SHORT_FORMS: [(&str, &str); 7] = [
    ("yearly", "0 0 1 1 *"),
    ("annually", "0 0 1 1 *"),
    ("monthly", "0 0 1 * *"),
    ("weekly", "0 0 * * 0"),
    ("daily", "0 0 * * *"),
    ("midnight", "0 0 * * *"),
    ("hourly", "0 * * * *"),
];

const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

impl Source {
    /// Reads a pattern. `zone` is that of the schedule, if it names one.
    pub(crate) fn read(
        pattern: &Pattern,
        zone: Option<&TimeZone>,
        dst: Dst,
        owner: Owner<'_>,
    ) -> Result<Source, Mistake> {
        let (text, understood, own_zone) = match pattern {
            Pattern::Every(period) => return Every::new(*period, Millis(0)).map(Source::Every),
            Pattern::At(at) => return Ok(Source::At(*at)),
            Pattern::Iso(text) => return Interval::read(text, zone).map(Source::Iso),
            Pattern::Cron(text) | Pattern::Quartz(text) if text.starts_with('@') => {
                match read_short_form(text)? {
                    ShortForm::Source(source) => return Ok(source),
                    ShortForm::Cron(long) => (text, unix::read(long, owner)?, None),
                }
            }
            Pattern::Cron(text) => (text, unix::read(text, owner)?, None),
            Pattern::Quartz(text) => (text, quartz::read(text)?, None),
            Pattern::Calendar(text) => {
                let (understood, zone) = systemd::read(text)?;
                (text, understood, zone)
            }
        };
        never_fires(text, &understood)?;
        let zone = own_zone.or(zone.cloned()).unwrap_or(TimeZone::UTC);
        Ok(Source::WallClock(WallClock::new(understood, zone, dst == Dst::Literal)))
    }

    /// The first instant after `after`. `None` when nothing follows.
    pub(crate) fn next_after(&self, after: Timestamp) -> Option<Instant> {
        match self {
            Source::Every(every) => Some(Instant::plain(every.next_after(after))),
            Source::At(at) => (*at > after).then(|| Instant::plain(*at)),
            Source::Manually => None,
            Source::WallClock(pattern) => pattern.next_after(after),
            Source::Iso(interval) => interval.next_after(after),
        }
    }

    pub(crate) fn precision(&self) -> Precision {
        match self {
            Source::Every(every) => every.precision(),
            Source::At(at) => Precision::of(at.0),
            Source::Manually => Precision::Minute,
            Source::WallClock(pattern) => pattern.precision(),
            Source::Iso(interval) => interval.precision(),
        }
    }

    /// Returns `None` if this is not an instant of the source. Otherwise returns an instant up to which the source has every
    /// one of this precision. This is at least `at` itself.
    pub(crate) fn covers(&self, at: Timestamp, precision: Precision) -> Option<Timestamp> {
        match self {
            Source::WallClock(pattern) => pattern.covers(at, precision),
            Source::Every(_) | Source::At(_) | Source::Manually | Source::Iso(_) => {
                self.next_after(at - Millis(1)).is_some_and(|next| next.at == at).then_some(at)
            }
        }
    }
}

enum ShortForm {
    /// The cron expression that it stands for.
    Cron(&'static str),
    Source(Source),
}

/// Reads a text that begins with `@`.
fn read_short_form(text: &str) -> Result<ShortForm, Mistake> {
    let (word, rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    let word = word.trim_start_matches('@').to_lowercase();
    if rest.is_empty()
        && let Some((_, long)) = SHORT_FORMS.iter().find(|(short, _)| *short == word)
    {
        return Ok(ShortForm::Cron(long));
    }
    Ok(ShortForm::Source(match (&*word, rest) {
        ("every", period) => Source::Every(Every::read(period.trim())?),
        ("at", instant) => Source::At(read_instant(instant.trim())?),
        ("manually", "") => Source::Manually,
        ("reboot", _) => {
            let help = "a task on each node can wait for its start; a schedule cannot";
            return Err(Mistake::unclear("`@reboot` has no meaning for a cluster", help));
        }
        _ => {
            let help = "there are @yearly, @monthly, @weekly, @daily, @hourly, `@every 90m`, `@at 2026-01-31T02:00:00Z` and @manually";
            return Err(Mistake::unclear(format!("{} is not a schedule", quote(text)), help));
        }
    }))
}

fn read_instant(text: &str) -> Result<Timestamp, Mistake> {
    let instant = text.parse::<jiff::Timestamp>().ok();
    let millis = instant.and_then(|instant| u64::try_from(instant.as_millisecond()).ok());
    millis.map(Timestamp).ok_or_else(|| {
        let message = format!("{} is not an instant after 1970", quote(text));
        Mistake::unclear(message, "write date, time and offset to UTC, such as `@at 2026-01-31T02:00:00Z`")
    })
}

/// Refuses a pattern without any day, such as 30 February.
fn never_fires(text: &str, understood: &Understood) -> Result<(), Mistake> {
    if understood.pattern.next(EPOCH).is_some() {
        return Ok(());
    }
    let message = format!("{} never fires: no day matches all of it", quote(text));
    let help = "February has 28 or 29 days; April, June, September and November have 30";
    Err(Mistake::new(Code::ScheduleRange, message, help))
}
