//! Values of the built-in task types: transfers, waits and remote jobs.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{CONDITIONS_MAX, Condition, ConditionKind, Remote, Transfer, Wait};
use berth_types::time::Millis;
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::fields::{ConditionFields, RemoteFields, TransferFields, WaitFields};
use crate::reader::object::Object;
use crate::reader::{Reader, Slot};
use crate::shape::Shape;
use crate::shape::collection::OneOrMore;
use crate::shape::data::with_window;
use crate::shape::duration::DurationIn;
use crate::shape::template::TemplateText;
use crate::shape::text::FreeText;
use crate::syntax::tree::{self, Node};

/// A path of the node, or `az://CONNECTION/CONTAINER/PATH`.
#[derive(Debug, Clone)]
pub(crate) struct Place(pub(crate) Template);

impl Shape for Place {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let place = with_window(node, reader)?;
        let mistake = match reader.field() {
            "to" => Transfer::destination_mistake(&place),
            _ => Transfer::place_mistake(&place),
        };
        let Some(mistake) = mistake else { return Some(Place(place)) };
        let message = format!("{} {mistake}", quote(&place.to_string()));
        reader.refuse(reader.illegal(node.span, message))
    }

    fn schema() -> Value {
        TemplateText::schema()
    }
}

/// The copy that these fields describe. Settings with their default are left out.
pub(crate) fn transfer(fields: &TransferFields) -> Option<Transfer> {
    let mut options = Vec::new();
    let mut add = |name: &str, value: Template| options.push((name.to_owned(), value));
    for (name, texts) in [
        ("include", &fields.include),
        ("exclude", &fields.exclude),
        ("mask", &fields.mask),
        ("drop", &fields.drop),
    ] {
        let texts = texts.value().map_or(&[][..], |texts| &texts.0);
        texts.iter().for_each(|text| add(name, Template::literal(text.value.0.as_str())));
    }
    for (name, number) in [
        ("min_size", fields.min_size.value().map(|size| size.0)),
        ("max_size", fields.max_size.value().map(|size| size.0)),
        ("newer_than", fields.newer_than.value().map(|span| span.0.0)),
        ("older_than", fields.older_than.value().map(|span| span.0.0)),
    ] {
        number.iter().for_each(|number| add(name, Template::literal(number.to_string())));
    }
    for (name, word) in [
        ("overwrite", fields.overwrite.value()?.0),
        ("rows", fields.rows.value()?.0),
        ("verify", fields.verify.value()?.0),
    ] {
        if Some(word) != TransferFields::LAYOUT.field(name)?.default {
            add(name, Template::literal(word));
        }
    }
    let literal = |slot: &Slot<FreeText>| slot.value().map(|text| Template::literal(text.0.as_str()));
    let template = |slot: &Slot<TemplateText>| slot.value().map(|text| text.0.clone());
    for (name, value) in [
        ("archive", fields.archive.value().map(|archive| Template::literal(archive.0))),
        ("id", literal(&fields.id)),
        ("query", template(&fields.query)),
        ("newer_by", literal(&fields.newer_by)),
        ("restore", template(&fields.restore)),
    ] {
        value.into_iter().for_each(|value| add(name, value));
    }
    for (name, pairs) in [("rename", &fields.rename), ("add", &fields.add)] {
        for (key, value) in pairs.value().map_or(&[][..], |pairs| &pairs.0) {
            add(name, Template::parse(&format!("{}={value}", Template::literal(key.as_str()))).ok()?);
        }
    }
    for (name, number) in [
        ("mirror", fields.mirror.value().map(|percent| percent.0)),
        ("bad_rows", fields.bad_rows.value().map(|count| count.0)),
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
    Some(Transfer { from: fields.from.value()?.0.clone(), to: fields.to.value()?.0.clone(), options })
}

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

/// The table of a job elsewhere, with requests that fit together.
#[derive(Debug, Clone)]
pub(crate) struct RemoteShape(pub(crate) Remote);

impl Shape for RemoteShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let fields = RemoteFields::read(node, reader)?;
        if fields.doubtful {
            return None;
        }
        let remote = remote(&fields)?;
        if let Some(mistake) = remote.mistake() {
            return reader.refuse(reader.illegal(node.span, mistake));
        }
        Some(RemoteShape(remote))
    }

    fn schema() -> Value {
        RemoteFields::schema()
    }
}

/// Settings that are not given are left out, and so are those with their default.
fn remote(fields: &RemoteFields) -> Option<Remote> {
    let one = |slot: &Slot<TemplateText>| slot.value().map(|text| text.0.clone());
    let lines = |slot: &Slot<OneOrMore<TemplateText>>| {
        let lines: Vec<String> = slot.value()?.0.iter().map(|line| line.value.0.to_string()).collect();
        Template::parse(&lines.join("\n")).ok()
    };
    let every = fields.every.value()?.0;
    let settings = [
        ("submit", one(&fields.submit)),
        ("body", one(&fields.body)),
        ("headers", lines(&fields.headers)),
        ("id", one(&fields.id)),
        ("status", one(&fields.status)),
        ("state", one(&fields.state)),
        ("succeeded", lines(&fields.succeeded)),
        ("failed", lines(&fields.failed)),
        ("progress", one(&fields.progress)),
        ("find", one(&fields.find)),
        ("find_body", one(&fields.find_body)),
        ("repeatable", fields.repeatable.value()?.0.then(|| Template::literal("true"))),
        ("cancel", one(&fields.cancel)),
        ("cancel_body", one(&fields.cancel_body)),
        ("every", Some(Template::literal(every.0.to_string()))),
    ];
    let settings = settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    Some(Remote { settings: settings.collect() })
}
