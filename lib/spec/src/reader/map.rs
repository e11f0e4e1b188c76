//! Reads maps, validating their keys against a layout (the list of allowed fields).
//!
//! `Reader::open` checks the keys, and `Reader::slot` then reads each field. The rest of the file words the
//! errors for unknown keys. One mistake should give one error, so a misspelled `nmae` is reported with a
//! suggestion, and `name` is not also reported as missing.

use std::collections::BTreeMap;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::fields::{ConditionFields, ContainerFields, ExecFields, FileFields};
use crate::fields::{EventsFields, ExceptFields, JobFields, ScheduleFields, TaskFields, service, transfer};
use crate::reader::object::{Field, Layout, Object, Presence};
use crate::reader::{Reader, Slot, Spanned, misplaced};
use crate::shape::Shape;
use crate::shape::secret;
use crate::syntax::source::Span;
use crate::syntax::tree::{Entry, Node, Value};

/// A message lists at most this many fields.
const LISTED_FIELDS_MAX: usize = 10;

/// A map whose keys have been validated.
#[derive(Debug)]
pub(crate) struct CheckedMap<'n> {
    fields: BTreeMap<&'n str, &'n Entry>,
    /// Entries whose keys are not known fields, if the map allows extra keys.
    pub(crate) rest: Vec<&'n Entry>,
    /// True if a field that seems to be missing may only be misspelled or cut off, because the map has an
    /// unknown key or the document is truncated.
    pub(crate) incomplete: bool,
    span: Span,
}

impl<'n> CheckedMap<'n> {
    /// Returns the value of a field, if it is set.
    pub(crate) fn get(&self, name: &str) -> Option<&'n Node> {
        self.fields.get(name).map(|entry| &*entry.value)
    }

    /// Returns the map without one of its fields.
    pub(crate) fn without(&self, name: &str) -> CheckedMap<'n> {
        let mut fields = self.fields.clone();
        fields.remove(name);
        CheckedMap { fields, rest: self.rest.clone(), ..*self }
    }
}

impl Reader<'_> {
    /// Checks that a node is a map with no unknown, duplicate or missing keys.
    pub(crate) fn open<'n>(&mut self, node: &'n Node, layout: &Layout) -> Option<CheckedMap<'n>> {
        let Value::Map(entries) = &node.value else {
            let why = format!("valid fields for {}: {}", self.context(layout), first_names(layout));
            let help = misplaced::map_example(layout);
            return self.reject(self.type_error(node, "a map").why(why).maybe_help(help));
        };

        let mut map = CheckedMap {
            fields: BTreeMap::new(),
            rest: Vec::new(),
            incomplete: node.truncated,
            span: node.span,
        };
        let mut unknown = Vec::new();
        for entry in self.deduplicate(entries) {
            if layout.field(&entry.key).is_some() {
                map.fields.insert(&entry.key, entry);
            } else if layout.allows_other(&entry.key) {
                map.rest.push(entry);
            } else {
                map.incomplete = true;
                unknown.push(entry);
            }
        }

        let suggested = self.report_unknown_fields(unknown, layout, &map);
        if !node.truncated {
            for field in layout.fields {
                let given = map.fields.contains_key(field.name) || suggested.contains(&field.name);
                if field.presence == Presence::Required && !given {
                    self.report_missing_field(field, layout, &map);
                }
            }
        }
        Some(map)
    }

    /// Reads a field, falling back to its default.
    pub(crate) fn slot<T: Shape>(&mut self, map: &CheckedMap<'_>, field: &Field) -> Slot<T> {
        let (node, key) = match (map.fields.get(field.name), field.default) {
            (Some(entry), _) => (&*entry.value, entry.key_span),
            (None, Some(default)) => (&Node::default_value(default, map.span), map.span),
            (None, None) => return Slot::Absent,
        };
        self.inside(field.name, |reader| match T::read(node, reader) {
            Some(value) => Slot::Valid(Spanned { value, span: node.span, key, path: reader.spanned_path() }),
            None => Slot::Invalid,
        })
    }

    /// Reads the entries whose keys are not known fields.
    pub(crate) fn others<T: Shape>(&mut self, map: &CheckedMap<'_>) -> Vec<(String, Spanned<T>)> {
        self.values(map.rest.clone(), |entry, reader| T::read(&entry.value, reader))
    }

    /// Reads a map with user-defined keys. Invalid entries are reported and skipped.
    pub(crate) fn entries<T>(
        &mut self,
        node: &Node,
        expected: &str,
        help: &str,
        read: impl Fn(&Entry, &mut Reader<'_>) -> Option<T>,
    ) -> Option<Vec<(String, Spanned<T>)>> {
        let Value::Map(entries) = &node.value else {
            return self.reject(self.type_error(node, expected).help(help));
        };
        let entries = self.deduplicate(entries);
        Some(self.values(entries, read))
    }

    fn values<T>(
        &mut self,
        entries: Vec<&Entry>,
        read: impl Fn(&Entry, &mut Reader<'_>) -> Option<T>,
    ) -> Vec<(String, Spanned<T>)> {
        let mut valid = Vec::new();
        for entry in entries {
            self.inside(&entry.key, |reader| {
                let Some(value) = read(entry, reader) else { return };
                let path = reader.spanned_path();
                let spanned = Spanned { value, span: entry.value.span, key: entry.key_span, path };
                valid.push((entry.key.clone(), spanned));
            });
        }
        valid
    }

    /// Returns the first entry for each key, and reports duplicates.
    fn deduplicate<'n>(&mut self, entries: &'n [Entry]) -> Vec<&'n Entry> {
        let mut seen: BTreeMap<&str, Span> = BTreeMap::new();
        let mut first = Vec::new();
        for entry in entries {
            if let Some(&before) = seen.get(entry.key.as_str()) {
                let message = format!(
                    "duplicate key {} on lines {} and {}; remove one",
                    quote(&entry.key),
                    before.line,
                    entry.key_span.line
                );
                self.inside(&entry.key, |reader| {
                    reader.report(
                        Diagnostic::new(Code::KeyTwice, entry.key_span, message)
                            .related(before, "first set here"),
                    );
                });
            } else {
                seen.insert(&entry.key, entry.key_span);
                first.push(entry);
            }
        }
        first
    }

    /// Describes the current map for use in messages.
    fn context(&self, layout: &Layout) -> String {
        match (&self.task, layout.title) {
            (Some(task), "task") => format!("task \"{task}\""),
            (None, "task") => "this task".to_owned(),
            (Some(task), title) => format!("{title} of task \"{task}\""),
            (None, title) => title.to_owned(),
        }
    }

    /// Reports the `unknown` entries of a map, and returns the fields that they were probably meant to be.
    fn report_unknown_fields(
        &mut self,
        unknown: Vec<&Entry>,
        layout: &Layout,
        map: &CheckedMap<'_>,
    ) -> Vec<&'static str> {
        let mut suggested = Vec::new();
        for entry in unknown {
            if self.is_full() {
                break;
            }

            suggested.extend(layout.suggest(&entry.key));
            if misplaced::describes_program(&entry.key) {
                // The hint for a program at the top level of a job names `tasks`.
                suggested.push("tasks");
            }
            self.report_unknown_field(entry, layout, map);
        }
        suggested
    }

    fn report_unknown_field(&mut self, entry: &Entry, layout: &Layout, map: &CheckedMap<'_>) {
        // Advice for a known mistake takes precedence over a field with a similar name.
        let misuse = replacement_hint(&entry.key, layout)
            .or_else(|| service::misuse_hint(&entry.key, layout))
            .or_else(|| transfer::misplaced_option_hint(&entry.key, layout))
            .or_else(|| misplaced::hint(&entry.key, map, self.path(), layout));
        let suggested = layout.suggest(&entry.key).filter(|name| !map.fields.contains_key(name));

        // An executor is a field that says what a task runs, such as `exec`. If the key seems to be meant as
        // one, the message lists the executors instead of all fields.
        let executors: Vec<&str> = layout.names(Presence::Executor).collect();
        let resembles_executor = match suggested {
            Some(name) => executors.contains(&name),
            None => entry.value.get("command").is_some() || entry.value.get("image").is_some(),
        };
        let is_executor = misuse.is_none() && !executors.is_empty() && resembles_executor;

        let context = self.context(layout);
        let diagnostic = if is_executor {
            let message = format!("unknown executor {} in {context}", quote(&entry.key));
            Diagnostic::new(Code::Executor, entry.key_span, message)
                .why(format!("expected one of {}", list(executors.iter().copied())))
        } else {
            let message = format!("unknown field {} in {context}", quote(&entry.key));
            let diagnostic = Diagnostic::new(Code::UnknownField, entry.key_span, message);
            if layout.all_names().nth(LISTED_FIELDS_MAX).is_none() {
                diagnostic.why(format!("expected one of {}", list(layout.all_names())))
            } else if misuse.is_none() && suggested.is_none() {
                diagnostic.why("`berth explain` lists all fields")
            } else {
                diagnostic
            }
        };

        let help = if entry.key == "<<" {
            Some(
                "YAML 1.2 does not support merge keys; list the fields explicitly, or reuse a whole \
                 value with `*name`"
                    .to_owned(),
            )
        } else if misuse.is_some() {
            misuse
        } else if is_run_limit_in_trigger(&entry.key, layout) {
            Some("set `concurrency: { limit: N, overlap: POLICY }` at the top level of the job".to_owned())
        } else if is_executor && suggested.is_none() {
            nearest(&entry.key, executors.iter().copied()).map(did_you_mean)
        } else {
            suggested.map(did_you_mean)
        };

        self.inside(&entry.key, |reader| reader.report(diagnostic.maybe_help(help)));
    }

    fn report_missing_field(&mut self, field: &Field, layout: &Layout, map: &CheckedMap<'_>) {
        let context = self.context(layout);
        let message = format!("missing field {} in {context}", quote(field.name));
        let example = field
            .example()
            .map_or_else(|| format!("{}: ...", field.name), |value| format!("{}: {value}", field.name));
        let diagnostic = Diagnostic::new(Code::Missing, map.span, message)
            .why(field.summary())
            .help(format!("add `{example}`"));
        self.inside(field.name, |reader| reader.report(diagnostic));
    }
}

fn first_names(layout: &Layout) -> String {
    let has_more = layout.all_names().nth(LISTED_FIELDS_MAX).is_some();
    list(layout.all_names().take(LISTED_FIELDS_MAX)) + if has_more { " and more" } else { "" }
}

/// Explains how to get the effect of a field that specs no longer have.
fn replacement_hint(key: &str, layout: &Layout) -> Option<String> {
    let hint = match key {
        "secret" if layout.title == FileFields::LAYOUT.title => secret::REFERENCE_HELP,
        "job" | "external_dag_id" if layout.title == ConditionFields::LAYOUT.title => {
            "to wait for another job, use a task with `wait_for_run: JOB`"
        }
        "image" if layout.title == ExecFields::LAYOUT.title => {
            "to run an image, replace `exec` with `container: { image: NAME, command: [...] }`"
        }
        "calendar" | "on_calendar" | "OnCalendar"
            if [ScheduleFields::LAYOUT.title, ExceptFields::LAYOUT.title].contains(&layout.title) =>
        {
            "write the times as a `cron` expression, or name a business calendar in `schedule.business_days`"
        }
        "writable" if layout.title == ContainerFields::LAYOUT.title => {
            "remove it; a container's root file system is always writable"
        }
        _ if layout.title != TaskFields::LAYOUT.title => return None,
        "after_each" => "put both tasks in a group with `for_each` or `count`, and connect them with `after`",
        "failure_group" => "put the tasks in a group, and set `allow_failure` on it",
        "display_group" | "task_group" => "put the tasks in a group: `{ name: NAME, tasks: [...] }`",
        "is_postcondition" => "set `postconditions` on the task that is checked",
        _ => return None,
    };
    Some(hint.to_owned())
}

/// Returns true if `key` looks like a limit on concurrent runs, set on a trigger instead of the job.
fn is_run_limit_in_trigger(key: &str, layout: &Layout) -> bool {
    [ScheduleFields::LAYOUT.title, EventsFields::LAYOUT.title].contains(&layout.title)
        && (["concurrency", "overlap"].contains(&key)
            || JobFields::LAYOUT.suggest(key) == Some("concurrency"))
}
