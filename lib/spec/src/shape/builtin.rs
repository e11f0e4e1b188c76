//! Values of the built-in task types: transfers, waits, SQL statements and remote jobs.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    CONDITIONS_MAX, Condition, ConditionKind, OPTIONS_MAX, Remote, Sql, Transfer, Wait,
};
use berth_types::time::Millis;
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::fields::{ConditionFields, CsvFields, RemoteFields, SqlFields, TransferFields, WaitFields};
use crate::reader::object::Object;
use crate::reader::{Reader, Slot};
use crate::shape::Shape;
use crate::shape::collection::OneOrMore;
use crate::shape::data::read_location;
use crate::shape::duration::{DurationIn, resembles_duration};
use crate::shape::template::TemplateText;
use crate::shape::text::FreeText;
use crate::syntax::tree::{self, Node};

/// A transfer location: a path on the node, or a URI such as `az://CONNECTION/CONTAINER/PATH`.
#[derive(Debug, Clone)]
pub(crate) struct Location(pub(crate) Template);

impl Shape for Location {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let location = read_location(node, reader)?;
        let error = match reader.field() {
            "to" => Transfer::destination_error(&location),
            _ => Transfer::location_error(&location),
        };
        let Some(error) = error else { return Some(Location(location)) };
        let message = format!("{} {error}", quote(&location.to_string()));
        reader.reject(reader.invalid_value(node.span, message))
    }

    fn schema() -> Value {
        TemplateText::schema()
    }
}

/// A transfer whose options all work with its stores.
#[derive(Debug, Clone)]
pub(crate) struct TransferShape(pub(crate) Transfer);

impl Shape for TransferShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let fields = TransferFields::read(node, reader)?;
        if fields.incomplete {
            return None;
        }
        let transfer = transfer(&fields)?;
        if transfer.options.len() > OPTIONS_MAX {
            let message =
                format!("a transfer can have at most {OPTIONS_MAX} options, counting each list item");
            return reader.reject(reader.invalid_value(node.span, message));
        }
        let Err(error) = transfer.check_options() else { return Some(TransferShape(transfer)) };
        let span = node.get(&error.option).map_or(node.span, |value| value.span);
        reader.reject(reader.invalid_value(span, error.message))
    }

    fn schema() -> Value {
        TransferFields::schema()
    }
}

/// Builds a transfer from its fields. Options at their default value are omitted.
fn transfer(fields: &TransferFields) -> Option<Transfer> {
    let mut options = Vec::new();
    let mut add = |name: &str, value: Template| options.push((name.to_owned(), value));
    for (name, strings) in [
        ("include", &fields.include),
        ("exclude", &fields.exclude),
        ("mask", &fields.mask),
        ("drop", &fields.drop),
    ] {
        let strings = strings.value().map_or(&[][..], |strings| &strings.0);
        strings.iter().for_each(|text| add(name, Template::literal(text.value.0.as_str())));
    }
    for (name, number) in [
        ("min_size", fields.min_size.value().map(|size| size.0)),
        ("max_size", fields.max_size.value().map(|size| size.0)),
        ("newer_than", fields.newer_than.value().map(|duration| duration.0.0)),
        ("older_than", fields.older_than.value().map(|duration| duration.0.0)),
    ] {
        number.iter().for_each(|number| add(name, Template::literal(number.to_string())));
    }
    for (name, word) in [
        ("overwrite", fields.overwrite.value()?.0),
        ("rows", fields.rows.value()?.0),
        ("verify", fields.verify.value()?.0),
        ("new_columns", fields.new_columns.value()?.0),
        ("server_side", fields.server_side.value()?.0),
    ] {
        if Some(word) != TransferFields::LAYOUT.field(name)?.default {
            add(name, Template::literal(word));
        }
    }
    for (name, flag) in [
        ("exact", &fields.exact),
        ("allow_empty", &fields.allow_empty),
        ("take_over", &fields.take_over),
        ("row_security", &fields.row_security),
        ("changes", &fields.changes),
        ("data_stream", &fields.data_stream),
    ] {
        if flag.value()?.0 {
            add(name, Template::literal("true"));
        }
    }
    let template = |slot: &Slot<TemplateText>| slot.value().map(|text| text.0.clone());
    for (name, value) in [
        ("archive", fields.archive.value().map(|archive| Template::literal(archive.0))),
        ("extract", fields.extract.value().map(|format| Template::literal(format.0))),
        ("id", literal(&fields.id)),
        ("query", template(&fields.query)),
        ("newer_by", literal(&fields.newer_by)),
        ("lookback", literal(&fields.lookback)),
        ("mask_key", literal(&fields.mask_key)),
        ("restore", template(&fields.restore)),
    ] {
        value.into_iter().for_each(|value| add(name, value));
    }
    for (name, pairs) in
        [("rename", &fields.rename), ("add", &fields.add), ("cast", &fields.cast), ("types", &fields.types)]
    {
        for (key, value) in pairs.value().map_or(&[][..], |pairs| &pairs.0) {
            add(name, Template::parse(&format!("{}={value}", Template::literal(key.as_str()))).ok()?);
        }
    }
    for (name, number) in [
        ("mirror", fields.mirror.value().map(|percent| percent.0)),
        ("bad_rows", fields.bad_rows.value().map(|count| count.0)),
        ("splits", fields.splits.value().map(|count| count.0)),
        ("generations", fields.generations.value().map(|count| count.0)),
        ("max_rate", fields.max_rate.value().map(|rate| rate.0)),
    ] {
        number.iter().for_each(|number| add(name, Template::literal(number.to_string())));
    }
    for lookup in fields.lookup.value().map_or(&[][..], |lookups| &lookups.0) {
        let lookup = &lookup.value;
        add("lookup", lookup.from.value()?.0.clone());
        add("by", literal(&lookup.by)?);
        let taken = &lookup.take.value()?.0;
        taken.iter().for_each(|name| add("take", Template::literal(name.value.0.as_str())));
    }
    options.extend(fields.csv.value().map(csv_options).unwrap_or_default());
    Some(Transfer { from: fields.from.value()?.0.clone(), to: fields.to.value()?.0.clone(), options })
}

fn csv_options(fields: &CsvFields) -> Vec<(String, Template)> {
    let has_no_header = fields.header.value().is_some_and(|header| !header.0);
    let settings = [
        ("delimiter", literal(&fields.delimiter)),
        ("quote", literal(&fields.quote)),
        ("escape", literal(&fields.escape)),
        ("encoding", literal(&fields.encoding)),
        ("header", has_no_header.then(|| Template::literal("false"))),
        ("null", literal(&fields.null)),
    ];
    let columns = fields.columns.value().into_iter().flat_map(|columns| &columns.0);
    let columns = columns.map(|column| ("columns", Some(Template::literal(column.value.0.as_str()))));
    settings
        .into_iter()
        .chain(columns)
        .filter_map(|(name, value)| Some((format!("csv.{name}"), value?)))
        .collect()
}

fn literal(slot: &Slot<FreeText>) -> Option<Template> {
    slot.value().map(|text| Template::literal(text.0.as_str()))
}

/// A wait condition: either a location that must exist, or a map such as `{ exists: LOCATION, min_count: 3
/// }`.
#[derive(Debug, Clone)]
pub(crate) struct ConditionShape(pub(crate) Condition);

impl Shape for ConditionShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if resembles_duration(node) {
            let error = reader.invalid_value(node.span, "a duration is not a condition");
            return reader.reject(
                error.help("to pause, use a task with `delay: 20s`; for a file, use `{ exists: PATH }`"),
            );
        }
        if !matches!(node.value, tree::Value::Map(_)) {
            let subject = read_location(node, reader)?;
            return validate_condition(node, reader, ConditionKind::Exists, subject, Vec::new());
        }
        let fields = ConditionFields::read(node, reader)?;
        let subjects = [
            (ConditionKind::Exists, &fields.exists),
            (ConditionKind::Absent, &fields.absent),
            (ConditionKind::Http, &fields.http),
            (ConditionKind::Tcp, &fields.tcp),
            (ConditionKind::Command, &fields.command),
            (ConditionKind::Connection, &fields.connection),
        ];
        let mut given = subjects.into_iter().filter(|(_, slot)| !matches!(slot, Slot::Absent));
        let (Some((kind, subject)), None) = (given.next(), given.next()) else {
            if fields.incomplete {
                return None;
            }
            let words = ConditionKind::ALL.map(|kind| quote(kind.as_str())).join(", ");
            return reader.reject(
                reader.invalid_value(node.span, format!("a condition must have exactly one of {words}")),
            );
        };
        let ms = |duration: Millis| duration.0.to_string();
        let settings = [
            ("min_count", fields.min_count.value().map(|count| count.0.to_string())),
            ("min_size", fields.min_size.value().map(|size| size.0.to_string())),
            ("newer_than", fields.newer_than.value().map(|duration| ms(duration.0))),
            ("stable_for", fields.stable_for.value().map(|duration| ms(duration.0))),
            ("status", fields.status.value().map(|status| status.0.to_string())),
        ];
        let settings = settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        let mut subject = subject.value()?.0.clone();
        if let ConditionKind::Exists | ConditionKind::Absent = kind {
            subject = read_location(node.get(kind.as_str())?, reader)?;
        }
        validate_condition(node, reader, kind, subject, settings.collect())
    }

    fn schema() -> Value {
        json!({ "oneOf": [TemplateText::schema(), ConditionFields::schema()] })
    }
}

fn validate_condition(
    node: &Node,
    reader: &mut Reader<'_>,
    kind: ConditionKind,
    subject: Template,
    settings: Vec<(String, String)>,
) -> Option<ConditionShape> {
    if let Some(error) = kind.subject_error(&subject) {
        let message = format!("{} {error}", quote(&subject.to_string()));
        return reader.reject(reader.invalid_value(node.span, message));
    }
    if let Some((name, _)) =
        settings.iter().find(|(name, _)| (name == "status") != (kind == ConditionKind::Http))
    {
        let message = format!("{} does not apply to {}", quote(name), quote(kind.as_str()));
        return reader.reject(reader.invalid_value(node.span, message));
    }
    Some(ConditionShape(Condition { kind, subject, settings }))
}

/// One condition, a list of conditions, or a map with `for` and timeout settings.
#[derive(Debug, Clone)]
pub(crate) struct WaitShape(pub(crate) Wait);

impl Shape for WaitShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.get("for").is_some() {
            return wait(&WaitFields::read(node, reader)?).map(WaitShape);
        }
        let conditions = match &node.value {
            tree::Value::List(items) if items.is_empty() || items.len() > CONDITIONS_MAX => {
                let message = format!("expected 1 to {CONDITIONS_MAX} conditions");
                return reader.reject(reader.invalid_value(node.span, message));
            }
            tree::Value::List(_) => {
                let conditions = reader.items::<ConditionShape>(node, "a list of conditions")?;
                conditions.into_iter().map(|condition| condition.value.0).collect()
            }
            _ => vec![ConditionShape::read(node, reader)?.0],
        };
        Some(WaitShape(Wait::until(conditions)))
    }

    fn schema() -> Value {
        let list = json!({ "type": "array", "items": ConditionShape::schema(), "maxItems": CONDITIONS_MAX });
        json!({ "oneOf": [TemplateText::schema(), ConditionFields::schema(), WaitFields::schema(), list] })
    }
}

fn wait(fields: &WaitFields) -> Option<Wait> {
    let DurationIn(every) = fields.every.value()?;
    Some(Wait {
        conditions: fields.conditions.value()?.0.iter().map(|condition| condition.value.0.clone()).collect(),
        every: *every,
        timeout: fields.timeout.value().map(|timeout| timeout.0),
        runs_anyway: fields.on_timeout.value()?.0 == "run",
        skips: fields.on_timeout.value()?.0 == "skip",
    })
}

/// A validated `sql` task.
#[derive(Debug, Clone)]
pub(crate) struct SqlShape(pub(crate) Sql);

impl Shape for SqlShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let fields = SqlFields::read(node, reader)?;
        let sql = Sql {
            connection: fields.connection.value()?.0.clone(),
            statements: fields.run.value()?.0.iter().map(|statement| statement.value.0.clone()).collect(),
            transaction: fields.transaction.value()?.0,
        };
        match sql.validation_error() {
            Some(error) => reader.reject(reader.invalid_value(node.span, error)),
            None => Some(SqlShape(sql)),
        }
    }

    fn schema() -> Value {
        SqlFields::schema()
    }
}

/// A validated remote job.
#[derive(Debug, Clone)]
pub(crate) struct RemoteShape(pub(crate) Remote);

impl Shape for RemoteShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let fields = RemoteFields::read(node, reader)?;
        if fields.incomplete {
            return None;
        }
        let remote = remote(&fields)?;
        if let Some(error) = remote.validation_error() {
            return reader.reject(reader.invalid_value(node.span, error));
        }
        Some(RemoteShape(remote))
    }

    fn schema() -> Value {
        RemoteFields::schema()
    }
}

/// Builds a remote job from its fields. Settings that are unset or at their default are omitted.
fn remote(fields: &RemoteFields) -> Option<Remote> {
    let one = |slot: &Slot<TemplateText>| slot.value().map(|text| text.0.clone());
    let lines = |slot: &Slot<OneOrMore<TemplateText>>| {
        let lines: Vec<String> = slot.value()?.0.iter().map(|line| line.value.0.to_string()).collect();
        Template::parse(&lines.join("\n")).ok()
    };
    let every = fields.every.value()?.0;
    let kind = fields.kind.value()?.0;
    let settings = [
        ("kind", (kind != Remote::DEFAULT_KIND).then(|| Template::literal(kind))),
        ("url", one(&fields.url)),
        ("submit", one(&fields.submit)),
        ("body", one(&fields.body)),
        ("headers", lines(&fields.headers)),
        ("ca", one(&fields.ca)),
        ("id", one(&fields.id)),
        ("status", one(&fields.status)),
        ("state", one(&fields.state)),
        ("succeeded", lines(&fields.succeeded)),
        ("failed", lines(&fields.failed)),
        ("progress", one(&fields.progress)),
        ("find", one(&fields.find)),
        ("find_body", one(&fields.find_body)),
        ("next_page", one(&fields.next_page)),
        ("idempotent", fields.idempotent.value()?.0.then(|| Template::literal("true"))),
        ("cancel", one(&fields.cancel)),
        ("cancel_body", one(&fields.cancel_body)),
        ("every", Some(Template::literal(every.0.to_string()))),
    ];
    let settings = settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    Some(Remote { settings: settings.collect() })
}
