//! The values of schedules: periods, instants, expressions and words.

use berth_types::job_spec::PATTERN_BYTES_MAX;
use berth_types::time::{Millis, Timestamp};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::quote::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::duration::{self, PATTERN};
use crate::tree::Node;

/// The period of a schedule, from a second to 366 days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Period(pub(crate) Millis);

/// An instant in the form of RFC 3339, not before 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Instant(pub(crate) Timestamp);

/// A text that names instants. The `calendar` crate reads it, when all of the schedule is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Expression(pub(crate) String);

const PERIOD_MIN: Millis = Millis::from_secs(1);
const PERIOD_MAX: Millis = Millis::from_secs(366 * 86_400);

impl Shape for Period {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let period = duration::read(node, reader, Code::Schedule)?;
        if (PERIOD_MIN..=PERIOD_MAX).contains(&period) {
            return Some(Period(period));
        }
        let field = quote(reader.field());
        let message = format!("{field} is {period}: a period is from {PERIOD_MIN} to {PERIOD_MAX}");
        reader
            .refuse(Diagnostic::new(Code::ScheduleRange, node.span, message).help("for example `every: 10m`"))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": PATTERN })
    }
}

impl Shape for Instant {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.scalar(node, "an instant")?.text.trim();
        let (code, wrong, help) = match text.parse::<jiff::Timestamp>() {
            Ok(instant) => match u64::try_from(instant.as_millisecond()) {
                Ok(millis) if instant.subsec_nanosecond() % 1_000_000 == 0 => {
                    return Some(Instant(Timestamp(millis)));
                }
                Ok(_) => (Code::Schedule, ": instants have at most three decimals of a second", None),
                Err(_) => (Code::ScheduleRange, ": it lies before 1970 and never comes", None),
            },
            Err(_) => match text.parse::<jiff::civil::DateTime>() {
                Ok(local) => (
                    Code::Schedule,
                    ", which does not say in which time zone",
                    Some(format!("write {local}Z for UTC, or {local}+01:00 with the distance to it")),
                ),
                Err(_) => (Code::Schedule, ", which is not an instant of RFC 3339", None),
            },
        };
        let message = format!("{} is {}{wrong}", quote(reader.field()), quote(text));
        let help = help.unwrap_or_else(|| "for example \"2026-12-01T02:00:00Z\"".to_owned());
        reader.refuse(Diagnostic::new(code, node.span, message).help(help))
    }

    fn schema() -> Value {
        json!({ "type": "string", "format": "date-time" })
    }
}

impl Shape for Expression {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a text")?;
        if text.len() > PATTERN_BYTES_MAX {
            let message = format!(
                "{} has {} bytes: the most are {PATTERN_BYTES_MAX}",
                quote(reader.field()),
                text.len()
            );
            return reader
                .refuse(reader.illegal(node.span, message).help("write several shorter ones as a list"));
        }
        Some(Expression(text.to_owned()))
    }

    fn schema() -> Value {
        json!({ "type": "string", "minLength": 1, "maxLength": PATTERN_BYTES_MAX })
    }
}
