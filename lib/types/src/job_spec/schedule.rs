//! Schedules, their overlap and catch-up policies, and deadlines.
//!
//! A `Recurrence` says when a job is due. `Overlap` says what happens if earlier runs are in progress at that
//! time, and `CatchUp` what happens to times that passed during an outage. This module only holds the
//! settings. The times are computed by an implementation of `Calendar` in another crate.

use std::fmt;
use std::sync::Arc;

use super::JobSpec;
use crate::encoding::canonical::{Digested, canonical};
use crate::model::PARALLEL_DEFAULT;
use crate::time::business::{BusinessCalendar, BusinessDays, Roll};
use crate::time::{Millis, Timestamp};

/// The maximum number of patterns, and of exceptions, per schedule.
pub const PATTERNS_MAX: usize = 64;
/// The maximum length of a pattern, in bytes.
pub const PATTERN_BYTES_MAX: usize = 1000;
/// The upper bound for [`CatchUp::max`].
pub const CATCH_UP_LIMIT: u32 = 10_000;
/// The default for [`CatchUp::max`].
pub const CATCH_UP_MAX: u32 = 100;
/// The default for [`CatchUp::window`] with [`Missed::All`].
pub const CATCH_UP_WINDOW: Millis = Millis::from_secs(86_400);
/// The default for [`CatchUp::window`] with [`Missed::Skip`]. It is long enough to cover an election or a restart.
pub const MISFIRE_GRACE: Millis = Millis::from_secs(300);

/// A job's schedule and its policies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    pub when: Recurrence,
    pub overlap: Overlap,
    pub catch_up: CatchUp,
    /// The maximum start delay. Each job gets a fixed fraction of it, or of the time until its next
    /// scheduled time if that is shorter.
    pub jitter: Millis,
    /// Ends the schedule after this many scheduled times, including skipped ones.
    pub count: Option<u32>,
}

canonical!(Schedule { 1: overlap, 2: when, 3: catch_up, 4: jitter, 5: count });

/// The scheduled times of a job, as written in the spec. The leader evaluates it with a [`Calendar`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Recurrence {
    /// The job fires at the union of these patterns.
    pub patterns: Vec<Pattern>,
    /// Times that match any of these patterns are excluded.
    pub except: Vec<Pattern>,
    /// The IANA time zone of the patterns. If empty, UTC is used, except that an ISO 8601 interval keeps its
    /// own offset.
    pub timezone: String,
    pub dst: Dst,
    /// The earliest time at which the job may fire, inclusive.
    pub not_before: Option<Timestamp>,
    /// The latest time at which the job may fire, inclusive.
    pub not_after: Option<Timestamp>,
    /// Applies to the times that remain after `except`.
    pub business_days: Option<Arc<BusinessDays>>,
}

canonical!(Recurrence {
    1: patterns,
    2: except,
    3: timezone,
    4: dst,
    5: not_before,
    6: not_after,
    7: business_days,
});

/// An expression that denotes a set of times.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Pattern {
    /// At every multiple of this interval since the Unix epoch. The interval is at least one second.
    Every(Millis),
    /// Once, at this time.
    At(Timestamp),
    /// A Unix cron expression.
    Cron(String),
    /// A Quartz cron expression: seconds come first, and Sunday is 1.
    Quartz(String),
    /// An ISO 8601 repeating interval, such as `R/2026-01-31T02:00:00/P1M`.
    Iso(String),
}

canonical!(enum Pattern {
    1: Every(period),
    2: At(instant),
    3: Cron(text),
    4: Quartz(text),
    5: Iso(text),
});

/// The behavior of cron patterns at daylight saving transitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Dst {
    /// Like Vixie cron. A fixed-time job runs once a day, even if its time is skipped or repeated. A job
    /// whose minute or hour field starts with `*` follows elapsed time.
    #[default]
    Vixie,
    /// The job fires whenever the local wall-clock time matches.
    Literal,
}

canonical!(enum Dst { 0: Vixie, 1: Literal });

/// The policy for a scheduled time that is due while the job is at its [`super::JobSpec::run_limit`]. Backfills and
/// repairs do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// Skip the scheduled time and record the skip.
    Skip,
    /// The job has no default limit. With a limit of its own, this is the same as `BufferAll`.
    AllowAll,
    /// Queue one run until an earlier one finishes, and skip any others.
    BufferOne,
    /// Queue every run, and start them in order.
    BufferAll,
    /// Cancel the earlier runs, and start the new one when they have finished.
    CancelOther,
}

canonical!(enum Overlap { 1: Skip, 2: AllowAll, 3: BufferOne, 4: BufferAll, 5: CancelOther });

/// The number of runs that a job may have in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunLimit {
    pub runs: u32,
    /// Whether the spec sets no limit itself. A default limit does not apply to backfills and repairs, which
    /// have a separate one.
    pub is_default: bool,
}

impl JobSpec {
    /// Returns the limit in `concurrency`, or else its default. `None` means that there is no limit.
    pub fn run_limit(&self) -> Option<RunLimit> {
        if let Some(runs) = self.concurrency_limit {
            return Some(RunLimit { runs, is_default: false });
        }

        let has_default = match &self.schedule {
            Some(schedule) => schedule.overlap != Overlap::AllowAll,
            None => self.data.is_some() && self.is_input_triggered(),
        };
        if !has_default {
            return None;
        }

        // If the job partitions its data into time windows, several run in parallel, so that a window whose
        // input is late does not block the others.
        let runs = if self.has_windows() { PARALLEL_DEFAULT } else { 1 };
        Some(RunLimit { runs, is_default: true })
    }
}

/// The policy for scheduled times that were missed during an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CatchUp {
    pub missed: Missed,
    /// How late a scheduled time may be and still run. `None` means [`CATCH_UP_WINDOW`] for [`Missed::All`],
    /// [`MISFIRE_GRACE`] for [`Missed::Skip`], and no limit for [`Missed::Latest`].
    pub window: Option<Millis>,
    /// The maximum number of missed times to run, keeping the newest. `None` means [`CATCH_UP_MAX`].
    pub max: Option<u32>,
}

canonical!(CatchUp { 1: missed, 2: window, 3: max });

/// Which missed times to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Missed {
    /// Run only the newest of the due times.
    #[default]
    Latest,
    /// Skip missed times. The newest due time still runs if it is only slightly late.
    Skip,
    /// Run all missed times, oldest first.
    All,
}

canonical!(enum Missed { 0: Latest, 1: Skip, 2: All });

impl Schedule {
    /// Creates a schedule with defaults for all other fields.
    pub fn new(when: Recurrence, overlap: Overlap) -> Schedule {
        Schedule { when, overlap, catch_up: CatchUp::default(), jitter: Millis(0), count: None }
    }
}

impl Recurrence {
    /// The number of a schedule's times that show whether it is daily, and on which days it runs.
    pub const SAMPLED_TIMES: usize = 8;
    /// The same for a schedule whose days can differ from each other, as with a second time on the first of each month.
    const SAMPLED_TIMES_IF_IRREGULAR: usize = 33;
    /// The calendar evaluations after which a sample takes no further time.
    const SAMPLE_EVALUATIONS_MAX: u64 = 100_000;

    /// Returns the first few days with a time after `since`, each as its start in UTC, or `None` if one has several. A
    /// schedule is *daily* if none has, so weekly and monthly ones are too.
    pub fn daily_days(
        &self,
        calendar: &mut dyn Calendar,
        owner: ScheduleOwner<'_>,
        since: Timestamp,
    ) -> Option<Vec<Timestamp>> {
        const DAY_MS: u64 = 24 * 3_600_000;

        // A cron expression has the same times on each of its days.
        let is_regular =
            matches!(self.patterns[..], [Pattern::Cron(_) | Pattern::Quartz(_)]) && self.except.is_empty();
        let count = if is_regular { Self::SAMPLED_TIMES } else { Self::SAMPLED_TIMES_IF_IRREGULAR };
        let limit = calendar.evaluations() + Self::SAMPLE_EVALUATIONS_MAX;

        let mut after = since;
        let mut days = Vec::new();
        while days.len() < count
            && calendar.evaluations() < limit
            && let Some(time) = calendar.next_after(self, owner, after).filter(|time| *time > after)
        {
            let day = Timestamp(calendar.wall_clock(&self.timezone, time).0 / DAY_MS * DAY_MS);
            if days.last() == Some(&day) {
                return None;
            }
            days.push(day);
            after = time;
        }
        Some(days)
    }

    /// Creates a recurrence with one pattern and no time zone.
    pub fn new(pattern: Pattern) -> Recurrence {
        Recurrence {
            patterns: vec![pattern],
            except: Vec::new(),
            timezone: String::new(),
            dst: Dst::default(),
            not_before: None,
            not_after: None,
            business_days: None,
        }
    }

    /// Returns true if a run starts on a business day other than that of its scheduled time.
    pub fn moves_times(&self) -> bool {
        self.business_days.as_ref().is_some_and(|rule| rule.roll != Roll::Skip)
    }

    /// Returns the name of the business calendar that the times depend on.
    pub fn calendar(&self) -> Option<&str> {
        self.business_days.as_ref()?.calendar.as_deref()
    }
}

impl Pattern {
    /// Returns the spec key for this kind of pattern.
    pub fn keyword(&self) -> &'static str {
        match self {
            Pattern::Every(_) => "every",
            Pattern::At(_) => "at",
            Pattern::Cron(_) | Pattern::Quartz(_) => "cron",
            Pattern::Iso(_) => "iso",
        }
    }
}

/// Formats the pattern for display, such as `every 10m` or `cron 0 2 * * *`.
impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.keyword())?;
        match self {
            Pattern::Every(interval) => write!(f, "{interval}"),
            Pattern::At(time) => f.write_str(&time.rfc3339()),
            Pattern::Quartz(text) => write!(f, "{text} (quartz)"),
            Pattern::Cron(text) | Pattern::Iso(text) => f.write_str(text),
        }
    }
}

/// Formats the recurrence on one line, such as `cron 0 2 * * * in Europe/Berlin`.
impl fmt::Display for Recurrence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |patterns: &[Pattern]| patterns.iter().map(Pattern::to_string).collect::<Vec<_>>().join(" and ");
        f.write_str(&list(&self.patterns))?;
        if !self.except.is_empty() {
            write!(f, ", except {}", list(&self.except))?;
        }
        if !self.timezone.is_empty() {
            write!(f, " in {}", self.timezone)?;
        }
        if let Some(rule) = &self.business_days {
            write!(f, ", {rule}")?;
        }
        if let Some(time) = self.not_before {
            write!(f, ", not before {}", time.rfc3339())?;
        }
        if let Some(time) = self.not_after {
            write!(f, ", not after {}", time.rfc3339())?;
        }
        Ok(())
    }
}

impl Dst {
    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            Dst::Vixie => "vixie",
            Dst::Literal => "literal",
        }
    }
}

impl Overlap {
    /// Returns the name used in specs and CLI output.
    pub fn as_str(self) -> &'static str {
        match self {
            Overlap::Skip => "skip",
            Overlap::AllowAll => "allow_all",
            Overlap::BufferOne => "buffer_one",
            Overlap::BufferAll => "buffer_all",
            Overlap::CancelOther => "cancel_other",
        }
    }
}

impl Missed {
    /// Returns the policy of a schedule that sets none. A job with time windows or `depends_on_past` needs every
    /// date, because later runs may depend on any of them.
    pub fn default_for(needs_every_date: bool) -> Missed {
        if needs_every_date { Missed::All } else { Missed::Latest }
    }

    /// Returns the name used in specs and CLI output.
    pub fn as_str(self) -> &'static str {
        match self {
            Missed::Latest => "latest",
            Missed::Skip => "skip",
            Missed::All => "all",
        }
    }
}

/// Evaluates recurrences, including time zones and daylight saving transitions.
pub trait Calendar {
    /// Returns whether this release can evaluate the recurrence. If not, the schedule does not fire until a
    /// server that supports it becomes the leader.
    fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool;

    /// Explains why this release cannot evaluate the recurrence, or returns `None` if the calendar knows no reason.
    fn rejection(&mut self, _when: &Recurrence, _owner: ScheduleOwner<'_>) -> Option<String> {
        None
    }

    /// Returns the first scheduled time after `after`, if any.
    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp>;

    /// Returns when the run for a scheduled time starts, which differs only if [`Recurrence::moves_times`].
    fn start_of(&mut self, _when: &Recurrence, _owner: ScheduleOwner<'_>, time: Timestamp) -> Timestamp {
        time
    }

    /// Returns what a wall clock in a zone shows at `time`, as if that were in UTC. An empty name means UTC.
    fn wall_clock(&self, _zone: &str, time: Timestamp) -> Timestamp {
        time
    }

    /// Returns the number of pattern evaluations so far. One call can take anywhere from one to 200,000 of them.
    fn evaluations(&self) -> u64;
}

/// The job that a schedule belongs to. Cron patterns that contain `H` hash the job's name to spread load over
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduleOwner<'a> {
    pub tenant: &'a str,
    pub job: &'a str,
    /// The tenant's definition of [`Recurrence::calendar`]. `None` means the default calendar.
    pub calendar: Option<&'a Digested<BusinessCalendar>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline {
    /// The deadline, as an offset from the run's logical date.
    pub after: Millis,
    /// Whether to cancel a run that misses the deadline.
    pub cancel: bool,
}

canonical!(Deadline { 1: after, 2: cancel });
