//! Computes the differences between a spec and the version that is currently registered.
//!
//! Both jobs are converted to the tree from which their canonical YAML is printed, so the formatting of the
//! original files does not matter. Job fields are compared as whole values. Tasks are matched by name and
//! compared field by field. The result reads like this:
//!
//! ```text
//! ~ priority: 50 -> 80
//! ~ tasks.merge.resources.cpu: 1 -> 2
//! + tasks.report
//! ```

use std::collections::BTreeMap;

use berth_types::job_spec::{JobSpec, Notify, Param, Schedule, TaskSpec, UpstreamResult};
use serde_json::{Value, json};
use unicode_segmentation::UnicodeSegmentation;

use crate::width::{cluster_columns, truncate};
use crate::write::node::{INDENT, Map, Node};
use crate::write::tasks::{Tasks, list_of};
use crate::write::{Purpose, job_fields, schedule_fields, service, tenancy};

/// The job fields that a diff lists first. The others follow in the order of the document.
const LEADING_FIELDS: [&str; 13] = [
    "kind",
    "priority",
    "schedule",
    "depends_on_past",
    "concurrency",
    "semaphores",
    "notify",
    "deadline",
    "timeout",
    "queue_timeout",
    "cleanup_timeout",
    "after",
    "params",
];
/// The name and the tenant identify the job, and `for_each_tenant` is compared part by part.
const SKIPPED_FIELDS: [&str; 3] = ["name", "tenant", "for_each_tenant"];

/// Maximum displayed width of a value, in terminal columns.
const VALUE_COLUMNS_MAX: usize = 60;
/// Columns of context shown before the first difference between two long values.
const CONTEXT_COLUMNS: usize = 15;

/// One difference between two versions of a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    sign: ChangeKind,
    /// Field path, such as `schedule`, `tasks.merge` or `tasks.merge.resources.cpu`.
    field: String,
    /// The old value. `None` if the field was not set, or if the change concerns a whole task or upload.
    before: Option<String>,
    /// The new value. `None` if the field is no longer set, or if the change concerns a whole task or upload.
    after: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeKind {
    Added,
    Removed,
    Changed,
}

impl Change {
    fn new(sign: ChangeKind, field: impl Into<String>) -> Change {
        Change { sign, field: field.into(), before: None, after: None }
    }

    fn between(field: &str, before: String, after: String) -> Option<Change> {
        if before == after {
            return None;
        }
        Some(Change { before: Some(before), after: Some(after), ..Change::new(ChangeKind::Changed, field) })
    }

    /// Formats the change as one line, such as `~ priority: 50 -> 80`. Long values are shortened to the part
    /// that differs.
    pub fn line(&self) -> String {
        let sign = match self.sign {
            ChangeKind::Added => '+',
            ChangeKind::Removed => '-',
            ChangeKind::Changed => '~',
        };

        let values = match (&self.before, &self.after) {
            (Some(before), Some(after)) => {
                let pairs = before.graphemes(true).zip(after.graphemes(true));
                let same = pairs.take_while(|(old, new)| old == new).count();
                format!(": {} -> {}", excerpt(before, same), excerpt(after, same))
            }
            (Some(only), None) | (None, Some(only)) => format!(": {}", excerpt(only, 0)),
            (None, None) => String::new(),
        };

        crate::escape(&format!("{sign} {}{values}", self.field))
    }

    /// Returns a JSON object with the keys `field`, `what`, `before` and `after`.
    pub fn to_json(&self) -> Value {
        let what = match self.sign {
            ChangeKind::Added => "added",
            ChangeKind::Removed => "removed",
            ChangeKind::Changed => "changed",
        };
        json!({ "field": self.field, "what": what, "before": self.before, "after": self.after })
    }
}

/// Returns the part of a long value around its first difference. `same` is the length of the common prefix in
/// grapheme clusters.
fn excerpt(value: &str, same: usize) -> String {
    let value = value.trim();

    // Returns the start of the longest suffix of `value[..end]` that fits in `columns`.
    let rewind = |end: usize, columns: usize| {
        let mut used = 0;
        let fitting = value[..end].grapheme_indices(true).rev().take_while(|(_, cluster)| {
            used += cluster_columns(cluster);
            used <= columns
        });
        fitting.last().map_or(end, |(start, _)| start)
    };

    // Start shortly before the difference, or earlier if the rest of the value would not fill the width.
    let difference = value.grapheme_indices(true).nth(same).map_or(value.len(), |(start, _)| start);
    let from = rewind(difference, CONTEXT_COLUMNS).min(rewind(value.len(), VALUE_COLUMNS_MAX));
    let shown = truncate(&value[from..], VALUE_COLUMNS_MAX);

    let before = if from > 0 { "..." } else { "" };
    let after = if from + shown.len() < value.len() { "..." } else { "" };
    format!("{before}{shown}{after}")
}

/// Returns all differences, job-level fields first. Task order is ignored.
pub fn changes(before: &JobSpec, after: &JobSpec) -> Vec<Change> {
    let mut changes = job_changes(before, after);

    // A `kind: Service` has a single task, whose fields are at the top level of its document.
    if let (Some(old), Some(new)) = (before.instance_task(), after.instance_task()) {
        let old = service::document_fields(before, old, Purpose::Diff);
        let new = service::document_fields(after, new, Purpose::Diff);
        compare("", &old, &new, &mut changes);
        return changes;
    }

    let path = |task: &TaskSpec| {
        format!("{}.{}", if task.service.is_some() { "services" } else { "tasks" }, task.name)
    };
    let old = Tasks::of(before, Purpose::Diff);
    let new = Tasks::of(after, Purpose::Diff);
    let mut unmatched = BTreeMap::from_iter(old.listed().map(|(position, task)| (&task.name, position)));
    for (position, task) in new.listed() {
        let name = path(task);
        let Some(old_position) = unmatched.remove(&task.name) else {
            changes.push(Change::new(ChangeKind::Added, name));
            continue;
        };

        let from = list_of(&before.tasks[old_position]);
        changes.extend(Change::between(&name, format!("in {from}"), format!("in {}", list_of(task))));

        // The members of a group are compared as tasks of their own.
        let old_fields = old.fields(old_position, Vec::new());
        let new_fields = new.fields(position, Vec::new());
        compare(&name, &old_fields, &new_fields, &mut changes);
    }

    let removed = old.listed().filter(|(_, task)| unmatched.contains_key(&task.name));
    changes.extend(removed.map(|(_, task)| Change::new(ChangeKind::Removed, path(task))));
    changes
}

/// Compares the fields that precede the tasks, each as a whole.
fn job_changes(before: &JobSpec, after: &JobSpec) -> Vec<Change> {
    let old = job_fields(before);
    let new = job_fields(after);
    let change = |key| Change::between(key, describe(before, &old, key), describe(after, &new, key));
    let mut changes: Vec<Change> = LEADING_FIELDS.into_iter().filter_map(change).collect();
    if before.upload != after.upload {
        changes.push(Change::new(ChangeKind::Changed, "uploaded directory"));
    }

    let others =
        new.fields().filter(|(key, _)| !LEADING_FIELDS.contains(key) && !SKIPPED_FIELDS.contains(key));
    changes.extend(others.filter_map(|(key, _)| change(key)));

    let old = tenancy::parts(before);
    let new = tenancy::parts(after);
    for path in new.keys().chain(old.keys().filter(|path| !new.contains_key(*path))) {
        changes.extend(Change::between(path, text_or(old.get(path), "none"), text_or(new.get(path), "none")));
    }
    changes
}

/// Compares two maps recursively, reporting each change at the most deeply nested field that differs.
fn compare(parent: &str, old: &Map, new: &Map, changes: &mut Vec<Change>) {
    let path = |key: &str| {
        let name = key.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(key);
        if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") }
    };
    // A block, such as `env`, is indented as it is in an entry of `tasks`.
    let text = |value: &Node| value.indented(3 * INDENT).to_string();

    for (key, after) in new.entries() {
        let Some(before) = old.get(key) else {
            changes.push(Change { after: Some(text(after)), ..Change::new(ChangeKind::Added, path(key)) });
            continue;
        };
        match (before, after) {
            (Node::Map(old) | Node::BlockMap(old), Node::Map(new) | Node::BlockMap(new))
                if !before.is_empty() && !after.is_empty() =>
            {
                compare(&path(key), old, new, changes);
            }
            _ => changes.extend(Change::between(&path(key), text(before), text(after))),
        }
    }

    for (key, before) in old.entries().filter(|(key, _)| new.get(key).is_none()) {
        changes.push(Change { before: Some(text(before)), ..Change::new(ChangeKind::Removed, path(key)) });
    }
}

/// Returns the value of a job field as YAML, or in words where those are shorter.
fn describe(job: &JobSpec, fields: &Map, key: &str) -> String {
    match key {
        "schedule" => schedule(job.schedule.as_ref()),
        "notify" => notify(job.notify.as_deref()),
        "deadline" => deadline(job),
        "after" => upstream_jobs(job),
        "params" => params(job),
        "depends_on_past" => text_or(fields.get(key), "false"),
        "concurrency" => text_or(fields.get(key), "default"),
        "semaphores" => text_or(fields.get(key), "{  }"),
        _ => text_or(fields.get(key), "none"),
    }
}

fn text_or(value: Option<&Node>, unset: &str) -> String {
    value.map_or_else(|| unset.to_owned(), Node::to_string)
}

fn schedule(schedule: Option<&Schedule>) -> String {
    let Some(schedule) = schedule else { return "on demand".to_owned() };
    let fields = schedule_fields(schedule).into_iter().map(|(name, value)| format!("{name}: {value}"));
    fields.collect::<Vec<_>>().join(", ")
}

fn notify(notify: Option<&[Notify]>) -> String {
    match notify {
        None => "tenant default".to_owned(),
        Some([]) => "none".to_owned(),
        Some(channels) => channels.iter().map(Notify::to_string).collect::<Vec<_>>().join(", "),
    }
}

fn deadline(job: &JobSpec) -> String {
    let Some(deadline) = job.deadline else { return "none".to_owned() };
    format!("{}{}", deadline.after, if deadline.cancel { ", then cancel" } else { "" })
}

fn upstream_jobs(job: &JobSpec) -> String {
    let Some(after) = &job.after else { return "none".to_owned() };

    let on = if after.on == UpstreamResult::default() {
        String::new()
    } else {
        format!(", on {}", after.on.as_str())
    };
    let gaps = if after.allow_gaps { ", gaps allowed" } else { "" };
    format!("{}, join {}{on}{gaps}", after.entries().join(", "), after.join.as_str())
}

fn params(job: &JobSpec) -> String {
    if job.params.is_empty() {
        return "none".to_owned();
    }

    let param = |Param { name, kind, default, options, .. }: &Param| {
        let options = if options.is_empty() { String::new() } else { format!(" ({})", options.join("|")) };
        let default = default.as_ref().map(|default| format!(" = {default}")).unwrap_or_default();
        format!("{name} {}{options}{default}", kind.as_str())
    };
    job.params.iter().map(param).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = r#"
apiVersion: berth/v1
kind: Job
name: orders
tenant: acme
tasks:
  - name: split
    exec: { command: ["a"] }
    resources: { cpu: 100m, memory: 32Mi }
  - name: old
    exec: { command: ["b"] }
    resources: { cpu: 100m, memory: 32Mi }
"#;
    const AFTER: &str = r#"
apiVersion: berth/v1
kind: Job
name: orders
tenant: acme
priority: 80
schedule: { every: 10m }
notify: [ops-mail, { channel: chat, on: [failed] }]
tasks:
  - name: split
    exec: { command: ["c"] }
    resources: { cpu: 200m, memory: 32Mi }
    timeout: 5m
  - name: merge
    after: [split]
    exec: { command: ["d"] }
    resources: { cpu: 100m, memory: 32Mi }
"#;

    fn job(text: &str) -> JobSpec {
        crate::parse(text.as_bytes(), "test").map_err(|report| report.render(false)).unwrap().job
    }

    #[test]
    fn lists_only_changed_fields() {
        let lines: Vec<String> = changes(&job(BEFORE), &job(AFTER)).iter().map(Change::line).collect();
        insta::assert_snapshot!(lines.join("\n"), @r#"
        ~ priority: 50 -> 80
        ~ schedule: on demand -> every: 10m
        ~ concurrency: default -> { overlap: skip }
        ~ notify: tenant default -> ops-mail, chat on failed
        ~ tasks.split.exec.command: ["a"] -> ["c"]
        ~ tasks.split.resources.cpu: 100m -> 200m
        + tasks.split.timeout: 5m
        + tasks.merge
        - tasks.old
        "#);
        assert_eq!(changes(&job(AFTER), &job(AFTER)), []);
    }

    #[test]
    fn shortens_long_values_to_the_difference() {
        let with = |to: &str| {
            let command = format!("[\"copy\", \"{}\", \"{to}\", \"{}\"]", "x".repeat(80), "y".repeat(80));
            let env = format!("env: {{ PASSWORD: '${{secrets.db/{to}}}' }}");
            BEFORE.replace("{ command: [\"a\"] }", &format!("{{ command: {command} }}\n    {env}"))
        };
        let lines: Vec<String> =
            changes(&job(&with("old")), &job(&with("new"))).iter().map(Change::line).collect();
        insta::assert_snapshot!(lines.join("\n"), @r#"
        ~ tasks.split.exec.command: ...xxxxxxxxxxx", "old", "yyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyy... -> ...xxxxxxxxxxx", "new", "yyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyy...
        ~ tasks.split.env.PASSWORD: "${secrets.db/old}" -> "${secrets.db/new}"
        "#);
    }

    #[test]
    fn punctuation_in_a_string_does_not_split_it() {
        let with = |text: &str| job(&format!("{BEFORE}    files: {{ 'a, b': 'c: \", {text}' }}\n"));
        let lines: Vec<String> = changes(&with("{"), &with("]")).iter().map(Change::line).collect();
        assert_eq!(lines, [r#"~ tasks.old.files.a, b.text: "c: \", {" -> "c: \", ]""#]);
    }

    #[test]
    fn excerpts_are_measured_in_columns() {
        let wide = "日";
        let accented = "e\u{301}";
        let value = format!("{}本{}", wide.repeat(50), wide.repeat(50));
        assert_eq!(excerpt(&value, 50), format!("...{}本{}...", wide.repeat(7), wide.repeat(22)));
        assert_eq!(excerpt(&accented.repeat(60), 59), accented.repeat(60));
        assert_eq!(excerpt(&accented.repeat(61), 0), format!("{}...", accented.repeat(60)));
    }
}
