//! Fixed intervals.

use berth_types::code::Code;
use berth_types::time::{Millis, Timestamp};
use jiff::{Span, SpanRelativeTo};

use crate::ScheduleDiagnostic;
use crate::diagnostic::quote;
use crate::zone::Precision;

const PERIOD_MIN: Millis = Millis::from_secs(1);
const PERIOD_MAX: Millis = Millis::from_secs(366 * 86_400);

/// Evenly spaced fire times. They are aligned to the Unix epoch, so they do not depend on when a server
/// started.
#[derive(Debug)]
pub(crate) struct Every {
    period: u64,
    /// The offset of the fire times from multiples of the period, in milliseconds.
    phase: u64,
}

impl Every {
    pub(crate) fn new(period: Millis, phase: Millis) -> Result<Every, ScheduleDiagnostic> {
        if !(PERIOD_MIN..=PERIOD_MAX).contains(&period) {
            let message = format!("the interval {period} must be between {PERIOD_MIN} and {PERIOD_MAX}");
            return Err(ScheduleDiagnostic::new(Code::ScheduleRange, message, "use an interval such as 10m"));
        }
        Ok(Every { period: period.0, phase: phase.0 % period.0 })
    }

    /// Parses an interval with an optional offset, such as `90m` or `90m/15m`.
    pub(crate) fn parse(text: &str) -> Result<Every, ScheduleDiagnostic> {
        let (period, phase) = text.split_once('/').unwrap_or((text, "0s"));
        Every::new(parse_duration(period)?, parse_duration(phase)?)
    }

    pub(crate) fn precision(&self) -> Precision {
        Precision::of(self.period).min(Precision::of(self.phase))
    }

    pub(crate) fn next_after(&self, after: Timestamp) -> Timestamp {
        match after.0.checked_sub(self.phase) {
            None => Timestamp(self.phase),
            Some(since) => {
                Timestamp((since / self.period + 1).saturating_mul(self.period).saturating_add(self.phase))
            }
        }
    }
}

pub(crate) fn parse_duration(text: &str) -> Result<Millis, ScheduleDiagnostic> {
    let span = text.parse::<Span>().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let millis = span.ok().and_then(|span| u64::try_from(span.as_millis()).ok());
    millis.map(Millis).ok_or_else(|| {
        let message = format!("{} is not a valid duration", quote(text));
        ScheduleDiagnostic::invalid(
            message,
            "include a unit, as in `@every 90m` or `@every 1h30m`; for months, use `iso`",
        )
    })
}
