//! Computes the differences between a spec and the version that is currently registered.

use std::collections::BTreeMap;

use berth_types::job_spec::{JobSpec, Notify, Param, Schedule, TaskSpec, UpstreamResult};
use berth_types::time::Millis;
use serde_json::{Value, json};
use unicode_segmentation::UnicodeSegmentation;

use crate::width::{cluster_columns, truncate};
use crate::write::tasks::Tasks;
use crate::write::{data_fields, kind, list_of, metadata_fields, schedule_fields, service};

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
        let change = || Change {
            before: Some(before.clone()),
            after: Some(after.clone()),
            ..Change::new(ChangeKind::Changed, field)
        };
        (before != after).then(change)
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
                let same = before
                    .graphemes(true)
                    .zip(after.graphemes(true))
                    .take_while(|(old, new)| old == new)
                    .count();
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
    let difference = value.grapheme_indices(true).nth(same).map_or(value.len(), |(start, _)| start);
    let from = rewind(difference, CONTEXT_COLUMNS).min(rewind(value.len(), VALUE_COLUMNS_MAX));
    let shown = truncate(&value[from..], VALUE_COLUMNS_MAX);
    let before = if from > 0 { "..." } else { "" };
    let after = if from + shown.len() < value.len() { "..." } else { "" };
    format!("{before}{shown}{after}")
}

/// Returns all differences, job-level fields first. Task order is ignored.
pub fn changes(before: &JobSpec, after: &JobSpec) -> Vec<Change> {
    let mut changes: Vec<Change> = [
        Change::between("kind", kind(before).to_owned(), kind(after).to_owned()),
        Change::between("priority", before.priority.to_string(), after.priority.to_string()),
        Change::between("schedule", schedule(before.schedule.as_ref()), schedule(after.schedule.as_ref())),
        Change::between(
            "depends_on_past",
            before.depends_on_past.to_string(),
            after.depends_on_past.to_string(),
        ),
        Change::between("concurrency", concurrency(before), concurrency(after)),
        Change::between(
            "semaphores",
            super::semaphores(&before.semaphores),
            super::semaphores(&after.semaphores),
        ),
        Change::between("notify", notify(before.notify.as_deref()), notify(after.notify.as_deref())),
        Change::between("deadline", deadline(before), deadline(after)),
        Change::between("timeout", duration(before.timeout), duration(after.timeout)),
        Change::between("queue_timeout", duration(before.queue_timeout), duration(after.queue_timeout)),
        Change::between("cleanup_timeout", duration(before.cleanup_timeout), duration(after.cleanup_timeout)),
        Change::between("after", upstream_jobs(before), upstream_jobs(after)),
        Change::between("params", params(before), params(after)),
        (before.upload != after.upload).then(|| Change::new(ChangeKind::Changed, "uploaded directory")),
    ]
    .into_iter()
    .flatten()
    .collect();
    let optional = |job: &JobSpec| metadata_fields(&job.metadata).into_iter().chain(data_fields(job));
    for ((field, old), (_, new)) in optional(before).zip(optional(after)) {
        let text = |text: Option<String>| text.unwrap_or_else(|| "none".to_owned());
        changes.extend(Change::between(field, text(old), text(new)));
    }
    let [old, new] = [before, after].map(super::tenancy::fields);
    for field in new.keys().chain(old.keys().filter(|field| !new.contains_key(*field))) {
        let [old, new] =
            [&old, &new].map(|fields| fields.get(field).map_or("none", String::as_str).to_owned());
        changes.extend(Change::between(field, old, new));
    }
    if let (Some(old), Some(new)) = (before.instance_task(), after.instance_task()) {
        compare(
            "",
            &service::document_fields(before, old),
            &service::document_fields(after, new),
            &mut changes,
        );
        return changes;
    }
    let path = |task: &TaskSpec| {
        format!("{}.{}", if task.service.is_some() { "services" } else { "tasks" }, task.name)
    };
    let old = Tasks::of(before);
    let new = Tasks::of(after);
    let mut unmatched = BTreeMap::from_iter(old.listed().map(|(position, task)| (&task.name, position)));
    for (position, task) in new.listed() {
        let name = path(task);
        match unmatched.remove(&task.name) {
            None => changes.push(Change::new(ChangeKind::Added, name)),
            Some(old_position) => {
                let from = list_of(&before.tasks[old_position]);
                changes.extend(Change::between(&name, format!("in {from}"), format!("in {}", list_of(task))));
                // The order of dependencies is not significant.
                compare(&name, &old.fields(old_position, true), &new.fields(position, true), &mut changes);
            }
        }
    }
    let removed = old.listed().filter(|(_, task)| unmatched.contains_key(&task.name));
    changes.extend(removed.map(|(_, task)| Change::new(ChangeKind::Removed, path(task))));
    changes
}

/// Compares two maps recursively, reporting each change at the most deeply nested field that differs.
fn compare<T: AsRef<str>>(parent: &str, old: &[(&str, T)], new: &[(&str, T)], changes: &mut Vec<Change>) {
    let path = |name: &str| if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") };
    for (name, value) in new {
        let (field, value) = (path(name), value.as_ref());
        let Some((_, before)) = old.iter().find(|(other, _)| other == name) else {
            changes.push(Change { after: Some(value.to_owned()), ..Change::new(ChangeKind::Added, field) });
            continue;
        };
        match (map_entries(before.as_ref()), map_entries(value)) {
            (Some(old), Some(new)) => compare(&field, &old, &new, changes),
            _ => changes.extend(Change::between(&field, before.as_ref().to_owned(), value.to_owned())),
        }
    }
    for (name, value) in old.iter().filter(|(name, _)| new.iter().all(|(other, _)| other != name)) {
        let before = Some(value.as_ref().to_owned());
        changes.push(Change { before, ..Change::new(ChangeKind::Removed, path(name)) });
    }
}

fn duration(duration: Option<Millis>) -> String {
    duration.map_or_else(|| "none".to_owned(), |duration| duration.to_string())
}

fn schedule(schedule: Option<&Schedule>) -> String {
    let Some(schedule) = schedule else { return "on demand".to_owned() };
    let fields = schedule_fields(schedule).into_iter().map(|(name, value)| format!("{name}: {value}"));
    fields.collect::<Vec<_>>().join(", ")
}

fn concurrency(job: &JobSpec) -> String {
    super::schedule::concurrency(job).unwrap_or_else(|| "default".to_owned())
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
    job.after.as_ref().map_or_else(
        || "none".to_owned(),
        |after| {
            let on = if after.on == UpstreamResult::default() {
                String::new()
            } else {
                format!(", on {}", after.on.as_str())
            };
            let gaps = if after.allow_gaps { ", gaps allowed" } else { "" };
            format!("{}, join {}{on}{gaps}", after.entries().join(", "), after.join.as_str())
        },
    )
}

fn params(job: &JobSpec) -> String {
    let param = |Param { name, kind, default, options, .. }: &Param| {
        let options = if options.is_empty() { String::new() } else { format!(" ({})", options.join("|")) };
        let default = default.as_ref().map(|default| format!(" = {default}")).unwrap_or_default();
        format!("{name} {}{options}{default}", kind.as_str())
    };
    if job.params.is_empty() {
        "none".to_owned()
    } else {
        job.params.iter().map(param).collect::<Vec<_>>().join(", ")
    }
}

/// Splits a serialized map into its entries. Returns `None` if the value is not a map.
fn map_entries(value: &str) -> Option<Vec<(&str, &str)>> {
    if let Some(lines) = value.strip_prefix('\n') {
        return lines.lines().map(split_entry).collect();
    }
    split(value.strip_prefix("{ ")?.strip_suffix(" }")?).into_iter().map(split_entry).collect()
}

/// Splits `a: 1, b: [2, 3]` at commas outside quotes and brackets.
fn split(text: &str) -> Vec<&str> {
    let (mut parts, mut from) = (Vec::new(), 0);
    let (mut depth, mut quoted, mut escaped) = (0, false, false);
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            _ if quoted => {}
            '{' | '[' => depth += 1,
            '}' | ']' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[from..at]);
                from = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[from..]);
    parts
}

/// Splits `name: value`, removing any quotes around the name.
fn split_entry(text: &str) -> Option<(&str, &str)> {
    let text = text.trim();
    if let Some(rest) = text.strip_prefix('"') {
        return rest.split_once("\": ");
    }
    text.split_once(": ")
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
    fn splits_entries_at_top_level_commas() {
        let value = r#"{ from: "a, \"b", drop: ["x", "y"], rename: { "c": "d" } }"#;
        let found = map_entries(value).unwrap();
        assert_eq!(
            found,
            [("from", r#""a, \"b""#), ("drop", r#"["x", "y"]"#), ("rename", r#"{ "c": "d" }"#)]
        );
        let lines = "\n      \"HOST\": \"db: 1\"\n      \"PORT\": \"2\"";
        assert_eq!(map_entries(lines).unwrap(), [("HOST", "\"db: 1\""), ("PORT", "\"2\"")]);
        assert_eq!(map_entries("[1, 2]"), None);
    }

    #[test]
    fn excerpts_are_measured_in_columns() {
        let (wide, accented) = ("日", "e\u{301}");
        let value = format!("{}本{}", wide.repeat(50), wide.repeat(50));
        assert_eq!(excerpt(&value, 50), format!("...{}本{}...", wide.repeat(7), wide.repeat(22)));
        assert_eq!(excerpt(&accented.repeat(60), 59), accented.repeat(60));
        assert_eq!(excerpt(&accented.repeat(61), 0), format!("{}...", accented.repeat(60)));
    }
}
