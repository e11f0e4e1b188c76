//! Schedule evaluation. This crate parses cron and interval patterns and computes their fire times,
//! taking time zones and daylight saving transitions into account.
//!
//! ```text
//!   text ── unix, quartz ──> pattern on civil time ── wall_clock ──┐
//!        ── iso, every ────────────────────────────────────────────┴──> fire times
//!
//!   Recurrence ──> CompiledSchedule (patterns, exceptions, bounds) <── ScheduleCache (used by the leader)
//! ```
//! It reads no clock, and its only I/O is reading the host's time zone database.

mod pattern;
mod diagnostic;
mod civil;
mod zone;

mod wall_clock;
mod business;

mod plan;

pub use diagnostic::{Part, ScheduleDiagnostic, warnings};
pub use plan::{CompiledSchedule, ScheduleCache, SearchBudget, depends_on_owner};
pub use zone::{ClockChange, FireTime, find as time_zone, format_date, offsets};
