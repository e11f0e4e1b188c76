//! Schedules, their overlap and catch-up policies, and deadlines.

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::time::{Millis, Timestamp};

/// The most patterns of a schedule, and the most exceptions.
pub const PATTERNS_MAX: usize = 64;
/// The longest text of a pattern, in bytes.
pub const PATTERN_BYTES_MAX: usize = 1000;
/// The most instants that a spec can ask to catch up with.
pub const CATCH_UP_LIMIT: u32 = 10_000;
/// The most instants that are caught up with if the spec does not say.
pub const CATCH_UP_MAX: u32 = 100;
/// How old an instant may be that is caught up with, if the spec does not say.
pub const CATCH_UP_WINDOW: Millis = Millis::from_secs(86_400);

/// When a job starts by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    pub when: When,
    pub overlap: Overlap,
    /// How many runs of the job may be active before [`Schedule::overlap`] applies; at least 1.
    pub max_parallel: u32,
    pub catch_up: CatchUp,
    /// Each run starts up to this time after its instant. The delay follows from the instant and the job.
    pub jitter: Millis,
    /// The schedule ends after this many instants, those that are skipped included. `None` for no end.
    pub count: Option<u32>,
}

canonical!(Schedule { 2: overlap, 3: when, 4: max_parallel, 5: catch_up, 6: jitter, 7: count });

/// The instants of a schedule. This is what people write; the leader knows the calendar and the time zones
/// that make instants of it ([`Calendar`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct When {
    /// The job starts at the instants of each pattern. An instant of several patterns counts once.
    pub patterns: Vec<Pattern>,
    /// Instants that one of these patterns has, too, are left out.
    pub except: Vec<Pattern>,
    /// The IANA name of the time zone in which the patterns are meant. Empty if the schedule names none: then it
    /// is UTC, and an interval of ISO 8601 keeps the offset with which it is written.
    pub timezone: String,
    pub dst: Dst,
    /// No instant is before this one.
    pub not_before: Option<Timestamp>,
    /// No instant is after this one.
    pub not_after: Option<Timestamp>,
}

canonical!(When { 1: patterns, 2: except, 3: timezone, 4: dst, 5: not_before, 6: not_after });

/// A text or value that names instants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pattern {
    /// At every multiple of the period since the Unix epoch. The period is at least a second.
    Every(Millis),
    /// Once, at this instant.
    At(Timestamp),
    /// A cron expression of the Unix dialect.
    Cron(String),
    /// A cron expression of the Quartz dialect: seconds first, and Sunday is 1.
    Quartz(String),
    /// A repeating interval of ISO 8601: `R/2026-01-31T02:00:00/P1M`.
    Iso(String),
    /// A calendar expression of systemd: `Mon..Fri 09:00`.
    Calendar(String),
}

canonical!(enum Pattern {
    1: Every(period),
    2: At(instant),
    3: Cron(text),
    4: Quartz(text),
    5: Iso(text),
    6: Calendar(text),
});

/// What a cron pattern does when clocks are changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Dst {
    /// As Vixie cron does. A job for a fixed time of the day runs once on each day, also if that time is
    /// skipped or repeated. A job whose minute or hour begins with `*` follows the elapsed time.
    #[default]
    Vixie,
    /// The job runs at each instant at which a clock on the wall matches.
    Literal,
}

canonical!(enum Dst { 0: Vixie, 1: Literal });

/// What happens to a due instant while as many runs of the job are active as may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// The instant is skipped, and the skip is recorded.
    Skip,
    /// A new run starts beside the earlier ones.
    AllowAll,
    /// One run waits until an earlier one has ended. Further instants are skipped.
    BufferOne,
    /// Up to [`BUFFERED_MAX`] runs wait, and start in their order.
    BufferAll,
    /// The earlier runs are cancelled. The new one starts when they have ended.
    CancelOther,
}

canonical!(enum Overlap { 1: Skip, 2: AllowAll, 3: BufferOne, 4: BufferAll, 5: CancelOther });

/// The most runs of a job that wait for earlier ones.
pub const BUFFERED_MAX: usize = 100;

/// What happens to instants that passed while no server could decide them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CatchUp {
    pub missed: Missed,
    /// Instants that are older than this are skipped. `None` means [`CATCH_UP_WINDOW`] for [`Missed::All`], and
    /// no limit for [`Missed::Latest`].
    pub window: Option<Millis>,
    /// The most instants that run late, the newest ones. `None` means [`CATCH_UP_MAX`].
    pub max: Option<u32>,
}

canonical!(CatchUp { 1: missed, 2: window, 3: max });

/// Which missed instants run late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Missed {
    /// The latest one, unless a later instant is in time.
    #[default]
    Latest,
    /// None of them.
    Skip,
    /// All of them, oldest first.
    All,
}

canonical!(enum Missed { 0: Latest, 1: Skip, 2: All });

impl Schedule {
    /// A schedule with the default of every other field.
    pub fn new(when: When, overlap: Overlap) -> Schedule {
        Schedule {
            when,
            overlap,
            max_parallel: 1,
            catch_up: CatchUp::default(),
            jitter: Millis(0),
            count: None,
        }
    }
}

impl When {
    /// The instants of one pattern, without a time zone.
    pub fn new(pattern: Pattern) -> When {
        When {
            patterns: vec![pattern],
            except: Vec::new(),
            timezone: String::new(),
            dst: Dst::default(),
            not_before: None,
            not_after: None,
        }
    }
}

impl Pattern {
    /// The word for the kind of pattern in specs and tables.
    pub fn word(&self) -> &'static str {
        match self {
            Pattern::Every(_) => "every",
            Pattern::At(_) => "at",
            Pattern::Cron(_) | Pattern::Quartz(_) => "cron",
            Pattern::Iso(_) => "iso",
            Pattern::Calendar(_) => "calendar",
        }
    }
}

/// The pattern as people read it: `every 10m`, `cron 0 2 * * *`.
impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.word())?;
        match self {
            Pattern::Every(period) => write!(f, "{period}"),
            Pattern::At(instant) => f.write_str(&instant.rfc3339()),
            Pattern::Quartz(text) => write!(f, "{text} (quartz)"),
            Pattern::Cron(text) | Pattern::Iso(text) | Pattern::Calendar(text) => f.write_str(text),
        }
    }
}

/// One line with everything that says when: `cron 0 2 * * * in Europe/Berlin`.
impl fmt::Display for When {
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
        if let Some(instant) = self.not_before {
            write!(f, ", not before {}", instant.rfc3339())?;
        }
        if let Some(instant) = self.not_after {
            write!(f, ", not after {}", instant.rfc3339())?;
        }
        Ok(())
    }
}

impl Dst {
    /// The word for the policy in specs.
    pub fn word(self) -> &'static str {
        match self {
            Dst::Vixie => "vixie",
            Dst::Literal => "literal",
        }
    }
}

impl Overlap {
    /// The word for the policy in specs and tables.
    pub fn word(self) -> &'static str {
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
    /// The word for the policy in specs and tables.
    pub fn word(self) -> &'static str {
        match self {
            Missed::Latest => "latest",
            Missed::Skip => "skip",
            Missed::All => "all",
        }
    }
}

/// Knows the instants of schedules: patterns, time zones, and the days on which clocks are changed.
pub trait Calendar {
    /// True if this release understands the schedule. Another leader decides one that it does not.
    fn understands(&mut self, when: &When, owner: Owner<'_>) -> bool;

    /// The first instant after `after`. `None` when nothing follows.
    fn next_after(&mut self, when: &When, owner: Owner<'_>, after: Timestamp) -> Option<Timestamp>;
}

/// Whose schedule it is. Some patterns spread jobs by their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner<'a> {
    pub tenant: &'a str,
    pub job: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline {
    /// The time from the instant for which a run is.
    pub after: Millis,
    /// Whether a run that is not over by then is cancelled.
    pub cancel: bool,
}

canonical!(Deadline { 1: after, 2: cancel });
