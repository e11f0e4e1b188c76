//! Top-level values of a job: API version, kind, task list, parameters and notifications.
//!
//! Each type implements `Shape`: `read` parses a YAML node of a job spec, or returns `None` once an error has
//! been reported, and `schema` describes the accepted forms as JSON Schema.

use std::collections::BTreeMap;

use crate::fields::recipients;
use berth_types::job_spec::{CHANNELS_MAX, Notify, PARAMS_MAX, TASKS_MAX, TaskRole};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, nearest, quote, with_separators};
use crate::fields::{NotifyFields, ParamFields, TaskFields};
use crate::reader::{Reader, Spanned};
use crate::shape::Shape;
use crate::shape::text::Name;
use crate::shape::value::Literal;
use crate::syntax::tree::{self, Node};
use crate::width::truncate;

/// The spec format version that this crate supports.
pub const API_VERSION: &str = "berth/v1";

/// The top-level key that marks a spec as unfinished. `berth import` lists the settings that it could not
/// convert under it.
pub const TODO: &str = "todo";
/// Maximum width of a `todo` item in a message, in terminal columns.
const TODO_WIDTH_MAX: usize = 300;

/// The `apiVersion` field. Only one version exists.
#[derive(Debug)]
pub(crate) struct ApiVersion;

/// The `kind` field.
#[derive(Debug)]
pub(crate) struct Kind;

const KINDS: [&str; 2] = ["Job", "Service"];

impl Shape for ApiVersion {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = &reader.scalar(node, "the API version, `berth/v1`")?.text;
        if text == API_VERSION {
            return Some(ApiVersion);
        }

        let number = text.strip_prefix("berth/v").and_then(|number| number.parse::<u32>().ok());
        let description = match number {
            Some(2..) => "a newer format",
            _ if ["v1", "apps/", "batch/"].iter().any(|start| text.starts_with(start)) => {
                "a Kubernetes manifest"
            }
            _ => "an unknown format",
        };

        let message = format!(
            "unsupported API version {} ({description}); this server supports {API_VERSION}",
            quote(text)
        );
        let help = match number {
            Some(2..) => "upgrade the server, or rewrite the spec for `apiVersion: berth/v1`",
            _ => "set `apiVersion: berth/v1`",
        };
        reader.reject(Diagnostic::new(Code::WrongDocument, node.span, message).help(help))
    }

    fn schema() -> Value {
        json!({ "const": API_VERSION })
    }
}

impl Shape for Kind {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = &reader.scalar(node, "the document kind, `Job` or `Service`")?.text;
        if KINDS.contains(&text.as_str()) {
            return Some(Kind);
        }

        let message = format!("unsupported kind {}; {API_VERSION} supports `Job` and `Service`", quote(text));
        let help =
            intended_kind(text).map_or_else(|| "set `kind: Job` or `kind: Service`".to_owned(), did_you_mean);
        reader.reject(Diagnostic::new(Code::WrongDocument, node.span, message).help(help))
    }

    fn schema() -> Value {
        json!({ "enum": KINDS })
    }
}

/// Reports each item of an unfinished spec's `todo` list, or the list itself if it has none.
pub(crate) fn report_todo(todo: &Node, reader: &mut Reader<'_>) {
    match &todo.value {
        tree::Value::List(items) if !items.is_empty() => {
            for item in items {
                let text = item.scalar().map_or("an item remains", |scalar| scalar.text.as_str());
                let message = format!("unresolved `{TODO}`: {}", truncate(text, TODO_WIDTH_MAX));
                let help = "edit the spec or accept the difference, then delete this item";
                reader.report(Diagnostic::new(Code::Missing, item.span, message).help(help));
            }
        }
        _ => {
            let message = format!("the spec is marked as unfinished by `{TODO}`");
            let help = format!("delete `{TODO}` once the spec is complete");
            reader.report(Diagnostic::new(Code::Missing, todo.span, message).help(help));
        }
    }
}

/// Returns true if the document is meant for another tool or format version, so validating its fields is
/// pointless.
pub(crate) fn is_foreign(root: &Node) -> bool {
    let text = |key| root.get(key).and_then(|node| node.scalar()).map(|scalar| scalar.text.as_str());
    let other_version = text("apiVersion").is_some_and(|version| version != API_VERSION);
    let other_kind = text("kind").is_some_and(|kind| intended_kind(kind).is_none());
    other_version || other_kind
}

/// Reports the unsupported `apiVersion` or `kind` of a document that is meant for another tool or format
/// version. Its other fields are not checked.
pub(crate) fn report_foreign(root: &Node, reader: &mut Reader<'_>) {
    if let Some(node) = root.get("apiVersion") {
        reader.inside("apiVersion", |reader| ApiVersion::read(node, reader));
    }
    if let Some(node) = root.get("kind") {
        reader.inside("kind", |reader| Kind::read(node, reader));
    }
}

/// Returns the kind that `text` is, or is a misspelling of.
fn intended_kind(text: &str) -> Option<&'static str> {
    KINDS.into_iter().find(|kind| *kind == text).or_else(|| nearest(text, KINDS))
}

/// Returns true if the document is meant to be a `kind: Service`.
pub(crate) fn is_service(root: &Node) -> bool {
    root.get("kind").and_then(|kind| intended_kind(&kind.scalar()?.text)) == Some("Service")
}

/// The tasks that were parsed successfully.
#[derive(Debug)]
pub(crate) struct TaskList {
    /// The tasks, in source order.
    pub(crate) tasks: Vec<Spanned<TaskFields>>,
    /// For each entry of `tasks`, whether the spec lists it under `tasks`, `on_failure` or `finally`.
    pub(crate) roles: Vec<TaskRole>,
    /// True if every task's name was parsed. Otherwise, an unresolved reference may point to a task that
    /// failed to parse.
    pub(crate) complete: bool,
}

impl Shape for TaskList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(items) = &node.value else {
            let help = match &node.value {
                tree::Value::Map(_) => "start each task with `- name: ...`",
                _ => "add at least one task: `- name: ...`",
            };
            return reader.reject(reader.type_error(node, "a list of tasks").help(help));
        };

        if items.len() > TASKS_MAX {
            let given = with_separators(items.len() as u64);
            let max = with_separators(TASKS_MAX as u64);
            let message = format!("the job has {given} tasks, but the limit is {max}");
            let help = "use `for_each` for tasks that differ only in their input, or split the job";
            return reader.reject(Diagnostic::new(Code::TooLarge, node.span, message).help(help));
        }
        if items.is_empty() && !node.truncated {
            let help = "add at least one task: `- name: ...`";
            return reader.reject(reader.invalid_value(node.span, "the job has no tasks").help(help));
        }

        let mut tasks = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let name = item.get("name").and_then(|name| name.scalar()).map(|scalar| scalar.text.as_str());
            let read = reader.inside(&format!("[{index}]"), |reader| {
                super::flow::check_group_fields(item, reader);
                let value = reader.in_task(name, |reader| TaskFields::read(item, reader))?;
                Some(Spanned { value, span: item.span, key: item.span, path: reader.spanned_path() })
            });
            tasks.extend(read);
        }

        let named = tasks.iter().filter(|task| task.value.name.valid().is_some()).count();
        Some(TaskList {
            complete: named == items.len() && !node.truncated,
            roles: vec![TaskRole::Main; tasks.len()],
            tasks,
        })
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": TaskFields::schema(), "minItems": 1, "maxItems": TASKS_MAX })
    }
}

/// Named parameters, in source order.
#[derive(Debug)]
pub(crate) struct Params(pub(crate) Vec<(String, Spanned<ParamFields>)>);

impl Shape for Params {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "define one parameter per line: `day: { type: date, default: \"2026-01-31\" }`";
        let params = reader.entries(node, "a map of names to parameters", help, |entry, reader| {
            super::text::check_key(entry, reader);
            ParamFields::read(&entry.value, reader)
        })?;

        if params.len() > PARAMS_MAX {
            let message = format!("a job can have at most {PARAMS_MAX} parameters");
            return reader.reject(reader.invalid_value(node.span, message));
        }
        Some(Params(params))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": ParamFields::schema(), "maxProperties": PARAMS_MAX })
    }
}

/// A job's labels.
#[derive(Debug)]
pub(crate) struct Labels(pub(crate) BTreeMap<String, String>);

impl Shape for Labels {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "use { team: data, tier: 1 }";
        let labels = reader.entries(node, "a map of keys to values", help, |entry, reader| {
            Literal::read(&entry.value, reader)
        })?;
        Some(Labels(labels.into_iter().map(|(key, label)| (key, label.value.0)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": Literal::schema() })
    }
}

/// One channel or a list of channels.
#[derive(Debug)]
pub(crate) struct NotifyList(pub(crate) Vec<Notify>);

/// A channel name, or a map such as `{ channel: ops-mail, on: [failed] }`.
#[derive(Debug, Clone)]
struct Channel(Notify);

impl Shape for NotifyList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(_) = &node.value else {
            return Some(NotifyList(vec![Channel::read(node, reader)?.0]));
        };

        let channels: Vec<Spanned<Channel>> = reader.items(node, "a list of channels")?;
        if channels.len() > CHANNELS_MAX {
            let message =
                format!("the job lists {} channels, but the limit is {CHANNELS_MAX}", channels.len());
            let help = "use one channel with several recipients";
            return reader.reject(reader.invalid_value(node.span, message).help(help));
        }

        for (index, channel) in channels.iter().enumerate() {
            let Notify { channel: name, to, .. } = &channel.value.0;
            if channels[..index]
                .iter()
                .any(|earlier| earlier.value.0.channel == *name && earlier.value.0.to == *to)
            {
                let message = format!("duplicate channel {}", quote(name));
                let help = "list the channel once, with all of its triggers in `on`";
                return reader.reject(reader.invalid_value(channel.span, message).help(help));
            }
        }

        Some(NotifyList(channels.into_iter().map(|channel| channel.value.0).collect()))
    }

    fn schema() -> Value {
        let list = json!({ "type": "array", "items": Channel::schema(), "maxItems": CHANNELS_MAX });
        json!({ "oneOf": [Name::schema(), NotifyFields::schema(), list] })
    }
}

impl Shape for Channel {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::Map(_) = &node.value else {
            return Some(Channel(Notify::always(Name::read(node, reader)?.0)));
        };

        let fields = NotifyFields::read(node, reader)?;
        if let Some(on) = node.get("on")
            && let tree::Value::List(items) = &on.value
            && items.is_empty()
        {
            let help =
                "remove `on` to use the default triggers, or set `notify: []` to disable notifications";
            return reader.reject(reader.invalid_value(on.span, "`on` is empty").help(help));
        }

        let triggers = fields.on.value().map_or(&[][..], Vec::as_slice);
        let on = triggers.iter().map(|word| word.value.0).collect();
        Some(Channel(Notify { channel: fields.channel.value()?.0.clone(), on, to: recipients(&fields.to) }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Name::schema(), NotifyFields::schema()] })
    }
}
