//! Jobs that another system runs.

use berth_types::job_spec::Remote;
use berth_types::job_spec::template::Template;
use serde_json::Value;

use crate::fields::RemoteFields;
use crate::reader::{Reader, Slot};
use crate::shape::Shape;
use crate::shape::one_or_more::OneOrMore;
use crate::shape::template::TemplateText;
use crate::tree::Node;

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
