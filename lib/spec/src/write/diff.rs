//! The diff between a spec and the registered version.

use berth_types::job_spec::{JobKind, JobSpec, Notify, Param, Schedule, TaskSpec, Upon};
use berth_types::time::Millis;
use serde_json::{Value, json};
use unicode_segmentation::UnicodeSegmentation;

use crate::width::{cluster_columns, truncate};
use crate::write::{data_fields, schedule_fields, task_fields};

/// The most terminal columns of a value in a line.
const SHOWN: usize = 60;
/// The columns of context before the first difference of two long values.
const KEPT: usize = 15;

/// A difference between two specs of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    sign: Sign,
    /// Such as `schedule`, `tasks.merge` or `tasks.merge.resources.cpu`.
    field: String,
    /// The value before the change. `None` if there was none, or if it is a whole task or folder.
    before: Option<String>,
    /// The value after the change, in the same way.
    after: Option<String>,
}

/// The kind of a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sign {
    Added,
    Removed,
    Changed,
}

impl Change {
    fn new(sign: Sign, field: impl Into<String>) -> Change {
        Change { sign, field: field.into(), before: None, after: None }
    }

    fn of(field: &str, before: String, after: String) -> Option<Change> {
        let change = || Change {
            before: Some(before.clone()),
            after: Some(after.clone()),
            ..Change::new(Sign::Changed, field)
        };
        (before != after).then(change)
    }

    /// Such as `~ priority: 50 -> 80`. Long values are shortened to what differs.
    pub fn line(&self) -> String {
        let sign = match self.sign {
            Sign::Added => '+',
            Sign::Removed => '-',
            Sign::Changed => '~',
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

    /// An object with `field`, `what`, `before` and `after`.
    pub fn to_json(&self) -> Value {
        let what = match self.sign {
            Sign::Added => "added",
            Sign::Removed => "removed",
            Sign::Changed => "changed",
        };
        json!({ "field": self.field, "what": what, "before": self.before, "after": self.after })
    }
}

/// The part of a long value around its first difference, before which there are `same` grapheme clusters.
fn excerpt(value: &str, same: usize) -> String {
    let value = value.trim();
    // The start of the longest suffix within `columns`, for a prefix of the value.
    let rewind = |end: usize, columns: usize| {
        let mut used = 0;
        let fitting = value[..end].grapheme_indices(true).rev().take_while(|(_, cluster)| {
            used += cluster_columns(cluster);
            used <= columns
        });
        fitting.last().map_or(end, |(start, _)| start)
    };
    let difference = value.grapheme_indices(true).nth(same).map_or(value.len(), |(start, _)| start);
    let from = rewind(difference, KEPT).min(rewind(value.len(), SHOWN));
    let shown = truncate(&value[from..], SHOWN);
    let before = if from > 0 { "..." } else { "" };
    let after = if from + shown.len() < value.len() { "..." } else { "" };
    format!("{before}{shown}{after}")
}

/// All differences: first those of the job, then those of its tasks. The order of tasks does not count.
pub fn changes(before: &JobSpec, after: &JobSpec) -> Vec<Change> {
    let mut changes: Vec<Change> = [
        Change::of("kind", kind(before.kind), kind(after.kind)),
        Change::of("priority", before.priority.to_string(), after.priority.to_string()),
        Change::of("schedule", schedule(before.schedule.as_ref()), schedule(after.schedule.as_ref())),
        Change::of("notify", notify(before.notify.as_deref()), notify(after.notify.as_deref())),
        Change::of("deadline", deadline(before), deadline(after)),
        Change::of("timeout", span(before.timeout), span(after.timeout)),
        Change::of("queue_timeout", span(before.queue_timeout), span(after.queue_timeout)),
        Change::of("after", follows(before), follows(after)),
        Change::of("params", params(before), params(after)),
        (before.upload != after.upload).then(|| Change::new(Sign::Changed, "the uploaded folder")),
    ]
    .into_iter()
    .flatten()
    .collect();
    for ((field, old), (_, new)) in data_fields(before).into_iter().zip(data_fields(after)) {
        let text = |text: Option<String>| text.unwrap_or_else(|| "none".to_owned());
        changes.extend(Change::of(field, text(old), text(new)));
    }
    for task in &after.tasks {
        let name = format!("tasks.{}", task.name);
        match before.task(&task.name) {
            None => changes.push(Change::new(Sign::Added, name)),
            Some((_, old)) => {
                compare(&name, &fields(before, old), &fields(after, task), &mut changes);
            }
        }
    }
    let gone = before.tasks.iter().filter(|task| after.task(&task.name).is_none());
    changes.extend(gone.map(|task| Change::new(Sign::Removed, format!("tasks.{}", task.name))));
    changes
}

/// The fields of a task with their texts.
fn fields(job: &JobSpec, task: &TaskSpec) -> Vec<(&'static str, String)> {
    // The order in which a task names its predecessors does not count.
    let mut task = task.clone();
    task.after.sort_by_key(|&place| job.tasks.get(usize::from(place)).map(|task| &task.name));
    task_fields(job, &task)
}

/// Finds the settings that differ, down to the smallest that has a name.
fn compare<T: AsRef<str>>(above: &str, old: &[(&str, T)], new: &[(&str, T)], changes: &mut Vec<Change>) {
    for (name, value) in new {
        let (field, value) = (format!("{above}.{name}"), value.as_ref());
        let Some((_, before)) = old.iter().find(|(other, _)| other == name) else {
            changes.push(Change { after: Some(value.to_owned()), ..Change::new(Sign::Added, field) });
            continue;
        };
        match (settings(before.as_ref()), settings(value)) {
            (Some(old), Some(new)) => compare(&field, &old, &new, changes),
            _ => changes.extend(Change::of(&field, before.as_ref().to_owned(), value.to_owned())),
        }
    }
    for (name, value) in old.iter().filter(|(name, _)| new.iter().all(|(other, _)| other != name)) {
        let before = Some(value.as_ref().to_owned());
        changes.push(Change { before, ..Change::new(Sign::Removed, format!("{above}.{name}")) });
    }
}

fn span(span: Option<Millis>) -> String {
    span.map_or_else(|| "none".to_owned(), |span| span.to_string())
}

fn schedule(schedule: Option<&Schedule>) -> String {
    let Some(schedule) = schedule else { return "on request".to_owned() };
    let fields = schedule_fields(schedule).into_iter().map(|(name, value)| format!("{name}: {value}"));
    fields.collect::<Vec<_>>().join(", ")
}

fn notify(notify: Option<&[Notify]>) -> String {
    match notify {
        None => "as the tenant says".to_owned(),
        Some([]) => "nobody".to_owned(),
        Some(channels) => channels.iter().map(Notify::to_string).collect::<Vec<_>>().join(", "),
    }
}

fn deadline(job: &JobSpec) -> String {
    let Some(deadline) = job.deadline else { return "none".to_owned() };
    format!("{}{}", deadline.after, if deadline.cancel { ", then cancelled" } else { "" })
}

fn follows(job: &JobSpec) -> String {
    job.after.as_ref().map_or_else(
        || "no job".to_owned(),
        |after| {
            let on =
                if after.on == Upon::default() { String::new() } else { format!(", on {}", after.on.word()) };
            format!("{}, join {}{on}", after.jobs.join(", "), after.join.word())
        },
    )
}

fn params(job: &JobSpec) -> String {
    let param = |param: &Param| match &param.default {
        Some(default) => format!("{} {} = {default}", param.name, param.kind.word()),
        None => format!("{} {}", param.name, param.kind.word()),
    };
    if job.params.is_empty() {
        "none".to_owned()
    } else {
        job.params.iter().map(param).collect::<Vec<_>>().join(", ")
    }
}

fn kind(kind: JobKind) -> String {
    match kind {
        JobKind::Job => "Job".to_owned(),
        JobKind::Service => "Service".to_owned(),
    }
}

/// Returns the settings with their texts; `None` for a value without settings.
fn settings(value: &str) -> Option<Vec<(&str, &str)>> {
    if let Some(lines) = value.strip_prefix('\n') {
        return lines.lines().map(pair).collect();
    }
    split(value.strip_prefix("{ ")?.strip_suffix(" }")?).into_iter().map(pair).collect()
}

/// Splits `a: 1, b: [2, 3]` at the commas outside of quotes and brackets.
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

/// Splits `name: value`. Names in quotes lose these.
fn pair(text: &str) -> Option<(&str, &str)> {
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
schedule: { every: 10m, overlap: skip }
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
    fn a_plan_names_what_would_change_and_nothing_else() {
        let lines: Vec<String> = changes(&job(BEFORE), &job(AFTER)).iter().map(Change::line).collect();
        insta::assert_snapshot!(lines.join("\n"), @r#"
        ~ priority: 50 -> 80
        ~ schedule: on request -> every: 10m, overlap: skip
        ~ notify: as the tenant says -> ops-mail, chat on failed
        ~ tasks.split.exec.command: ["a"] -> ["c"]
        ~ tasks.split.resources.cpu: 100m -> 200m
        + tasks.split.timeout: 5m
        + tasks.merge
        - tasks.old
        "#);
        assert_eq!(changes(&job(AFTER), &job(AFTER)), []);
    }

    #[test]
    fn a_long_value_is_shortened_to_what_differs() {
        let with = |to: &str| {
            let command = format!("[\"copy\", \"{}\", \"{to}\", \"{}\"]", "x".repeat(80), "y".repeat(80));
            let env = format!("env: {{ PASSWORD: {{ secret: db/{to} }} }}");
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
    fn settings_end_at_the_commas_outside_of_quotes_and_brackets() {
        let value = r#"{ from: "a, \"b", drop: ["x", "y"], rename: { "c": "d" } }"#;
        let found = settings(value).unwrap();
        assert_eq!(
            found,
            [("from", r#""a, \"b""#), ("drop", r#"["x", "y"]"#), ("rename", r#"{ "c": "d" }"#)]
        );
        let lines = "\n      \"HOST\": \"db: 1\"\n      \"PORT\": \"2\"";
        assert_eq!(settings(lines).unwrap(), [("HOST", "\"db: 1\""), ("PORT", "\"2\"")]);
        assert_eq!(settings("[1, 2]"), None);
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
