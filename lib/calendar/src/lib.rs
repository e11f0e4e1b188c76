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

mod mistake;
mod instant;

mod civil;
mod zone;

mod fields;
mod unix;
mod quartz;
mod systemd;

mod wall_clock;
mod iso;
mod every;

mod source;
mod plan;
mod plans;
mod warnings;

pub use instant::{ClockChange, Instant};
pub use mistake::{Mistake, Part};
pub use plan::Plan;
pub use plans::{Plans, differs_by_owner};
pub use warnings::warnings;
pub use zone::{day_in, find as time_zone, offsets};
