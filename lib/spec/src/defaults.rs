//! Copies a job's `defaults` into its tasks before they are read. Every rule then sees complete tasks, and a
//! diagnostic about a copied value points into `defaults`.
//!
//! This works on the YAML tree. A task inherits only the fields that suit its executor, the key that says
//! what it runs, such as `exec`. Its own value wins, but some maps are merged: the default
//! `env: {A: 1, B: 2}` and a task's `env: {B: 3}` give `{A: 1, B: 3}`. Copying can multiply the size of a
//! document, so the size limits are checked again.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::job_spec::TaskRole;

use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{list, quote};
use crate::fields::DefaultsFields;
use crate::fields::service::entry_layout;
use crate::limits::{EXPANDED_BYTES_MAX, NODES_MAX};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::syntax::tree::{Entry, Node, Value};

/// The maps whose keys a task inherits one by one.
const MERGED: [&str; 5] = ["env", "resources", "python", "container", "files"];

/// Returns the executors whose tasks inherit a field.
fn executors(field: &str) -> &'static [&'static str] {
    match field {
        "container" => &["container"],
        "python" => &["python"],
        "files" | "security" | "stop_signal" | "stop_scope" => &["exec", "python", "container"],
        // The other executors only poll, and request very little.
        "resources" | "connections" => &["exec", "python", "container", "transfer", "fake"],
        // A wait has a timeout of its own, is retried for as long as that lasts, and must not block other tasks.
        "retry" | "timeout" | "semaphores" => {
            &["exec", "python", "container", "transfer", "remote", "sql", "fake"]
        }
        _ => &["exec", "python", "container", "transfer", "remote", "sql", "wait", "fake"],
    }
}

/// Returns the document with its defaults applied, or `None` after reporting that it would be too large.
pub(crate) fn apply(root: &Arc<Node>, reader: &mut Reader<'_>) -> Option<Arc<Node>> {
    let Some(defaults) = root.get("defaults") else { return Some(Arc::clone(root)) };

    // Validate the defaults with a throwaway reader, and do not copy invalid ones. Their errors are then
    // reported once, when the job is read, instead of once per task.
    let mut trial = Reader::new(reader.source);
    if DefaultsFields::read(defaults, &mut trial).is_none() || trial.has_errors() {
        return Some(Arc::clone(root));
    }

    let mut merger =
        Merger { defaults: defaults.entries(), used: BTreeSet::new(), nodes: root.nodes, bytes: root.bytes };
    let Some(merged) = merger.apply_to_lists(root) else {
        let diagnostic = Diagnostic::new(
            Code::TooLarge,
            defaults.span,
            "the job is too large with these defaults in every task",
        );
        return reader.reject(
            diagnostic.at_path("defaults").help("set large values only in the tasks that need them"),
        );
    };

    let unused = merger.defaults.iter().filter(|entry| !merger.used.contains(&*entry.key));
    for Entry { key, key_span, .. } in unused {
        let message = format!("the default for {} applies to none of the job's tasks", quote(key));
        let diagnostic = Diagnostic::new(Code::IllegalValue, *key_span, message)
            .why(format!("it applies to these executors: {}", list(executors(key).iter().copied())))
            .help("remove it")
            .at_path(format!("defaults.{key}"));
        reader.report(Diagnostic { severity: Severity::Warning, ..diagnostic });
    }

    Some(root.with_value(Value::Map(merged)))
}

struct Merger<'a> {
    defaults: &'a [Entry],
    used: BTreeSet<&'a str>,
    /// The size of the document so far, as in [`Node`].
    nodes: u64,
    bytes: u64,
}

impl Merger<'_> {
    /// Returns the entries of a map, with the defaults applied to its lists of tasks.
    fn apply_to_lists(&mut self, map: &Node) -> Option<Vec<Entry>> {
        let mut fields = map.entries().to_vec();
        for field in &mut fields {
            let is_service = field.key == "services";
            if let Value::List(tasks) = &field.value.value
                && (is_service || TaskRole::ALL.iter().any(|role| role.as_str() == field.key))
            {
                let tasks =
                    tasks.iter().map(|task| self.apply_to_task(task, is_service)).collect::<Option<_>>()?;
                field.value = field.value.with_value(Value::List(tasks));
            }
        }
        Some(fields)
    }

    /// Returns the task with the defaults that it inherits, or `None` once the document is too large.
    fn apply_to_task(&mut self, task: &Arc<Node>, is_service: bool) -> Option<Arc<Node>> {
        let Value::Map(_) = task.value else { return Some(Arc::clone(task)) };

        // The task may be a group with a list of tasks of its own.
        let mut fields = self.apply_to_lists(task)?;

        let applies = |default: &&Entry| {
            executors(&default.key).iter().any(|executor| task.get(executor).is_some())
                && (!is_service || entry_layout().field(&default.key).is_some())
        };
        for default in self.defaults.iter().filter(applies) {
            self.used.insert(&default.key);
            self.nodes += default.value.nodes;
            self.bytes += default.value.bytes;

            match fields.iter_mut().find(|own| own.key == default.key) {
                None => fields.push(default.clone()),
                Some(own) if MERGED.contains(&&*own.key) => own.value = merge(&default.value, &own.value),
                Some(_) => {}
            }
        }

        if self.nodes > NODES_MAX || self.bytes > EXPANDED_BYTES_MAX {
            return None;
        }
        Some(task.with_value(Value::Map(fields)))
    }
}

/// Adds the keys of a default map that the task's own map does not set.
fn merge(default: &Node, own: &Arc<Node>) -> Arc<Node> {
    let Value::Map(fields) = &own.value else { return Arc::clone(own) };

    let keys: BTreeSet<&String> = fields.iter().map(|field| &field.key).collect();
    let inherited = default.entries().iter().filter(|field| !keys.contains(&field.key));
    own.with_value(Value::Map(inherited.chain(fields).cloned().collect()))
}
