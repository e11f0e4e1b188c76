//! The instants of schedules. This crate understands the patterns that people write, and knows time zones and
//! the days on which clocks are changed.
//!
//! ```text
//!   text ── unix, quartz, systemd ──> pattern on civil time ── wall_clock ──┐
//!        ── iso, every ─────────────────────────────────────────────────────┴──> instants
//!
//!   When ──> Plan (patterns, exceptions, limits) <── Plans: those of all schedules, for the leader
//! ```
//! It asks no clock and does no I/O, except that it reads the time zone data of the machine.

mod pattern;
mod diagnostic;
mod civil;
mod zone;

mod wall_clock;

mod plan;

pub use diagnostic::{Mistake, Part, warnings};
pub use plan::{Plan, Plans, differs_by_owner};
pub use zone::{ClockChange, Instant, day_in, find as time_zone, offsets};
