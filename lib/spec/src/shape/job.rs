//! Top-level values of a job: API version, kind, task list, parameters and notifications.

use berth_types::job_spec::{CHANNELS_MAX, JobKind, Notify, PARAMS_MAX, TASKS_MAX};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, grouped, nearest, quote};
use crate::fields::{NotifyFields, ParamFields, TaskFields};
use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::shape::text::Name;
use crate::syntax::tree::{self, Node};

/// The version of the format that this crate reads.
pub const API_VERSION: &str = "berth/v1";

/// The version of the format. There is only one.
#[derive(Debug)]
pub(crate) struct ApiVersion;

/// The kind of the document.
#[derive(Debug)]
pub(crate) struct Kind(pub(crate) JobKind);

impl Shape for ApiVersion {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = &reader.scalar(node, "the version of the format, `berth/v1`")?.text;
        if text == API_VERSION {
            return Some(ApiVersion);
        }
        let number = text.strip_prefix("berth/v").and_then(|number| number.parse::<u32>().ok());
        let what = match number {
            Some(2..) => "a later version of the format",
            _ if ["v1", "apps/", "batch/"].iter().any(|start| text.starts_with(start)) => "for Kubernetes",
            _ => "an unknown format",
        };
        let message =
            format!("the document is of version {}, {what}; this server speaks {API_VERSION}", quote(text));
        let help = match number {
            Some(2..) => "use a newer server, or write the spec for `apiVersion: berth/v1`",
            _ => "write `apiVersion: berth/v1`",
        };
        reader.refuse(Diagnostic::new(Code::WrongDocument, node.span, message).help(help))
    }

    fn schema() -> Value {
        json!({ "const": API_VERSION })
    }
}

impl Shape for Kind {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = &reader.scalar(node, "the kind of the document, `Job`")?.text;
        let found = match text.as_str() {
            "Job" => return Some(Kind(JobKind::Job)),
            "Service" => {
                let message = "the kind `Service` is known, but this version of Berth does not honour it yet";
                Diagnostic::new(Code::NotHonoured, node.span, message).help("write `kind: Job`")
            }
            other => {
                let message = format!(
                    "the document is of kind {}; with {API_VERSION} this server speaks `Job`",
                    quote(other)
                );
                let help =
                    if is_misspelt(other) { did_you_mean("Job") } else { "write `kind: Job`".to_owned() };
                Diagnostic::new(Code::WrongDocument, node.span, message).help(help)
            }
        };
        reader.refuse(found)
    }

    fn schema() -> Value {
        json!({ "enum": ["Job"] })
    }
}

/// True if the document is made for another program or version. Its fields then mean nothing here.
pub(crate) fn is_foreign(root: &Node) -> bool {
    let text = |key| root.get(key).and_then(|node| node.scalar()).map(|scalar| scalar.text.as_str());
    let other_version = text("apiVersion").is_some_and(|version| version != API_VERSION);
    let other_kind =
        text("kind").is_some_and(|kind| !matches!(kind, "Job" | "Service") && !is_misspelt(kind));
    other_version || other_kind
}

/// Notes the foreign version or kind of a document, and nothing else about it.
pub(crate) fn note_foreign(root: &Node, reader: &mut Reader<'_>) {
    if let Some(node) = root.get("apiVersion") {
        reader.inside("apiVersion", |reader| ApiVersion::read(node, reader));
    }
    if let Some(node) = root.get("kind") {
        reader.inside("kind", |reader| Kind::read(node, reader));
    }
}

fn is_misspelt(kind: &str) -> bool {
    nearest(kind, ["Job"]).is_some()
}

/// The tasks that could be read.
#[derive(Debug)]
pub(crate) struct TaskList {
    /// In the order of the text.
    pub(crate) tasks: Vec<At<TaskFields>>,
    /// True if the name of every task could be read. Only then does a missing name mean that there is no such
    /// task.
    pub(crate) complete: bool,
}

impl Shape for TaskList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(items) = &node.value else {
            let help = match &node.value {
                tree::Value::Map(_) => "begin each task with `- name: ...`",
                _ => "write at least one task: `- name: ...`",
            };
            return reader.refuse(reader.type_mistake(node, "a list of tasks").help(help));
        };
        if items.len() > TASKS_MAX {
            let (given, max) = (grouped(items.len() as u64), grouped(TASKS_MAX as u64));
            let message = format!("the job has {given} tasks; at most {max} can be named");
            let help = "use `count` for tasks that differ only in their input, or split the job";
            return reader.refuse(Diagnostic::new(Code::TooLarge, node.span, message).help(help));
        }
        if items.is_empty() && !node.truncated {
            return reader.refuse(
                reader.illegal(node.span, "the job has no tasks").help("write at least one: `- name: ...`"),
            );
        }
        let mut tasks = Vec::new();
        for (place, item) in items.iter().enumerate() {
            let name = item.get("name").and_then(|name| name.scalar()).map(|scalar| scalar.text.as_str());
            let read = reader.inside(&format!("[{place}]"), |reader| {
                let value = reader.in_task(name, |reader| TaskFields::read(item, reader))?;
                Some(At { value, span: item.span, key: item.span, path: reader.path().to_owned() })
            });
            tasks.extend(read);
        }
        let named = tasks.iter().filter(|task| task.value.name.good().is_some()).count();
        Some(TaskList { complete: named == items.len() && !node.truncated, tasks })
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": TaskFields::schema(), "minItems": 1, "maxItems": TASKS_MAX })
    }
}

/// Parameters by name, in the order of the text.
#[derive(Debug)]
pub(crate) struct Params(pub(crate) Vec<(String, At<ParamFields>)>);

impl Shape for Params {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "write `day: { type: date, default: \"2026-01-31\" }`, one a line";
        let params = reader.entries(node, ("a map of names and parameters", help), |entry, reader| {
            super::text::check_key(entry, reader);
            ParamFields::read(&entry.value, reader)
        })?;
        if params.len() > PARAMS_MAX {
            let message = format!("a job has at most {PARAMS_MAX} parameters");
            return reader.refuse(reader.illegal(node.span, message));
        }
        Some(Params(params))
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": ParamFields::schema(), "maxProperties": PARAMS_MAX })
    }
}

/// One channel or a list of channels.
#[derive(Debug)]
pub(crate) struct NotifyList(pub(crate) Vec<Notify>);

/// The name of a channel, or `{ channel: ops-mail, on: [failed] }`.
#[derive(Debug, Clone)]
struct Channel(Notify);

impl Shape for NotifyList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(_) = &node.value else {
            return Some(NotifyList(vec![Channel::read(node, reader)?.0]));
        };
        let channels: Vec<At<Channel>> = reader.items(node, "a list of channels")?;
        if channels.len() > CHANNELS_MAX {
            let message = format!("the job names {} channels; {CHANNELS_MAX} are the most", channels.len());
            return reader
                .refuse(reader.illegal(node.span, message).help("let one channel reach several people"));
        }
        for (place, channel) in channels.iter().enumerate() {
            let name = &channel.value.0.channel;
            if channels[..place].iter().any(|earlier| earlier.value.0.channel == *name) {
                let message = format!("the channel {} is named twice", quote(name));
                let help = "name it once, with all occasions in `on`";
                return reader.refuse(reader.illegal(channel.span, message).help(help));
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
        if let Some(on) =
            node.get("on").filter(|on| matches!(&on.value, tree::Value::List(items) if items.is_empty()))
        {
            let help = "leave `on` out for all occasions, or write `notify: []` to tell nobody";
            return reader.refuse(reader.illegal(on.span, "`on` names no occasion").help(help));
        }
        let on = fields.on.value().map_or(&[][..], Vec::as_slice).iter().map(|word| word.value.0).collect();
        Some(Channel(Notify { channel: fields.channel.value()?.0.clone(), on }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Name::schema(), NotifyFields::schema()] })
    }
}
