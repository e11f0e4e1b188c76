//! Values of the built-in task types: locations, waits, SQL statements and remote jobs.
//!
//! Each type implements `Shape`: `read` parses a YAML node of a job spec, or returns `None` once an error has
//! been reported, and `schema` describes the accepted forms as JSON Schema.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    CONDITIONS_MAX, Condition, ConditionKind, OptionTree, OptionValue, Remote, Sql, Transfer, Wait,
};
use berth_types::time::RequestedDate;
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::fields::{ConditionFields, RemoteFields, SqlFields, WaitFields};
use crate::reader::{Reader, Slot};
use crate::shape::Shape;
use crate::shape::collection::OneOrMore;
use crate::shape::data::read_location;
use crate::shape::duration::{DurationIn, resembles_duration};
use crate::shape::template::TemplateText;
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

/// A wait condition: either a location that must exist, or a map such as `{ exists: LOCATION, min_count: 3
/// }`.
#[derive(Debug, Clone)]
pub(crate) struct ConditionShape(pub(crate) Condition);

impl Shape for ConditionShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        // A bare string is a path, so `wait: 20s` would otherwise wait for a file called `20s`.
        if resembles_duration(node) {
            let error = reader.invalid_value(node.span, "a duration is not a condition");
            return reader.reject(
                error.help("to pause, use a task with `delay: 20s`; for a file, use `{ exists: PATH }`"),
            );
        }
        if node.scalar().is_some_and(|scalar| RequestedDate::parse(&scalar.text).is_some()) {
            let error = reader.invalid_value(node.span, "a time is not a condition");
            return reader.reject(
                error.help("to start at a time, use `schedule.at`; for a file, use `{ exists: PATH }`"),
            );
        }

        if !matches!(node.value, tree::Value::Map(_)) {
            let subject = read_location(node, reader)?;
            return validate_condition(node, reader, ConditionKind::Exists, subject, OptionTree::default());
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

        // Exactly one subject must be set. If the map is `incomplete`, an unknown key or a syntax error has
        // been reported, which is the likely cause.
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

        let settings = [
            ("min_count", fields.min_count.value().map(|count| count.0)),
            ("min_size", fields.min_size.value().map(|size| size.0)),
            ("newer_than", fields.newer_than.value().map(|duration| duration.0.0)),
            ("stable_for", fields.stable_for.value().map(|duration| duration.0.0)),
            ("status", fields.status.value().map(|status| status.0)),
        ];
        let settings =
            settings.into_iter().filter_map(|(name, value)| Some((name, OptionValue::Number(value?))));

        let mut subject = subject.value()?.0.clone();

        // These two subjects are locations, so read them again with the rules for a location.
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
    settings: OptionTree,
) -> Option<ConditionShape> {
    if let Some(error) = kind.subject_error(&subject) {
        let message = format!("{} {error}", quote(&subject.to_string()));
        return reader.reject(reader.invalid_value(node.span, message));
    }

    // `status` is the only setting of an HTTP condition, and no other condition has it.
    let applies = |name: &str| (name == "status") == (kind == ConditionKind::Http);
    if let Some((name, _)) = settings.iter().find(|(name, _)| !applies(name)) {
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
    let text = |text: &TemplateText| OptionValue::Text(text.0.clone());
    let one = |slot: &Slot<TemplateText>| slot.value().map(text);
    let list = |slot: &Slot<OneOrMore<TemplateText>>| {
        Some(OptionValue::List(slot.value()?.0.iter().map(|item| text(&item.value)).collect()))
    };
    let every = fields.every.value()?.0;
    let kind = fields.kind.value()?.0;

    let settings = [
        ("kind", (kind != Remote::DEFAULT_KIND).then(|| OptionValue::Text(Template::literal(kind)))),
        ("url", one(&fields.url)),
        ("submit", one(&fields.submit)),
        ("body", one(&fields.body)),
        ("headers", list(&fields.headers)),
        ("ca", one(&fields.ca)),
        ("id", one(&fields.id)),
        ("status", one(&fields.status)),
        ("state", list(&fields.state)),
        ("succeeded", list(&fields.succeeded)),
        ("failed", list(&fields.failed)),
        ("progress", one(&fields.progress)),
        ("find", one(&fields.find)),
        ("find_body", one(&fields.find_body)),
        ("next_page", one(&fields.next_page)),
        ("idempotent", fields.idempotent.value()?.0.then_some(OptionValue::Bool(true))),
        ("cancel", one(&fields.cancel)),
        ("cancel_body", one(&fields.cancel_body)),
        ("every", Some(OptionValue::Number(every.0))),
    ];
    let settings = settings.into_iter().filter_map(|(name, value)| Some((name, value?)));
    Some(Remote { settings: settings.collect() })
}

#[cfg(test)]
mod tests {
    #[test]
    fn remote_job_of_any_service_can_name_the_fields_with_its_state() {
        for state in ["status", "[state.result_state, state.life_cycle_state]"] {
            let text = format!(
                "apiVersion: berth/v1\nkind: Job\nname: load\ntasks:\n  - name: load\n    remote:\n      \
                 submit: https://example.org/runs\n      body: '{{ \"key\": \"{{key}}\" }}'\n      idempotent: true\n      \
                 id: id\n      status: https://example.org/runs/{{id}}\n      state: {state}\n      \
                 succeeded: done\n      failed: failed\n      cancel: POST https://example.org/runs/{{id}}/cancel\n"
            );
            crate::parse(text.as_bytes(), "load.yaml")
                .unwrap_or_else(|report| panic!("{}", report.render(false)));
        }
    }
}
