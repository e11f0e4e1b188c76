//! The semaphores of a task or a job, and the parameters of a child job.

use crate::fields::MessageFields;
use berth_types::job_spec::AwaitedRun;
use berth_types::job_spec::Message;
use berth_types::job_spec::Permits;
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::fields::AwaitedRunFields;
use crate::reader::{Reader, Spanned};
use crate::shape::collection::OneOrMore;
use crate::shape::template::Argument;
use crate::shape::text::{Name, check_key};
use crate::shape::{Shape, integer};
use crate::syntax::tree::{self, Node};

type PermitCount = integer!(PERMITS);

/// Semaphore names, which stand for one permit each, or a map from names to permits.
#[derive(Debug)]
pub(crate) struct Semaphores(pub(crate) Permits);

impl Shape for Semaphores {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(node.value, tree::Value::Map(_)) {
            let entries = reader.entries(node, "a map", "use { NAME: PERMITS }", |entry, reader| {
                check_key(entry, reader);
                u32::try_from(PermitCount::read(&entry.value, reader)?.0).ok()
            })?;
            return Some(Semaphores(entries.into_iter().map(|(name, count)| (name, count.value)).collect()));
        }
        let mut permits = Permits::new();
        for Spanned { value: Name(name), span, .. } in OneOrMore::<Name>::read(node, reader)?.0 {
            if permits.insert(name.clone(), 1).is_some() {
                let error = reader.invalid_value(span, format!("semaphore {} is listed twice", quote(&name)));
                return reader.reject(error.help(format!("for two permits, use `{{ {name}: 2 }}`")));
            }
        }
        Some(Semaphores(permits))
    }

    fn schema() -> Value {
        let counts = json!({ "type": "object", "additionalProperties": PermitCount::schema() });
        json!({ "anyOf": [Name::schema(), { "type": "array", "items": Name::schema(), "minItems": 1 }, counts] })
    }
}

/// Parameter values by name.
#[derive(Debug)]
pub(crate) struct ChildParams(pub(crate) Vec<(String, Spanned<Argument>)>);

impl Shape for ChildParams {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let entries = reader.entries(node, "a map", "use { NAME: VALUE }", |entry, reader| {
            check_key(entry, reader);
            Argument::read(&entry.value, reader)
        });
        entries.map(ChildParams)
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": Argument::schema() })
    }
}

/// The `wait_for_run` field: `load`, or `{ job: load, date: "${run.date-1d}" }`.
#[derive(Debug, Clone)]
pub(crate) struct AwaitedRunShape(pub(crate) AwaitedRun);

impl Shape for AwaitedRunShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some() {
            return Some(AwaitedRunShape(AwaitedRun { job: Name::read(node, reader)?.0, date: None }));
        }
        let fields = AwaitedRunFields::read(node, reader)?;
        let date = fields.date.value().map(|date| date.0.clone());
        Some(AwaitedRunShape(AwaitedRun { job: fields.job.value()?.0.clone(), date }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Name::schema(), AwaitedRunFields::schema()] })
    }
}

/// A task's `notify`, which is easily mistaken for the job's.
#[derive(Debug)]
pub(crate) struct MessageShape(pub(crate) Message);

impl Shape for MessageShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) || node.get("on").is_some() {
            let error = reader.invalid_value(
                node.span,
                "a task's `notify` sends a message, and needs `channel` and `text`",
            );
            return reader
                .reject(error.help("to be told about failures, move `notify` to the top level of the job"));
        }
        MessageFields::read(node, reader)?.build().map(MessageShape)
    }

    fn schema() -> Value {
        MessageFields::schema()
    }
}
