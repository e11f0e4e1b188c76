//! Values that determine when a job runs: schedules, catch-up policies, deadlines and upstream jobs.
//!
//! Each type implements `Shape`: `read` parses a YAML node of a job spec, or returns `None` once an error has
//! been reported, and `schema` describes the accepted forms as JSON Schema. Most fields have a short form for
//! the common case, and a map with all options.

use berth_types::job_spec::limits::INTERVAL;
use berth_types::job_spec::{CatchUp, Deadline, JoinPolicy, Overlap, PATTERN_BYTES_MAX, UpstreamResult};
use berth_types::time::business::BusinessDays;
use berth_types::time::{Millis, Timestamp};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::fields::{
    AfterFields, BusinessDaysFields, CatchUpFields, ConcurrencyFields, DeadlineFields, ScheduleFields,
    Timeout,
};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::collection::OneOrMore;
use crate::shape::duration::{self, PATTERN};
use crate::shape::text::{MissedWord, Name};
use crate::shape::{Shape, integer};
use crate::syntax::tree::{self, Node};

/// A schedule interval, from one second to 366 days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Interval(pub(crate) Millis);

/// An RFC 3339 timestamp at or after the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DateTime(pub(crate) Timestamp);

/// A cron or ISO 8601 expression. The `calendar` crate parses it once the rest of the schedule is
/// known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Expression(pub(crate) String);

const NANOS_PER_MILLI: i32 = 1_000_000;
const INTERVAL_MIN: Millis = Millis(INTERVAL.min);
const INTERVAL_MAX: Millis = Millis(INTERVAL.max);

impl Shape for Interval {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if let Some(period) = node.scalar().and_then(|scalar| duration::calendar_period(&scalar.text)) {
            let message = format!(
                "{} is {}, but months and years have no fixed length",
                quote(reader.field()),
                node.describe()
            );
            let help = format!(
                "use `iso: R/2026-01-01T00:00:00/{period}` with your own start, or `cron`; minutes are `m`"
            );
            return reader.reject(Diagnostic::new(Code::Schedule, node.span, message).help(help));
        }

        let interval = duration::read(node, reader, Code::Schedule)?;
        if (INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) {
            return Some(Interval(interval));
        }

        let field = quote(reader.field());
        let message = format!("{field} is {interval}, but must be between {INTERVAL_MIN} and {INTERVAL_MAX}");
        reader
            .reject(Diagnostic::new(Code::ScheduleRange, node.span, message).help("for example `every: 10m`"))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": PATTERN })
    }
}

impl Shape for DateTime {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.scalar(node, "a timestamp")?.text.trim();
        let (code, problem, help) = match text.parse::<jiff::Timestamp>() {
            Ok(timestamp) => match u64::try_from(timestamp.as_millisecond()) {
                Ok(millis) if timestamp.subsec_nanosecond() % NANOS_PER_MILLI == 0 => {
                    return Some(DateTime(Timestamp(millis)));
                }
                Ok(_) => (Code::Schedule, ", but timestamps are limited to millisecond precision", None),
                Err(_) => (Code::ScheduleRange, ", which is before 1970", None),
            },
            Err(_) => match text.parse::<jiff::civil::DateTime>() {
                Ok(local) => (Code::Schedule, ", which has no UTC offset", Some(offset_help(text, local))),
                Err(_) => (Code::Schedule, ", which is not an RFC 3339 timestamp", None),
            },
        };

        let message = format!("{} is {}{problem}", quote(reader.field()), quote(text));
        let help = help.unwrap_or_else(|| "for example \"2026-12-01T02:00:00Z\"".to_owned());
        reader.reject(Diagnostic::new(code, node.span, message).help(help))
    }

    fn schema() -> Value {
        json!({ "type": "string", "format": "date-time" })
    }
}

/// Shows how to complete `text`, of which `local` is the date and time.
fn offset_help(text: &str, local: jiff::civil::DateTime) -> String {
    let day = local.date();
    if text.contains('[') {
        format!("replace the zone with its offset on {day}, in the form `+01:00`")
    } else if text == day.to_string() {
        // Midnight is not what `not_after` means by a day.
        format!("add a time and an offset; in UTC, that day lasts from {day}T00:00:00Z to {day}T23:59:59Z")
    } else {
        format!("use {local}Z for UTC, or add your zone's offset, in the form `+01:00`")
    }
}

impl Shape for Expression {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a string")?;
        if text.len() > PATTERN_BYTES_MAX {
            let message = format!(
                "{} is {} bytes long, but the limit is {PATTERN_BYTES_MAX}",
                quote(reader.field()),
                text.len()
            );
            return reader.reject(
                reader.invalid_value(node.span, message).help("split it into a list of shorter expressions"),
            );
        }
        Some(Expression(text.to_owned()))
    }

    fn schema() -> Value {
        json!({ "type": "string", "minLength": 1, "maxLength": PATTERN_BYTES_MAX })
    }
}

/// The `schedule` field: a map, or only the value of its `cron`.
#[derive(Debug)]
pub(crate) struct ScheduleShape(pub(crate) ScheduleFields);

impl Shape for ScheduleShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        // A cron expression has several fields or is a macro such as `@daily`. Anything else, such as `10m`,
        // gets an error that shows the possible forms.
        let is_cron =
            |node: &Node| node.scalar().is_some_and(|scalar| scalar.text.contains([' ', '\t', '@']));
        let is_shorthand = match &node.value {
            tree::Value::Map(_) => return ScheduleFields::read(node, reader).map(ScheduleShape),
            tree::Value::List(items) => items.iter().all(|item| is_cron(item)),
            tree::Value::Scalar(_) => is_cron(node),
        };
        if !is_shorthand {
            let help = "for example `\"0 2 * * *\"`, `\"@daily\"` or `{ every: 10m }`";
            return reader.reject(reader.type_error(node, "a cron expression or a map").help(help));
        }

        let value = OneOrMore::<Expression>::read(node, reader)?;
        let cron =
            Slot::Valid(Spanned { value, span: node.span, key: node.span, path: reader.spanned_path() });

        // Reading an empty map gives all other fields their defaults.
        let defaults = ScheduleFields::read(&Node::default_value("{}", node.span), reader)?;
        Some(ScheduleShape(ScheduleFields { cron, ..defaults }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [OneOrMore::<Expression>::schema(), ScheduleFields::schema()] })
    }
}

/// The `business_days` field: `de`, or `{ calendar: de, roll: next }`.
#[derive(Debug)]
pub(crate) struct BusinessDaysShape(pub(crate) BusinessDays);

impl Shape for BusinessDaysShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.kind() == tree::ScalarKind::String) {
            let calendar = Some(Name::read(node, reader)?.0);
            return Some(BusinessDaysShape(BusinessDays { calendar, ..BusinessDays::default() }));
        }

        let fields = BusinessDaysFields::read(node, reader)?;
        Some(BusinessDaysShape(BusinessDays {
            calendar: fields.calendar.value().map(|name| name.0.clone()),
            of_month: fields
                .of_month
                .value()
                .iter()
                .flat_map(|days| &days.0)
                .map(|day| day.value.0)
                .collect(),
            roll: fields.roll.value()?.0,
        }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Name::schema(), BusinessDaysFields::schema()] })
    }
}

/// The position of a business day in its month.
#[derive(Debug)]
pub(crate) struct DayPosition(i32);

impl Shape for DayPosition {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        match node.scalar().and_then(|scalar| scalar.text.parse().ok()) {
            Some(position) => Some(DayPosition(position)),
            None => reader
                .reject(reader.type_error(node, "an integer").help("1 is the first day, and -1 the last")),
        }
    }

    fn schema() -> Value {
        json!({ "type": "integer", "minimum": -31, "maximum": 31 })
    }
}

/// The `catch_up` field: `latest`, or `{ policy: all, window: 7d }`.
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

/// A limit on the runs in progress. `None` is `unlimited`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunCount(pub(crate) Option<u32>);

impl Shape for RunCount {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.text == "unlimited") {
            return Some(RunCount(None));
        }
        let runs = <integer!(ACTIVE_RUNS)>::read(node, reader)?;
        Some(RunCount(Some(u32::try_from(runs.0).ok()?)))
    }

    fn schema() -> Value {
        json!({ "oneOf": [<integer!(ACTIVE_RUNS)>::schema(), { "const": "unlimited" }] })
    }
}

/// The `concurrency` field: `2`, `unlimited`, or `{ limit: 2, overlap: buffer_all }`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConcurrencyShape {
    pub(crate) limit: Option<RunCount>,
    pub(crate) overlap: Option<Overlap>,
}

impl ConcurrencyShape {
    pub(crate) fn is_unlimited(self) -> bool {
        matches!(self.limit, Some(RunCount(None)))
    }
}

impl Shape for ConcurrencyShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(ConcurrencyShape { limit: Some(RunCount::read(node, reader)?), overlap: None });
        }
        if node.get("overlap").and_then(|word| word.scalar()).is_some_and(|word| word.text == "allow_all") {
            let error = reader.invalid_value(node.span, "`allow_all` is not an overlap policy");
            return reader.reject(error.help("to let runs overlap freely, set `concurrency: unlimited`"));
        }

        let fields = ConcurrencyFields::read(node, reader)?;
        let overlap = fields.overlap.value().map(|word| word.0);
        Some(ConcurrencyShape { limit: fields.limit.value().copied(), overlap })
    }

    fn schema() -> Value {
        json!({ "oneOf": [RunCount::schema(), ConcurrencyFields::schema()] })
    }
}

/// The `deadline` field: `2h`, or `{ after: 2h, cancel: true }`.
#[derive(Debug)]
pub(crate) struct DeadlineShape(pub(crate) Deadline);

impl Shape for DeadlineShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(DeadlineShape(Deadline { after: Timeout::read(node, reader)?.0, cancel: false }));
        }

        let fields = DeadlineFields::read(node, reader)?;
        let after = fields.after.value()?.0;
        let cancel = fields.cancel.value()?.0;
        Some(DeadlineShape(Deadline { after, cancel }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Timeout::schema(), DeadlineFields::schema()] })
    }
}

/// The job's `after` field: `[import, clean]`, or `{ jobs: [import, clean], join: latest }`.
#[derive(Debug)]
pub(crate) struct AfterShape {
    pub(crate) jobs: Vec<Spanned<Upstream>>,
    /// How upstream runs are matched. `None` selects the default, which depends on whether the job has a
    /// schedule.
    join: Option<JoinPolicy>,
    pub(crate) on: UpstreamResult,
    pub(crate) allow_gaps: bool,
}

impl AfterShape {
    pub(crate) fn join_policy(&self, has_schedule: bool) -> JoinPolicy {
        self.join.unwrap_or(JoinPolicy::default_for(has_schedule))
    }
}

impl Shape for AfterShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let shape = if matches!(node.value, tree::Value::Map(_)) {
            let fields = AfterFields::read(node, reader)?;
            let join = fields.join.value().map(|join| join.0);
            let on = fields.on.value()?.0;
            let allow_gaps = fields.allow_gaps.value()?.0;
            let Slot::Valid(jobs) = fields.jobs else { return None };
            AfterShape { jobs: jobs.value, join, on, allow_gaps }
        } else {
            AfterShape {
                jobs: reader.items(node, "a list of jobs")?,
                join: None,
                on: UpstreamResult::Succeeded,
                allow_gaps: false,
            }
        };

        // The list is also empty if each of its entries was invalid, which has been reported.
        if matches!(node.get("jobs").map_or(&node.value, |jobs| &jobs.value), tree::Value::List(items) if items.is_empty())
        {
            return reader
                .reject(reader.invalid_value(node.span, "`after` is empty").help("remove it, or add a job"));
        }
        if shape.jobs.is_empty() {
            return None;
        }
        Some(shape)
    }

    fn schema() -> Value {
        json!({ "oneOf": [<Vec<Spanned<Upstream>>>::schema(), AfterFields::schema()] })
    }
}

/// An upstream job, or one of its tasks as `JOB.TASK`. The rules of a job check the two parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Upstream(pub(crate) String);

impl Shape for Upstream {
    const CAN_OMIT_LIST: bool = true;

    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a name")?;
        if let Some((tenant, _)) = text.split_once('/') {
            let error = reader.invalid_value(node.span, "`after` can name only jobs of the same tenant");
            let help = format!(
                "to wait for another tenant's job, list one of its `outputs` here as `inputs: [{{ uri: URI, from: {} }}]`; \
                 that job must have your tenant among the output's `readers`",
                crate::escape(tenant)
            );
            return reader.reject(error.help(help));
        }
        Some(Upstream(if text.contains('.') { text.to_owned() } else { Name::read(node, reader)?.0 }))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^[a-z0-9][a-z0-9_.-]*$" })
    }
}
