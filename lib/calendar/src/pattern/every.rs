//! Fixed intervals.

use berth_types::code::Code;
use berth_types::time::{Millis, Timestamp};
use jiff::{Span, SpanRelativeTo};

use crate::Mistake;
use crate::diagnostic::quote;
use crate::zone::Precision;

const PERIOD_MIN: Millis = Millis::from_secs(1);
const PERIOD_MAX: Millis = Millis::from_secs(366 * 86_400);

/// Instants at the same distance from each other. They are counted from the Unix epoch, so they do not depend on
/// when a server has started.
#[derive(Debug)]
pub(crate) struct Every {
    period: u64,
    /// The first instant.
    phase: u64,
}

impl Every {
    pub(crate) fn new(period: Millis, phase: Millis) -> Result<Every, Mistake> {
        if !(PERIOD_MIN..=PERIOD_MAX).contains(&period) {
            let message = format!("the period is {period}: it must be from {PERIOD_MIN} to {PERIOD_MAX}");
            return Err(Mistake::new(Code::ScheduleRange, message, "for example 10m"));
        }
        Ok(Every { period: period.0, phase: phase.0 % period.0 })
    }

    /// Reads `90m`, or `90m/15m` for instants that are 15 minutes later.
    pub(crate) fn read(text: &str) -> Result<Every, Mistake> {
        let (period, phase) = text.split_once('/').unwrap_or((text, "0s"));
        Every::new(span(period)?, span(phase)?)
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

fn span(text: &str) -> Result<Millis, Mistake> {
    let span = text.parse::<Span>().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let millis = span.ok().and_then(|span| u64::try_from(span.as_millis()).ok());
    millis.map(Millis).ok_or_else(|| {
        let message = format!("{} is not a span of time", quote(text));
        Mistake::unclear(message, "write it with its unit, such as `@every 90m` or `@every 1h30m`")
    })
}
