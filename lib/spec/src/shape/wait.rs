//! What tasks wait for.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{CONDITIONS_MAX, Condition, ConditionKind, Wait};
use berth_types::time::Millis;
use serde_json::{Value, json};

use crate::fields::{ConditionFields, WaitFields};
use crate::quote::quote;
use crate::reader::{Reader, Slot};
use crate::shape::Shape;
use crate::shape::data::with_window;
use crate::shape::duration::DurationIn;
use crate::shape::template::TemplateText;
use crate::tree::{self, Node};

/// A place that must exist, or `{ exists: PLACE, min_count: 3 }` and the like.
#[derive(Debug, Clone)]
pub(crate) struct ConditionShape(pub(crate) Condition);

impl Shape for ConditionShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            let subject = with_window(node, reader)?;
            return checked(node, reader, (ConditionKind::Exists, subject), Vec::new());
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
            if fields.doubtful {
                return None;
            }
            let words = ConditionKind::ALL.map(|kind| quote(kind.word())).join(", ");
            return reader
                .refuse(reader.illegal(node.span, format!("a condition has exactly one of {words}")));
        };
        let ms = |span: Millis| span.0.to_string();
        let settings = [
            ("min_count", fields.min_count.value().map(|count| count.0.to_string())),
            ("min_size", fields.min_size.value().map(|size| size.0.to_string())),
            ("newer_than", fields.newer_than.value().map(|span| ms(span.0))),
            ("stable_for", fields.stable_for.value().map(|span| ms(span.0))),
            ("status", fields.status.value().map(|status| status.0.to_string())),
        ];
        let settings = settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        let mut subject = subject.value()?.0.clone();
        if let ConditionKind::Exists | ConditionKind::Absent = kind {
            subject = with_window(node.get(kind.word())?, reader)?;
        }
        checked(node, reader, (kind, subject), settings.collect())
    }

    fn schema() -> Value {
        json!({ "oneOf": [TemplateText::schema(), ConditionFields::schema()] })
    }
}

fn checked(
    node: &Node,
    reader: &mut Reader<'_>,
    (kind, subject): (ConditionKind, Template),
    settings: Vec<(String, String)>,
) -> Option<ConditionShape> {
    if let Some(mistake) = kind.mistake(&subject) {
        let message = format!("{} {mistake}", quote(&subject.to_string()));
        return reader.refuse(reader.illegal(node.span, message));
    }
    if let Some((name, _)) =
        settings.iter().find(|(name, _)| (name == "status") != (kind == ConditionKind::Http))
    {
        let message = format!("{} means nothing for {}", quote(name), quote(kind.word()));
        return reader.refuse(reader.illegal(node.span, message));
    }
    Some(ConditionShape(Condition { kind, subject, settings }))
}

/// One condition, a list of them, or a table with `for` and how long to wait.
#[derive(Debug, Clone)]
pub(crate) struct WaitShape(pub(crate) Wait);

impl Shape for WaitShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.get("for").is_some() {
            return wait(&WaitFields::read(node, reader)?).map(WaitShape);
        }
        let conditions = match &node.value {
            tree::Value::List(items) if items.is_empty() || items.len() > CONDITIONS_MAX => {
                let message = format!("there are from 1 to {CONDITIONS_MAX} conditions");
                return reader.refuse(reader.illegal(node.span, message));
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
