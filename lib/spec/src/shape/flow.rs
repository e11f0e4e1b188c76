//! Control flow values of a task: conditions, tolerated failures and the members of a group.
//!
//! A group is an item of a task list that has `tasks` of its own, its members. Each type here implements
//! `Shape`, whose `read` parses a YAML node, or reports an error and returns `None`.

use berth_types::job_spec::{AllowFailure, Boundary, COUNT_MAX, GROUP_DEPTH_MAX, Predicate, Trigger};
use serde_json::{Value, json};

use crate::diagnostic::wording::{escape, list, quote};
use crate::fields::TaskFields;
use crate::reader::Reader;
use crate::reader::object::Object;
use crate::shape::Shape;
use crate::shape::job::TaskList;
use crate::syntax::tree::{self, Node};

/// The task fields that a group can have too.
pub(crate) const GROUP_FIELDS: [&str; 10] = [
    "name",
    "after",
    "trigger_rule",
    "if",
    "allow_failure",
    "count",
    "for_each",
    "max_parallel",
    "fail_fast",
    "tasks",
];

/// The `if` field.
#[derive(Debug, Clone)]
pub(crate) struct PredicateText(pub(crate) Predicate);

impl Shape for PredicateText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let Some(text) = node.scalar().map(|scalar| scalar.text.trim()) else {
            return reader.reject(reader.type_error(node, "an expression such as `params.full`"));
        };
        let diagnostic = if text.contains("${") {
            let bare = text.replace("${{", "").replace("${", "").replace('}', "");
            reader
                .invalid_value(
                    node.span,
                    "`if` is an expression, so its variables are written without `${...}`",
                )
                .help(format!("use {}", quote(bare.trim())))
        } else if Trigger::ALL.iter().any(|trigger| trigger.as_str() == text) {
            reader
                .invalid_value(node.span, format!("`{text}` is a trigger rule"))
                .help(format!("use `trigger_rule: {text}`"))
        } else {
            match Predicate::parse(text) {
                Ok(predicate) => return Some(PredicateText(predicate)),
                Err(error) => reader.invalid_value(node.span, format!("invalid `if`: {}", escape(&error))),
            }
        };
        reader.reject(diagnostic)
    }

    fn schema() -> Value {
        json!({ "anyOf": [{ "type": "string" }, { "type": "boolean" }] })
    }
}

/// The `allow_failure` field. `false` and `0` are `None`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllowFailureShape(pub(crate) Option<AllowFailure>);

impl Shape for AllowFailureShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = node.scalar().map_or("", |scalar| &scalar.text);
        match AllowFailure::parse(text) {
            _ if matches!(text, "false" | "0") => Some(AllowFailureShape(None)),
            None => reader.reject(
                reader.type_error(node, "`true`, a number of tasks or a whole percentage such as `5%`"),
            ),
            allowed => Some(AllowFailureShape(allowed)),
        }
    }

    fn schema() -> Value {
        json!({ "anyOf": [
            { "type": "boolean" },
            { "type": "integer", "minimum": 0, "maximum": COUNT_MAX },
            { "type": "string", "pattern": "^[0-9]+%$" },
        ] })
    }
}

/// The `tasks` field of a group.
#[derive(Debug)]
pub(crate) enum Members {
    Listed(TaskList),
    /// Set once groups are flattened: the members are then in the job's list, between an entry task and an
    /// exit task, and this task is one of those two.
    Boundary(Boundary),
}

impl Shape for Members {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        // Each level of nesting adds `.tasks` to the path, as in `tasks[0].tasks[2].tasks`.
        if reader.path().matches(".tasks").count() > GROUP_DEPTH_MAX {
            let message = format!("groups can be nested at most {GROUP_DEPTH_MAX} levels deep");
            return reader.reject(reader.invalid_value(node.span, message));
        }
        if matches!(&node.value, tree::Value::List(items) if items.is_empty()) {
            return reader.reject(reader.invalid_value(node.span, "the group has no tasks"));
        }
        TaskList::read(node, reader).map(Members::Listed)
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": { "type": "object" }, "minItems": 1 })
    }
}

/// Reports the fields that only a task can have, if `item` is a group.
pub(super) fn check_group_fields(item: &Node, reader: &mut Reader<'_>) {
    let (tree::Value::Map(entries), Some(_)) = (&item.value, item.get("tasks")) else { return };
    for entry in entries {
        if TaskFields::LAYOUT.field(&entry.key).is_some() && !GROUP_FIELDS.contains(&entry.key.as_str()) {
            let diagnostic =
                reader.invalid_value(entry.key_span, format!("a group cannot have `{}`", entry.key));
            reader.report(
                diagnostic
                    .why(format!("a group has only {}", list(GROUP_FIELDS)))
                    .help("set it on the group's tasks"),
            );
        }
    }
}
