//! Values that determine when a job runs: schedules, catch-up policies, deadlines and upstream jobs.

use berth_types::job_spec::{CatchUp, Deadline, Join, PATTERN_BYTES_MAX, Upon};
use berth_types::time::{Millis, Timestamp};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::fields::{AfterFields, CatchUpFields, DeadlineFields, Timeout};
use crate::reader::{At, Reader, Slot};
use crate::shape::Shape;
use crate::shape::duration::{self, PATTERN};
use crate::shape::text::{MissedWord, Name};
use crate::syntax::tree::{self, Node};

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

/// `latest`, or `{ policy: all, window: 7d }`.
#[derive(Debug)]
pub(crate) struct CatchUpShape(pub(crate) CatchUp);

impl Shape for CatchUpShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            let MissedWord(missed) = MissedWord::read(node, reader)?;
            return Some(CatchUpShape(CatchUp { missed, ..CatchUp::default() }));
        }
        let fields = CatchUpFields::read(node, reader)?;
        Some(CatchUpShape(CatchUp {
            missed: fields.policy.value()?.0,
            window: fields.window.value().map(|window| window.0),
            max: fields.max.value().and_then(|max| u32::try_from(max.0).ok()),
        }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [MissedWord::schema(), CatchUpFields::schema()] })
    }
}

/// `2h`, or `{ after: 2h, cancel: true }`.
#[derive(Debug)]
pub(crate) struct DeadlineShape(pub(crate) Deadline);

impl Shape for DeadlineShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(DeadlineShape(Deadline { after: Timeout::read(node, reader)?.0, cancel: false }));
        }
        let fields = DeadlineFields::read(node, reader)?;
        let (after, cancel) = (fields.after.value()?.0, fields.cancel.value()?.0);
        Some(DeadlineShape(Deadline { after, cancel }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Timeout::schema(), DeadlineFields::schema()] })
    }
}

/// `[import, clean]`, or `{ jobs: [import, clean], join: latest }`.
#[derive(Debug)]
pub(crate) struct AfterShape {
    pub(crate) jobs: Vec<At<Name>>,
    /// `None` for the default, which depends on the schedule.
    pub(crate) join: Option<Join>,
    pub(crate) on: Upon,
}

impl Shape for AfterShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let shape = if matches!(node.value, tree::Value::Map(_)) {
            let fields = AfterFields::read(node, reader)?;
            let join = fields.join.value().map(|join| join.0);
            let on = fields.on.value()?.0;
            let Slot::Good(jobs) = fields.jobs else { return None };
            AfterShape { jobs: jobs.value, join, on }
        } else {
            AfterShape { jobs: reader.items(node, "a list of jobs")?, join: None, on: Upon::Succeeded }
        };
        if shape.jobs.is_empty() {
            return reader
                .refuse(reader.illegal(node.span, "`after` names no job").help("remove it, or name one"));
        }
        Some(shape)
    }

    fn schema() -> Value {
        json!({ "oneOf": [<Vec<At<Name>>>::schema(), AfterFields::schema()] })
    }
}
